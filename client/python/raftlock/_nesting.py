"""Finds the blocks that the caller is in, so that acquiring a lock inside its own block can fail instead of hanging."""

from __future__ import annotations

import itertools
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import FrameType


class Block(NamedTuple):
    """Where the work under a lock runs."""

    lock: Any
    #: The thread or task. The frame is not enough, because an eager task starts on its parent's stack.
    caller: object
    frame: FrameType


#: For each child task, the tasks that wait for it, each with the frames on its stack. As IDs, which keep neither alive.
_ancestors: weakref.WeakKeyDictionary[object, dict[int, set[int]]] = weakref.WeakKeyDictionary()


def stacks_of(caller: object, frame: FrameType | None) -> dict[int, set[int]]:
    """The frames that cannot end before the caller's `frame` returns, by thread or task."""
    stack = set()
    while frame is not None:
        stack.add(id(frame))
        frame = frame.f_back
    return {**_ancestors_of(caller), id(caller): stack}


def inherit_stacks(child: object, stacks: dict[int, set[int]]) -> None:
    """Puts a task inside the blocks of the parent that waits for it."""
    _ancestors[child] = stacks


def waits_for(holder: object, caller: object) -> bool:
    """Whether `holder` is the caller, or a task that waits for it."""
    return holder is caller or id(holder) in _ancestors_of(caller)


def _ancestors_of(caller: object) -> dict[int, set[int]]:
    return _ancestors.get(caller, {}) if caller is not None else {}


class BlockIndex:
    """The guards of one client's open blocks, by lock name and caller. It keeps no guard, thread or task alive."""

    def __init__(self) -> None:
        self._guards: weakref.WeakValueDictionary[tuple[str, int], Any] = weakref.WeakValueDictionary()

    def add(self, guard: Any, block: Block) -> None:
        guard._block = block
        for name in block.lock._names:
            key = (name, id(block.caller))
            # Of nested shared blocks, the outermost lasts longest.
            if block.lock._is_exclusive or key not in self._guards:
                self._guards[key] = guard

    def remove(self, guard: Any) -> None:
        block: Block | None = guard._block
        if block is None:
            return

        guard._block = None
        for name in block.lock._names:
            key = (name, id(block.caller))
            if self._guards.get(key) is guard:
                self._guards.pop(key, None)

    def enclosing(self, names: Sequence[str], caller: object, frame: FrameType) -> Iterator[tuple[Any, Block]]:
        """The blocks of these locks that cannot end before `frame` returns, each with its guard."""
        for name, caller_id in itertools.product(names, [id(caller), *_ancestors_of(caller)]):
            guard = self._guards.get((name, caller_id))
            block = guard._block if guard is not None else None
            if block is not None and id(block.frame) in stacks_of(caller, frame)[caller_id]:
                yield guard, block
