"""Programs that were written for the released package keep working: none of its names and arguments is taken away or changed."""

from __future__ import annotations

from pathlib import Path

import promise
import pytest

RELEASED = Path(__file__).parents[3] / "tests/compat/pinned/python"


def test_all_released_names_and_arguments_are_there() -> None:
    released = RELEASED.read_text().splitlines()
    today = [*promise.lines()]
    gone = [line for line in released if not any(promise.keeps(line, other) for other in today)]
    assert released and not gone, "taken away or changed:\n" + "\n".join(gone)


@pytest.mark.parametrize(
    ("today", "is_kept"),
    [
        ("get(self, name, ttl=30, *, wait=None)", True),
        ("get(self, name, ttl=30, more=0, *, new=1, wait=None)", True),
        ("get(self, name, ttl=30, *, wait=None, **others)", True),
        ("get(self, name, ttl=30)", False),
        ("get(self, key, ttl=30, *, wait=None)", False),
        ("get(self, name, ttl=10, *, wait=None)", False),
        ("get(self, ttl=30, name=None, *, wait=None)", False),
        ("get(self, name, more=0, ttl=30, *, wait=None)", False),
        ("get(self, name, *, ttl=30, wait=None)", False),
        ("get(self, name, ttl=30, *, wait=None, new)", False),
        ("async get(self, name, ttl=30, *, wait=None)", False),
        ("get", False),
    ],
)
def test_what_breaks_programs(today: str, is_kept: bool) -> None:
    assert promise.keeps("get(self, name, ttl=30, *, wait=None)", today) == is_kept


def test_a_new_keyword_argument_may_precede_the_catch_all() -> None:
    assert promise.keeps("get(self, *, wait=None, **others)", "get(self, *, wait=None, new=1, **others)")
