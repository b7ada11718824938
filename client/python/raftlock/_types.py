"""Errors, and what the cluster tells about locks. The native module makes objects of these classes."""

from __future__ import annotations

from typing import NamedTuple


class RaftLockError(Exception):
    """The base class of this package's errors. Operating system errors are raised as `OSError` instead."""


class NotAcquired(RaftLockError, TimeoutError):
    """The lock was not granted within its `wait`. Nothing is held, and the request has left the queue."""

    name: str
    #: The holder's owner name, or `None` if no server responded.
    holder: str | None
    #: The holder's fencing token.
    token: int | None
    #: The request's queue position, where 1 is the front.
    place: int | None

    def __init__(
        self, *args: object, name: str = "", holder: str | None = None, token: int | None = None, place: int | None = None
    ) -> None:
        super().__init__(*args)
        self.name, self.holder, self.token, self.place = name, holder, token, place


class AlreadyDone(RaftLockError):
    """The lock is marked done, by this client or another. See `Client.once`."""

    name: str
    #: The owner that marked the lock done.
    owner: str
    #: The remaining retention period, in seconds.
    remaining: float
    metadata: dict[str, str]
    #: For a periodic job: how many seconds before this run the last run started. Otherwise, or if unknown, `None`.
    last_run: float | None

    def __init__(
        self,
        *args: object,
        name: str = "",
        owner: str = "",
        remaining: float = 0.0,
        metadata: dict[str, str] | None = None,
        last_run: float | None = None,
    ) -> None:
        super().__init__(*args)
        self.name, self.owner, self.remaining, self.metadata, self.last_run = name, owner, remaining, metadata or {}, last_run


class LockLost(RaftLockError):
    """The lock is no longer held. Another client may hold it now."""

    #: `expired`, `revoked`, `not_holder`, `max_hold` or `closed`; or `released` if the guard was used after its release.
    cause: str

    def __init__(self, *args: object, cause: str = "expired") -> None:
        super().__init__(*args)
        self.cause = cause


def as_loss(error: BaseException) -> LockLost | None:
    """`error` if it is a `LockLost`, or the first one in an exception group that contains nothing else, as a `TaskGroup` raises."""
    if not isinstance(error, BaseExceptionGroup):
        return error if isinstance(error, LockLost) else None
    losses = [as_loss(inner) for inner in error.exceptions]
    return None if None in losses else losses[0]


class Unavailable(RaftLockError, ConnectionError):
    """No server responded in time."""


class InvalidArgument(RaftLockError, ValueError):
    """An argument is invalid or out of range. The message gives the valid range."""


class LimitReached(RaftLockError):
    """The lock's wait queue is full, or the cluster has reached a limit."""


class PermissionDenied(RaftLockError, PermissionError):
    """The client is not authenticated, or lacks permission for the operation."""


class ClientClosed(RaftLockError):
    """The client was closed."""


class MayRunAgain(RaftLockError):
    """
    The work of `once` or `every` returned, but the lock was not marked done, so another client may run the work again. Do not retry.

    The error is also an instance of the class that describes the cause, such as `LockLost` or `LimitReached`, so catch `MayRunAgain` first.
    """


class _MayRunAgainLost(MayRunAgain, LockLost):
    pass


class _MayRunAgainAtLimit(MayRunAgain, LimitReached):
    pass


class _MayRunAgainClosed(MayRunAgain, ClientClosed):
    pass


class _MayRunAgainDenied(MayRunAgain, PermissionDenied):
    pass


class _MayRunAgainInvalid(MayRunAgain, InvalidArgument):
    pass


def may_run_again(cause: RaftLockError) -> MayRunAgain:
    """Returns an error that has the message and attributes of `cause`, and is also an instance of its class."""
    kinds = (_MayRunAgainLost, _MayRunAgainAtLimit, _MayRunAgainClosed, _MayRunAgainDenied, _MayRunAgainInvalid)
    error = next((kind for kind in kinds if issubclass(kind, type(cause)) and type(cause) is not RaftLockError), MayRunAgain)(*cause.args)
    vars(error).update(vars(cause))
    return error


class LockEvent(NamedTuple):
    """
    An event for a client's `on_event` hook. Durations are in seconds.

    Each hold produces one `acquired`, then either `released` or `lost`. Each acquire that fails produces one `failed`.
    Later releases may add events, failure kinds and loss causes, so give a `match` a default branch.
    """

    #: `acquired`, `released` (also for a done mark), `lost`, `failed`, `skipped` (by `once` or `every`) or `failover`.
    kind: str
    #: The lock names. Empty for `failover`.
    names: tuple[str, ...] = ()
    #: For `acquired`, `released` and `lost`: the fencing token.
    token: int = 0
    #: For `acquired` and `failed`: the time since the request.
    waited: float = 0.0
    #: For `released` and `lost`: the time since the grant.
    held: float = 0.0
    #: For `lost`: the same as `LockLost.cause`.
    cause: str = ""
    #: For `lost` and `failover`: a human-readable explanation. For an expired lease, it includes each server's last error.
    detail: str = ""
    #: For `failover`: the server that failed.
    endpoint: str = ""
    #: For a run that `every` skipped: how long before it the last run started, if known.
    last_run: float | None = None
    #: For `failed`: `busy` (a try-lock was denied), `timeout`, `done`, `unavailable`, `permission_denied`, `limit_reached`,
    #: `invalid_argument` or `other`.
    failure: str = ""


class Revocation(NamedTuple):
    """Who revoked a lock, and why. `by` is the owner name of the revoking client."""

    by: str
    reason: str


class Holder(NamedTuple):
    """A holder of a lock. Durations are in seconds and informational: never use them to decide whether a lease has expired."""

    owner: str
    token: int
    remaining: float
    held: float
    #: `exclusive`, `shared`, or a permit count such as `1 of 4 permits`.
    mode: str
    metadata: dict[str, str]
    #: Whether the lock is marked done. If so, `remaining` is the rest of the retention period.
    done: bool
    revocation: Revocation | None


class Waiter(NamedTuple):
    """A request waiting in a lock's queue. `place` is its position, where 1 is the front."""

    owner: str
    place: int
    waiting: float
    mode: str


class LockInfo(NamedTuple):
    """A snapshot of a lock. The lists are truncated to 1,000 entries; `holder_count` and `queue_length` are the totals."""

    name: str
    holders: list[Holder]
    waiters: list[Waiter]
    holder_count: int
    queue_length: int

    @property
    def holder(self) -> Holder | None:
        """The holder, or the most recent one if there are several. `None` if the lock is not held or is marked done."""
        return self.holders[-1] if self.holders and not self.holders[-1].done else None


class LockSummary(NamedTuple):
    """An entry in a lock listing."""

    name: str
    owner: str | None
    token: int | None
    remaining: float
    mode: str
    holder_count: int
    queue_length: int
    #: Whether the lock is marked done. If so, `remaining` is the rest of the retention period.
    done: bool
