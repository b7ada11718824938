"""
Builds the applications in `apps/` with our examples and README snippets, as a user would.

The examples, guides and READMEs are always this checkout's. To run them on another release, set CLIENTS to its `client` directory, BUILT_SDK to
the directory of its Python extension, and RAFTLOCK_PROGRAM to its binary.
"""

import os
import re
import shutil
import sys
import textwrap
from pathlib import Path

from raftlock_harness import ROOT, run

APPS = Path(__file__).with_name("apps")
CLIENTS = Path(os.environ.get("CLIENTS") or ROOT / "client").absolute()
BUILT_SDK = Path(os.environ.get("BUILT_SDK") or ROOT / "target/debug").absolute()

#: Go's first build compiles its standard library.
BUILD_SECONDS = 600

#: The applications that contain README snippets.
MAIN_FILES = {"python": "readme.py", "go": "main.go", "javascript": "main.mjs", "java": "Main.java"}

#: The examples leave their work to the reader. This lists each placeholder, and what replaces it.
WORK = {
    "apscheduler_jobs.py": {'print("the report")': 'steps.run("report")'},
    "celery_jobs.py": {'print("the report")': 'steps.run("report")', 'return "sent"': 'steps.run("invoices"); return "sent"'},
    "django_view.py": {'return JsonResponse({"token"': 'steps.run("save"); return JsonResponse({"token"'},
    "fastapi_service.py": {'return {"token"': 'await steps.run_async("save"); return {"token"'},
    "leader.py": {"time.sleep(0.5)": 'print(f"works with token {guard.token}"); time.sleep(0.5)'},
}

#: The same for the READMEs, whose first examples also have a fixed address. Their error handling is never changed.
README_PLACEHOLDERS = {
    "python": {
        '"127.0.0.1:50051"': "None",
        'print("the lock is mine, with token", guard.token)': 'steps.run("save")',
    },
    "go": {
        '"127.0.0.1:50051"': '""',
        'fmt.Println("acquired with fencing token", lock.Token())': 'check(step(ctx, "save"))',
        "func main() {": "func first() {",
    },
    "javascript": {
        '"127.0.0.1:50051"': "undefined",
        "console.log(`acquired with fencing token ${lock.token}`)": 'await step("save", signal)',
    },
    "java": {
        '"127.0.0.1:50051"': 'System.getenv("RAFTLOCK_ENDPOINTS")',
        "guard -> Thread.sleep(Long.MAX_VALUE)": "guard -> runNextJob(guard.token())",
    },
}

#: The only other change: a test can shorten these times, if the code sets them. The TTL is a default, so it is set on the client.
TIMES = {
    r"(?<=time_limit=)\d+": r'steps.seconds("time_limit", \g<0>)',
    r"(?<=default_retry_delay=)\d+": r'steps.seconds("retry_delay", \g<0>)',
    r"(?<=dump_traceback_later\()\d+": r'steps.seconds("watchdog", \g<0>)',
    r"raftlock\.Client\(\)": 'raftlock.Client(default_ttl=steps.seconds("ttl", 30))',
}

Command = list[object]


def build(language: str, project: Path) -> Command:
    """Returns the command that starts the language's application. For Python, the name of a module must follow."""
    builders = {
        "python": python,
        "python-older-anyio": python_with_older_anyio,
        "go": go,
        "javascript": javascript,
        "javascript-26": javascript_on_node_26,
        "java": java,
    }
    return builders[language](project)


def python(project: Path) -> Command:
    package = shutil.copytree(CLIENTS / "python/raftlock", project / "raftlock")
    shutil.copy(BUILT_SDK / "lib_raftlock.so", package / "_raftlock.abi3.so")

    for app in APPS.glob("*.py"):
        shutil.copy(app, project)
    (project / "readme.py").write_text(with_snippets("python"))
    for example in WORK:
        (project / example).write_text(with_times(with_work(example)))
    (project / "watched_leader.py").write_text(with_times(with_watchdog("watched_leader.py")))
    return ["env", f"PYTHONPATH={project}", sys.executable, "-u", "-m"]


def python_with_older_anyio(project: Path) -> Command:
    shutil.copytree(ROOT / "target/external/older-anyio", project, dirs_exist_ok=True)
    return python(project)


def go(project: Path) -> Command:
    (project / "main.go").write_text(with_snippets("go"))
    (project / "go.mod").write_text(f'module app\ngo 1.24\nrequire raftlock v0.0.0\nreplace raftlock => "{CLIENTS}/go"\n')
    run(ROOT / "target/clients/go/bin/go", "build", "-buildvcs=false", cwd=project, env={"GOPROXY": "off"}, limit=BUILD_SECONDS)
    return [project / "app"]


def javascript(project: Path) -> Command:
    (project / "main.mjs").write_text(with_snippets("javascript"))
    (project / "node_modules").mkdir()
    (project / "node_modules/raftlock").symlink_to(CLIENTS / "javascript")
    return ["node", project / "main.mjs"]


def javascript_on_node_26(project: Path) -> Command:
    _, *arguments = javascript(project)
    return [ROOT / "target/external/node26/bin/node", *arguments]


def java(project: Path) -> Command:
    (project / "Main.java").write_text(with_snippets("java"))
    sources = [project / "Main.java", *CLIENTS.glob("java/src/main/java/raftlock/*.java")]
    run("javac", "-J-XX:TieredStopAtLevel=1", "-d", project, *sources, limit=BUILD_SECONDS)
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", project, "Main"]


def with_work(example: str) -> str:
    source = (ROOT / "client/python/examples" / example).read_text()
    for placeholder, work in WORK[example].items():
        assert source.count(placeholder) == 1, f"{example} must contain {placeholder} once"
        source = source.replace(placeholder, work)
    return f"import steps\n{source}"


def with_times(source: str) -> str:
    for shipped, adjustable in TIMES.items():
        source = re.sub(shipped, adjustable, source)
    return source


def with_watchdog(app: str) -> str:
    guide = (ROOT / "docs/guides/leader-election.md").read_text()
    [recipe] = re.findall(r"^```python\n(import faulthandler\n.*?)^```", guide, re.MULTILINE | re.DOTALL)
    return (APPS / app).read_text().replace("# The recipe\n", recipe)


def with_snippets(language: str) -> str:
    """Returns the language's application, with each comment `README: FIRST WORDS` replaced by that snippet."""
    placeholders = README_PLACEHOLDERS[language]
    for placeholder in placeholders:
        assert placeholder in "".join(readme_blocks(language)), f"the {language} README must contain {placeholder}"

    def snippet(comment: re.Match[str]) -> str:
        code = find_snippet(language, comment["first_words"])
        for placeholder, replacement in placeholders.items():
            code = code.replace(placeholder, replacement)
        return textwrap.indent(code, comment["indent"])

    application = (APPS / MAIN_FILES[language]).read_text()
    return re.sub(r"(?P<indent>[ \t]*)(//|#) README: (?P<first_words>.*)", snippet, application)


def find_snippet(language: str, first_words: str) -> str:
    """Returns the README's code from the line that starts with these words to the end of its block. The words can span lines."""
    start = r"\s+".join(map(re.escape, first_words.split()))
    found = [match[0] for block in readme_blocks(language) if (match := re.search(rf"^{start}.*", block, re.MULTILINE | re.DOTALL))]
    assert len(found) == 1, f"one snippet in the {language} README must start with {first_words}"
    return found[0]


def readme_blocks(language: str) -> list[str]:
    """The README's code blocks, except for shell commands."""
    readme = (ROOT / "client" / language / "README.md").read_text()
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    return [code for syntax, code in blocks if syntax != "sh"]
