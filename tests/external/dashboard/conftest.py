from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser
from reader import Reader, chromium


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--pictures", metavar="DIR", help="store a screenshot of each state there")
    parser.addoption("--minutes", type=int, help="instead of the tests, measure a dashboard that stays open beside a million locks")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_wanted = (collection_path.name == "test_long_session.py") == (config.getoption("--minutes") is not None)
    return None if is_wanted else True


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def reader(browser: Browser, pytestconfig: pytest.Config) -> Iterator[Reader]:
    reader = Reader(browser, pytestconfig.getoption("--pictures"))
    yield reader
    reader.leaves()
