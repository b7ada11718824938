"""
Sends the same seeded random commands to a real Redis and to the gateway, and compares the replies, including their RESP types.

What a command did to Redis decides whether a documented difference applies. If one does, the gateway must behave as documented, and Redis
is adjusted to match. After every write, a second gateway must show the same keys as Redis.

A pipeline goes to the gateway as a whole, and then to Redis one command at a time. So it must behave as if it ran serially.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from random import Random

import pytest
from guide import REFERENCE, section
from raftlock_harness import Cluster, Rig, Service, until
from raftlock_harness.resp import OK, Connection, Reply, Word
from sequences import VALUES, Difference, Step, lua_value, random_step

SEED = int(os.environ.get("SEED", "1"))
STEPS = int(os.environ.get("STEPS", "800"))
STEPS_PER_DATABASE = 100
PIPELINE_STEPS_MAX = 40
DAY_MS = 24 * 3600 * 1000
#: Covers the stalls of a slow machine, which lengthen leases. The TTLs in use are much further apart.
TTL_TOLERANCE_MS = 30_000
#: A shorter TTL can be too late only after a renewal that took 100 ms by the gateway's count, which starts up to 20 ms early.
SLOW_SECONDS = 0.05


@dataclass(frozen=True)
class Clients:
    redis: Connection
    gateway: Connection
    other_gateway: Connection

    def all_accept(self, *words: Word) -> None:
        assert [client.call(*words) for client in (self.redis, self.gateway, self.other_gateway)] == [OK] * 3


@dataclass(frozen=True)
class Key:
    """The state of a key in Redis."""

    value: bytes | None
    #: In Unix milliseconds. It is -1 without a TTL, and -2 if the key does not exist.
    expiry: int


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def protocol(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture
def random(protocol: int) -> Random:
    return Random(f"{SEED} {protocol}")


@pytest.fixture
def clients(protocol: int, real_redis: Service, gateway: Service, other_gateway: Service) -> Iterator[Clients]:
    with (
        closing(Connection(real_redis.port)) as redis,
        closing(Connection(gateway.port)) as first,
        closing(Connection(other_gateway.port)) as second,
    ):
        # The values name the server, but the fields and their types are the same.
        greetings = [client.call("HELLO", protocol) for client in (redis, first, second)]
        shapes = {(hello.kind, hello.items[::2], tuple(item.kind for item in hello.items)) for hello in greetings if hello.items}
        assert len(shapes) == 1 and all(hello.items for hello in greetings), greetings
        clients = Clients(redis, first, second)
        clients.all_accept("SCRIPT", "FLUSH")
        yield clients


def read_keys(redis: Connection, names: list[str]) -> list[Key]:
    replies = redis.pipeline((command, name) for name in names for command in ("GET", "PEXPIRETIME"))
    return [Key(value.data, int(expiry)) for value, expiry in zip(replies[::2], replies[1::2])]


def write_keys(redis: Connection, names: list[str], keys: list[Key]) -> None:
    for name, key in zip(names, keys):
        redis.call(*(("DEL", name) if key.value is None else ("SET", name, key.value, "PXAT", key.expiry)))


def reasons_to_reject(step: Step, reply: Reply, before: list[Key], after: list[Key]) -> dict[Difference, set[str]]:
    """The differences that make the gateway reject a command that Redis executed, each with its possible error codes."""
    acquired = sum(old.value is None and new.value is not None for old, new in zip(before, after))
    is_script_error = reply.kind == "-" and b"user_script" in (reply.data or b"")
    rules = [
        (Difference.NEEDS_CONDITION, step.is_unconditional_write, {"NOTALOCK"}),
        (Difference.NEEDS_TTL, any(key.expiry == -1 for key in after), {"NOTALOCK"}),
        (Difference.TTL_LIMITS, any(key.expiry > time.time() * 1000 + DAY_MS for key in after), {"REFUSED"}),
        (Difference.VALUE_IS_FIXED, any(len({old.value, new.value} - {None}) == 2 for old, new in zip(before, after)), {"NOTALOCK"}),
        (Difference.SEVERAL_KEYS, 0 < acquired < step.key_count, {"NOTALOCK"}),
        (Difference.SCRIPT_FAILS, is_script_error, {"NOTALOCK", "ERR"}),
    ]
    return {difference: codes for difference, applies, codes in rules if applies}


def is_about_the_same_ttl(ours: Reply, theirs: Reply, unit_ms: int) -> bool:
    if ours.kind != ":" or int(theirs) < 0 or int(ours) < 0:
        return ours == theirs
    return abs(int(ours) - int(theirs)) * unit_ms <= TTL_TOLERANCE_MS


def not_shortened(reply: Reply) -> str | None:
    """The key for which a shorter TTL was too late, if that is the reply."""
    found = reply.kind == "-" and re.match(rb'REFUSED the TTL of "(.*?)(@db\d+)?" was not shortened', reply.data or b"")
    return found[1].decode() if found else None


@dataclass
class Comparison:
    """Runs commands on both sides, and counts what they showed."""

    clients: Clients
    names: list[str]
    seen: Counter[Difference] = field(default_factory=Counter)
    identical: int = 0
    shortened: int = 0
    #: The keys that were last written by a slow command or pipeline.
    delayed: set[str] = field(default_factory=set)

    def run(self, steps: list[Step]) -> None:
        started = time.monotonic()
        replies = self.clients.gateway.pipeline(step.words for step in steps)
        is_slow = time.monotonic() - started >= SLOW_SECONDS
        has_written = False
        for step, ours in zip(steps, replies):
            before = read_keys(self.clients.redis, self.names)
            theirs = self.clients.redis.call(*step.words)
            after = read_keys(self.clients.redis, self.names)
            written = {name for name, old, new in zip(self.names, before, after) if old != new}
            try:
                if (late := not_shortened(ours)) is None:
                    self._compare(step, ours, theirs, before, after)
                else:
                    self._check_too_late(step, late, before, after)
            except AssertionError as error:
                error.add_note(f"{step.words} on {dict(zip(self.names, before))}: the gateway replied {ours}, and Redis {theirs}")
                raise
            has_written |= bool(written) or ours != theirs
            if is_slow:
                self.delayed |= written
            elif ours.kind != "-":
                self.delayed -= written
        # As the guide says. This also completes a script that has renewed only some of its keys.
        if len(steps) == 1 and not_shortened(replies[0]):
            self.run(steps)
        elif has_written:
            compare_keys(self.clients, self.names)

    def _check_too_late(self, step: Step, name: str, before: list[Key], after: list[Key]) -> None:
        old, new = before[self.names.index(name)], after[self.names.index(name)]
        assert not step.reads_ttl and old != new and 0 < new.expiry < old.expiry + TTL_TOLERANCE_MS, "the TTL is not shorter"
        assert name in self.delayed, "the last renewal was not slow"
        write_keys(self.clients.redis, self.names, before)

    def _compare(self, step: Step, ours: Reply, theirs: Reply, before: list[Key], after: list[Key]) -> None:
        if reasons := reasons_to_reject(step, theirs, before, after):
            assert any(ours.error_code in codes for codes in reasons.values()), f"expected a rejection: {list(reasons)}"
            write_keys(self.clients.redis, self.names, before)
            self.seen.update(list(reasons))
            return
        if step.invalid_ttl and ours.error_code in ("NOTALOCK", "REFUSED"):
            self.seen[step.invalid_ttl] += 1
            return

        is_shorter = any(0 < new.expiry < old.expiry - TTL_TOLERANCE_MS for old, new in zip(before, after))
        if is_shorter and step.reads_ttl:
            assert ours == theirs
            write_keys(self.clients.redis, self.names, before)
            self.seen[Difference.ONLY_EXTENDS] += 1
        elif ours == theirs:
            self.identical += 1
            self.shortened += is_shorter
        elif step.ttl_unit_ms:
            assert is_about_the_same_ttl(ours, theirs, step.ttl_unit_ms)
            self.seen[Difference.INEXACT_TTL] += 1
        else:
            assert ours.error_code == theirs.error_code and theirs.error_code in ("ERR", "NOSCRIPT", "NOPROTO")
            self.seen[Difference.WORDING] += 1


def compare_keys(clients: Clients, names: list[str]) -> None:
    # A script reads each lock only once. Separate commands would double the duration of the test.
    script = """local all = {redis.call('mget', unpack(KEYS))}
        for i, key in ipairs(KEYS) do all[i + 1] = redis.call('pttl', key) end
        return all"""
    ours, theirs = (client.call("EVAL", script, len(names), *names).items for client in (clients.other_gateway, clients.redis))
    assert ours and theirs
    is_same = ours[0] == theirs[0] and all(is_about_the_same_ttl(our, their, 1) for our, their in zip(ours[1:], theirs[1:]))
    assert is_same, f"afterwards, the gateway has {ours}, and Redis {theirs}"


@pytest.mark.parametrize(
    ("protocol", "is_pipelined"), [(2, False), (3, False), (2, True)], ids=["resp2", "resp3", "pipelined"], indirect=["protocol"]
)
def test_commands_and_scripts(is_pipelined: bool, clients: Clients, random: Random, name: str) -> None:
    # With more keys, more commands of a pipeline run concurrently.
    names = [f"{name}:{suffix}" for suffix in ("a", "b", "ü c", *("def" if is_pipelined else ""))]
    comparison, count = Comparison(clients, names), 0
    while count < STEPS:
        length = random.randint(2, PIPELINE_STEPS_MAX) if is_pipelined else 1
        if count % STEPS_PER_DATABASE < length:
            clients.all_accept("SELECT", random.choice([0, 3]))
        held = [key.value for key in read_keys(clients.redis, names)]
        steps = [random_step(random, names, held, is_pipelined) for _ in range(length)]
        try:
            comparison.run(steps)
        except AssertionError as error:
            error.add_note("\n".join([f"SEED={SEED}, from step {count}:", *(str(step.words) for step in steps)]))
            raise
        count += length
    compare_keys(clients, names)
    seen, identical = comparison.seen, comparison.identical
    assert set(seen) >= set(Difference) - {Difference.LUA_VERSION, Difference.WORDING}, "the sequence must provoke each difference"
    assert comparison.shortened, "the sequence must shorten a lease"
    assert identical > 0.7 * count, f"too few commands were compared exactly: {identical} of {count}, {seen}"


def test_a_lock_without_a_ttl_gets_one_and_loses_it(rig: Rig, cluster: Cluster, real_redis: Service, name: str) -> None:
    gateway = rig.gateway(cluster, "--ttl-if-missing", "24h")
    cleanup = ("EVAL", "return redis.call('ttl', KEYS[1]) == -1 and redis.call('del', KEYS[1])", 1, name)
    commands: list[tuple[Word, ...]] = [("SETNX", name, "value"), ("EXPIRE", name, 1200), cleanup, *[("PERSIST", name)] * 2, cleanup]
    with closing(Connection(real_redis.port)) as redis, closing(Connection(gateway.port)) as ours:
        for words in commands:
            assert ours.call(*words) == redis.call(*words), words
            assert is_about_the_same_ttl(ours.call("PTTL", name), redis.call("PTTL", name), 1), words


def test_lua_values_convert_to_the_same_replies(clients: Clients, random: Random) -> None:
    for _ in range(STEPS):
        words = ("EVAL", f"return {lua_value(random)}", 0, random.choice(VALUES), random.randint(-5, 30_000))
        assert clients.gateway.call(*words) == clients.redis.call(*words), f"SEED={SEED}: {words}"


def test_an_expired_lock_is_gone(clients: Clients, name: str) -> None:
    for client in (clients.redis, clients.gateway):
        assert client.call("SET", name, "old", "NX", "PX", 1000) == OK
    until("the lock expires", lambda: all(int(client.call("EXISTS", name)) == 0 for client in (clients.redis, clients.gateway)))
    commands: list[list[Word]] = [
        ["GET", name],
        ["PTTL", name],
        ["PEXPIRE", name, 60_000],
        ["SET", name, "old", "IFEQ", "old", "PX", 60_000],
        ["SET", name, "new", "NX", "PX", 600_000],
        ["DELEX", name, "IFEQ", "old"],
        ["GET", name],
    ]
    assert clients.gateway.pipeline(commands) == clients.redis.pipeline(commands)


def test_a_float_keeps_its_fraction_in_lua_5_4(clients: Clients) -> None:
    words = ("EVAL", "return 10 / 2 .. ''", 0)
    assert (clients.redis.call(*words).data, clients.gateway.call(*words).data) == (b"5", b"5.0")


@pytest.mark.parametrize("difference", Difference, ids=lambda difference: difference.name)
def test_the_guide_documents(difference: Difference) -> None:
    assert f"- **{difference.value}**" in section("Differences from Redis", REFERENCE)
