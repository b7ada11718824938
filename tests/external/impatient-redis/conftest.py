import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="46 faults instead of 8, and also redsync on go-redis v8 and v9")
