"""The Python code of the README runs as it stands there, from top to bottom."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import raftlock


async def save_async(document: int, token: int) -> None:
    assert document == 43 and token


def test_the_code_of_the_readme(client: raftlock.Client) -> None:
    done: list[Any] = []
    names: dict[str, Any] = {
        "save_async": save_async,
        "send_report": lambda: done.append("report"),
        "sync": lambda: done.append("sync"),
        "jobs": lambda: "job" not in done,
        "run_next_job": lambda token: done.append("job"),
    }
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    code = "\n".join(blocks).replace("127.0.0.1:50051", ",".join(client._settings["endpoints"]))
    exec(compile(code, "README.md", "exec"), names)  # noqa: S102
    assert done == ["report", "sync", "job"] and names["ran_here"]
    names["test_a_lost_lock_is_reported"]()
