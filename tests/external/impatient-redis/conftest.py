import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="46 faults instead of 8")
    parser.addoption("--redsync", action="store_true", help="also test redsync on go-redis v8 and v9; needs a Go module proxy")
