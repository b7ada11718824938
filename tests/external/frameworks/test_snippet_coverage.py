"""No README snippet that handles a request or schedules a job is missing from snippets.py. Needs no server, so the gate runs it too."""

import re

import pytest
from projects import APPS, MAIN_FILES, find_snippet, readme_blocks
from snippets import FIRST_EXAMPLES, HANDLERS, JOBS, LEADERS

SCHEDULES_A_JOB = r"\.(once|every|lead)\("
HANDLES_A_REQUEST = r"\b(request|req|response|res|exchange|status\w*|handler\w*|webhook|http\w*|409|503)\b|@app\."

SNIPPETS = [*HANDLERS.values(), *JOBS.values(), *LEADERS.values(), *FIRST_EXAMPLES.values()]


def first_words_of_rows(language: str) -> list[str]:
    return [snippet.first_words for snippet in SNIPPETS if snippet.language == language and snippet.first_words]


@pytest.mark.parametrize("language", MAIN_FILES)
def test_each_handler_and_job_has_a_row(language: str) -> None:
    untested = "".join(readme_blocks(language))
    for first_words in first_words_of_rows(language):
        untested = untested.replace(find_snippet(language, first_words), "")

    needs_test = re.compile(f"{SCHEDULES_A_JOB}|{HANDLES_A_REQUEST}", re.IGNORECASE)
    lines = [line for line in untested.splitlines() if needs_test.search(line)]
    assert not lines, f"the {language} README has a handler or a job that no test runs: add it to snippets.py"


@pytest.mark.parametrize("language", MAIN_FILES)
def test_each_row_is_in_its_application(language: str) -> None:
    application = (APPS / MAIN_FILES[language]).read_text()
    assert [words for words in first_words_of_rows(language) if f"README: {words}\n" not in application] == []
