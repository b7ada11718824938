"""
Sends the same seeded random commands to a real Redis and to the gateway, and compares the replies, including their RESP types.

What a command did to Redis decides whether a documented difference applies. If one does, the gateway must behave as documented, and Redis
is adjusted to match. After every write, a second gateway must show the same keys as Redis.
"""

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from random import Random

import pytest
from guide import section
from raftlock_harness import Service, until
from raftlock_harness.resp import OK, Connection, Reply, Word
from sequences import VALUES, Difference, Step, lua_value, random_step

SEED = int(os.environ.get("SEED", "1"))
STEPS = int(os.environ.get("STEPS", "800"))
STEPS_PER_DATABASE = 100
DAY_MS = 24 * 3600 * 1000
#: Covers the stalls of a slow machine, which lengthen leases. The TTLs in use are much further apart.
TTL_TOLERANCE_MS = 30_000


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
    return [Key(redis.call("GET", name).data, int(redis.call("PEXPIRETIME", name))) for name in names]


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


def compare_step(clients: Clients, names: list[str], before: list[Key], step: Step) -> list[Difference]:
    """Runs one command on both sides, and returns the differences that it showed."""
    ours, theirs = clients.gateway.call(*step.words), clients.redis.call(*step.words)
    after, replies = read_keys(clients.redis, names), f"the gateway replied {ours}, and Redis {theirs}"
    if reasons := reasons_to_reject(step, theirs, before, after):
        assert any(ours.error_code in codes for codes in reasons.values()), f"{replies}; expected a rejection: {list(reasons)}"
        write_keys(clients.redis, names, before)
        return list(reasons)

    if step.invalid_ttl and ours.error_code in ("NOTALOCK", "REFUSED"):
        return [step.invalid_ttl]

    seen = []
    longest = [Key(new.value, max(old.expiry, new.expiry)) if new.value is not None else new for old, new in zip(before, after)]
    if longest != after:
        write_keys(clients.redis, names, longest)
        seen.append(Difference.NOT_SHORTENED)
    if ours != theirs and step.ttl_unit_ms:
        assert is_about_the_same_ttl(ours, theirs, step.ttl_unit_ms), replies
        seen.append(Difference.INEXACT_TTL)
    elif ours != theirs:
        assert ours.error_code == theirs.error_code and theirs.error_code in ("ERR", "NOSCRIPT", "NOPROTO"), replies
        seen.append(Difference.WORDING)
    return seen


def compare_keys(clients: Clients, names: list[str]) -> None:
    # A script reads each lock only once. Separate commands would double the duration of the test.
    script = """local all = {redis.call('mget', unpack(KEYS))}
        for i, key in ipairs(KEYS) do all[i + 1] = redis.call('pttl', key) end
        return all"""
    ours, theirs = (client.call("EVAL", script, len(names), *names).items for client in (clients.other_gateway, clients.redis))
    assert ours and theirs
    is_same = ours[0] == theirs[0] and all(is_about_the_same_ttl(our, their, 1) for our, their in zip(ours[1:], theirs[1:]))
    assert is_same, f"afterwards, the gateway has {ours}, and Redis {theirs}"


def test_commands_and_scripts(clients: Clients, random: Random, name: str) -> None:
    names = [f"{name}:{suffix}" for suffix in ("a", "b", "ü c")]
    seen: Counter[Difference] = Counter()
    identical = 0
    for number in range(STEPS):
        if number % STEPS_PER_DATABASE == 0:
            clients.all_accept("SELECT", random.choice([0, 3]))
        before = read_keys(clients.redis, names)
        step = random_step(random, names, [key.value for key in before])
        try:
            differences = compare_step(clients, names, before, step)
            if differences or read_keys(clients.redis, names) != before:
                compare_keys(clients, names)
        except AssertionError as error:
            error.add_note(f"SEED={SEED}, step {number}: {step.words} on {dict(zip(names, before))}")
            raise
        seen.update(differences)
        identical += not differences
    compare_keys(clients, names)
    assert set(seen) >= set(Difference) - {Difference.LUA_VERSION, Difference.WORDING}, "the sequence must provoke each difference"
    assert identical > 0.7 * STEPS, f"too few commands were compared exactly: {identical} of {STEPS}, {seen}"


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
    assert f"- **{difference.value}**" in section("Differences from Redis")
