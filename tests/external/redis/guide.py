"""Reads the guide, so that the tests run the code that readers copy."""

import re

from raftlock_harness import ROOT, Service

GUIDE = (ROOT / "docs/guides/redis.md").read_text()
REFERENCE = (ROOT / "docs/reference/redis.md").read_text()


def section(heading: str, page: str = GUIDE) -> str:
    """The text between this heading and the next."""
    found = re.search(rf"^##+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", page, re.MULTILINE | re.DOTALL)
    assert found, f"the guide has no section {heading!r}"
    return found[1]


def snippets(heading: str, language: str, gateway: Service) -> list[str]:
    """The code blocks of a section. The only change is that they use the port of `gateway`."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", section(heading), re.MULTILINE | re.DOTALL)
    return [block.replace("6380", str(gateway.port)) for block in blocks]
