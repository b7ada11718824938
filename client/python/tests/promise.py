"""
What programs can use of the package: a line for each name.

`tests/compat/pinned/python` of the repository has the lines of the released packages.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator
from inspect import Parameter, Signature

import raftlock
from raftlock._base import GuardBase, LockBase

#: What `with`, `await`, decorators and the like need of an object. Only Python calls it, so its arguments don't count.
PROTOCOLS = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__call__"}


def lines() -> Iterator[str]:
    for name in sorted(raftlock.__all__):
        value = getattr(raftlock, name)
        if not isinstance(value, type):
            yield name
            continue
        # Only the package makes locks, guards and errors.
        yield name if issubclass(value, (GuardBase, LockBase, Exception)) else described(name, value)
        for ancestor in value.__mro__[1:-1]:
            if ancestor.__module__ == "builtins" or ancestor.__name__ in raftlock.__all__:
                yield f"{name} is {ancestor.__name__}"
        for member in sorted(dir(value)):
            owner = next((owner for owner in value.__mro__ if member in vars(owner)), object)
            if member in PROTOCOLS:
                yield f"{name}.{member}"
            elif owner.__module__.startswith("raftlock.") and not member.startswith("_"):
                yield described(f"{name}.{member}", getattr(value, member))
        # Errors have attributes that only their objects have.
        yield from (f"{name}.{member}" for member in getattr(value, "__annotations__", {}) if not hasattr(value, member))


def described(name: str, value: object) -> str:
    if not callable(value):
        return name
    parameters = [one.replace(annotation=Parameter.empty) for one in inspect.signature(value).parameters.values()]
    return f"{'async ' * inspect.iscoroutinefunction(value)}{name}{Signature(parameters)}"


def parameters(line: str) -> dict[str, Parameter]:
    made: object = eval(f"lambda {line.partition('(')[2][:-1]}: 0", {"inf": math.inf})
    assert callable(made)
    return dict(inspect.signature(made).parameters)


def keeps(released: str, today: str) -> bool:
    """Whether `today` takes all calls that `released` took, with the same meaning. It may take more."""
    if released == today or released.partition("(")[:2] != today.partition("(")[:2]:
        return released == today
    old, new = parameters(released), parameters(today)
    in_order = [name for name, one in old.items() if one.kind not in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)]
    return (
        list(new)[: len(in_order)] == in_order
        and all(new.get(name) == one for name, one in old.items())
        and all(name in old or one.default is not one.empty or one.kind is one.VAR_KEYWORD for name, one in new.items())
    )


if __name__ == "__main__":
    print("\n".join(lines()))
