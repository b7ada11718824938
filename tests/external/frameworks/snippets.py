"""
The code that people copy: each README snippet that handles a request or schedules a job, and the examples that stand in for Python's.

To test a new snippet, add a mode with a `README:` comment to its language's application, and a row here. Each row then runs under every
fault of its kind.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Snippet:
    #: As for `Deployment.start`.
    language: str
    arguments: str
    #: How the snippet starts in the README, or None for an example.
    first_words: str | None
    lock: str


@dataclass(frozen=True)
class Handler(Snippet):
    path: str = "/documents/42/save"
    step: str = "save"
    marks_done: bool = False


@dataclass(frozen=True)
class Job(Snippet):
    """Its application runs the snippet each time it finds the file `trigger`. The job's step is `report`."""

    #: Whether the snippet passes errors to its caller, which then exits with 1. Otherwise it is meant for a timer, and must log them.
    propagates_errors: bool
    is_periodic: bool


GUNICORN = "gunicorn django_site --bind=127.0.0.1:{port} --preload --workers=2 --timeout=0 --graceful-timeout=600 --no-control-socket"

HANDLERS = {
    "fastapi": Handler("python", "uvicorn fastapi_service:app --port={port}", None, "document:42"),
    "django": Handler("python", GUNICORN, None, "document:42"),
    "go": Handler("go", "serve {port}", "func saveDocument(", "document:42"),
    "go-webhook": Handler("go", "serve {port}", "func onWebhook(", "webhook:81", "/webhook", "report", marks_done=True),
    "javascript": Handler("javascript", "serve {port}", "let status = 200;", "document:42"),
    # Older versions of Node have no `request.signal`.
    "javascript-26": Handler("javascript-26", "serve {port}", "let status = 200;", "document:42"),
    "java": Handler("java", "serve {port}", "int status = 200;", "document:42"),
}

JOBS = {
    "python-once": Job("python", "readme once", "from datetime import timedelta", "report:1234", propagates_errors=True, is_periodic=False),
    "python-every": Job("python", "readme every", "from datetime import timedelta", "sync", propagates_errors=True, is_periodic=True),
    "go-every": Job("go", "every", "ranHere, err := client.Every(", "report", propagates_errors=True, is_periodic=True),
    "javascript-every": Job("javascript", "every", "const minute = 60_000;", "report", propagates_errors=False, is_periodic=True),
    "java-once": Job("java", "once", "boolean ranHere =", "report:1234", propagates_errors=True, is_periodic=False),
    "java-every": Job("java", "every", 'try { client.lock("report")', "report", propagates_errors=False, is_periodic=True),
}

#: A leader's work prints `works with token TOKEN`.
LEADERS = {
    "python": Snippet("python", "readme lead", "def schedule(guard):", "scheduler"),
    "python-example": Snippet("python", "leader", None, "orderly-leader"),
    "go": Snippet("go", "lead", "ctx, stop := signal.NotifyContext(", "scheduler"),
    "go-event-hook": Snippet("go", "lead-with-hook", "hook := raftlock.HookFunc(", "scheduler"),
    "javascript": Snippet("javascript", "lead", "const stop = new AbortController();", "scheduler"),
    "java-loop": Snippet("java", "lead-in-loop", 'client.lock("scheduler").ttl(', "scheduler"),
    "java-shutdown-hook": Snippet("java", "lead", "Runtime.getRuntime().addShutdownHook(", "scheduler"),
}

#: Their step is `save`.
FIRST_EXAMPLES = {
    "python": Snippet("python", "readme first", 'client = raftlock.Client("127.0.0.1:50051")', "document:42"),
    "go": Snippet("go", "first", "func main() {", "document:42"),
    "javascript": Snippet("javascript", "first", 'const client = new Client("127.0.0.1:50051");', "document:42"),
    "java": Snippet("java", "first", 'var client = RaftLock.create("127.0.0.1:50051");', "document:42"),
}
