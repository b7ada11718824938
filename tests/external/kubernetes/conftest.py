import pytest
from kubelab.tools import HELMS
from netlab.programs import CLIENTS


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.addoption
    add("--helm", choices=HELMS, default="4", help="the major version of Helm; default: 4")
    add("--clients", nargs="+", choices=CLIENTS, default=CLIENTS, help="for scenarios with several clients; default: all")
    add("--no-build", action="store_true", help="use target/debug as it is, without running tests/harness/build")
    add("--jobs", type=int, default=3, metavar="N", help="concurrent scenarios; default: 3")
