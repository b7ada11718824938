"""Random commands and scripts for the differential test. Few keys and values, so that conditions often hold."""

import hashlib
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from raftlock_harness.resp import Word

VALUES: list[Word] = [b"1", b"two", b"", b"\xff\x00\r\n", "naïve"]
#: No lock expires during a test, and any two TTLs are far enough apart to tell which one a lease has.
TTL_SECONDS = [1200, 2400, 3600]
#: Longer than any lease that the other TTLs add up to.
LONGEST_SECONDS = 12_000
TOO_LONG_SECONDS = 25 * 3600


class Difference(Enum):
    """All that the test tolerates. Each value starts an item in the guide's "Differences from Redis"."""

    ONLY_EXTENDS = "Some renewals only extend."
    INEXACT_TTL = "`TTL` and `PTTL` are approximate."
    NEEDS_TTL = "Every lock needs a TTL."
    TTL_LIMITS = "A lease lasts from 1 second to 24 hours."
    VALUE_IS_FIXED = "A held lock's value cannot change."
    NEEDS_CONDITION = "Writes need a condition."
    SEVERAL_KEYS = "Multi-key scripts are restricted."
    SCRIPT_FAILS = "A script that fails changes nothing."
    WORDING = "Error messages can be worded differently."
    LUA_VERSION = "Scripts run in Lua 5.4, not 5.1."


@dataclass(frozen=True)
class Step:
    words: tuple[Word, ...]
    #: How many distinct keys it uses.
    key_count: int = 1
    #: If the reply is a TTL, its unit.
    ttl_unit_ms: int | None = None
    is_unconditional_write: bool = False
    #: Whether it is a script that reads a TTL.
    reads_ttl: bool = False
    #: What is wrong with the TTL of a `SET NX`. The gateway may reject that without finding out whether the lock is free.
    invalid_ttl: Difference | None = None


# The arguments of each script are a value and a TTL in milliseconds.
ONE_KEY_SCRIPTS = [
    "return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2])",
    "return redis.call('exists', KEYS[1]) < 1 and redis.call('setex', KEYS[1], ARGV[2] / 1000, ARGV[1])",
    "if redis.call('setnx', KEYS[1], ARGV[1]) == 1 then return redis.call('pexpire', KEYS[1], ARGV[2]) end return {redis.call('get', KEYS[1])}",
    "return redis.call('setnx', KEYS[1], ARGV[1])",
    "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or -1",
    "if redis.pcall('GET', KEYS[1]) == ARGV[1] then return redis.pcall('UNLINK', KEYS[1]) end",
    "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end return redis.call('PEXPIRE', KEYS[1], ARGV[2] + 1)",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('expire', KEYS[1], math.floor(tonumber(ARGV[2]) / 1e3)) end return 0",
    "local ms = redis.call('pttl', KEYS[1]) return ms > 0 and ms < 6.6e6 and redis.call('pexpire', KEYS[1], ms + ARGV[2])",
    "return {redis.call('persist', KEYS[1]), redis.call('persist', KEYS[1]), redis.call('pexpire', KEYS[1], ARGV[2])}",
    "local v = redis.call('get', KEYS[1]) if v and v ~= ARGV[1] then return #v .. v end return redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2])",
    "redis.call('get', KEYS[1]) return redis.call('psetex', KEYS[1], ARGV[2], ARGV[1])",
    "return redis.call('getrange', KEYS[1], 0, string.len(ARGV[1]) - 1) == ARGV[1]",
    "local v, t = redis.call('get', KEYS[1]), redis.call('type', KEYS[1]) return {type(v), v, type(t), t.ok, t, redis.call('mget', KEYS[1])}",
    # A script sees its own writes.
    "local set = redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2]) return {set, redis.call('get', KEYS[1]), redis.call('exists', KEYS[1])}",
    "return {redis.call('del', KEYS[1]), redis.call('get', KEYS[1]), redis.call('pttl', KEYS[1]), redis.call('del', KEYS[1])}",
    "local failed = redis.pcall('pexpire', KEYS[1], 'soon') return {type(failed), failed.err, redis.call('exists', KEYS[1])}",
    "redis.call('del', KEYS[1]) return redis.call('pexpire', KEYS[1], 'soon')",
    "redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2]) error('giving up')",
]
RENEWAL_AFTER_PTTL = "return redis.call('pttl', KEYS[1]) > 0 and redis.call('pexpire', KEYS[1], ARGV[2])"
SEVERAL_KEY_SCRIPTS = [
    """for _, key in ipairs(KEYS) do if redis.call('exists', key) > 0 then return key end end
       for i = 1, #KEYS do redis.call('psetex', KEYS[i], ARGV[2], ARGV[1]) end return #KEYS""",
    """local words = {} for _, key in pairs(KEYS) do table.insert(words, key) table.insert(words, ARGV[1]) end
       if redis.call('msetnx', unpack(words)) == 0 then return nil end
       for _, key in ipairs(KEYS) do redis.call('pexpire', key, ARGV[2]) end return redis.status_reply('OK')""",
    """for _, value in ipairs(redis.call('mget', unpack(KEYS))) do if value ~= ARGV[1] then return redis.error_reply('LOST a lock') end end
       for _, key in ipairs(KEYS) do redis.call('mset', key, ARGV[1]) redis.call('pexpire', key, ARGV[2]) end return true""",
    "local n = 0 for _, key in ipairs(KEYS) do if redis.call('get', key) == ARGV[1] then n = n + redis.call('del', key) end end return n",
    "local got = {} for i, key in ipairs(KEYS) do got[i] = redis.call('set', key, ARGV[1], 'nx', 'px', ARGV[2]) end return got",
]


def random_step(random: Random, all_keys: list[str], held: list[bytes | None], is_pipelined: bool) -> Step:
    """`held` has a recent value of each key."""
    keys = random.sample(all_keys, random.randint(2, 3))
    key, current = keys[0], held[all_keys.index(keys[0])]
    value = current if current is not None and random.random() < 0.6 else random.choice(VALUES)
    seconds = TOO_LONG_SECONDS if random.random() < 0.03 else random.choice(TTL_SECONDS)
    make = random.choices([set_step, other_write, read, script, connection_command, malformed], [20, 20, 15, 35, 4, 6])[0]
    step = make(random, Arguments(key, keys, value, seconds, is_pipelined))
    name, *rest = step.words
    return replace(step, words=(random.choice([str.upper, str.lower, str.title])(str(name)), *rest))


@dataclass(frozen=True)
class Arguments:
    key: str
    keys: list[str]
    value: Word
    seconds: int
    is_pipelined: bool


def set_step(random: Random, use: Arguments) -> Step:
    conditions: list[list[Word]] = [["NX"], ["nx"], ["NX", "NX"], ["XX"], ["IFEQ", use.value], ["IFEQ", random.choice(VALUES)], []]
    expiries: list[list[Word]] = [["EX", use.seconds], ["px", use.seconds * 1000], ["KEEPTTL"], []]
    condition = random.choice(conditions)
    [expiry] = random.choices(expiries, [5, 5, 1, 1])
    options: list[list[Word]] = [condition, expiry, ["GET"] if random.random() < 0.25 else []]
    random.shuffle(options)
    step = Step(("SET", use.key, use.value, *(word for option in options for word in option)), is_unconditional_write=not condition)
    if "NX" not in condition and "nx" not in condition:
        return step
    if len(expiry) < 2:
        return replace(step, invalid_ttl=Difference.NEEDS_TTL)
    return replace(step, invalid_ttl=Difference.TTL_LIMITS) if use.seconds == TOO_LONG_SECONDS else step


def other_write(random: Random, use: Arguments) -> Step:
    key, value = use.key, use.value
    return random.choice(
        [
            Step(("EXPIRE", key, use.seconds)),
            Step(("PEXPIRE", key, use.seconds * 1000)),
            Step(("PERSIST", key)),
            Step((random.choice(["EXPIRE", "PEXPIRE"]), key, random.choice([0, -1]))),
            Step((random.choice(["DEL", "UNLINK"]), *random.choices(use.keys, k=random.randint(1, 3)))),
            Step(("DELEX", key, "IFEQ", value)),
            Step(("DELEX", key)),
            Step(("SETNX", key, value)),
            Step(("MSETNX", key, value, use.keys[1], value), key_count=2),
            Step(random.choice([("SETEX", key, use.seconds, value), ("MSET", key, value)]), is_unconditional_write=True),
        ]
    )


def read(random: Random, use: Arguments) -> Step:
    return random.choice(
        [
            Step((random.choice(["GET", "TYPE"]), use.key)),
            Step((random.choice(["MGET", "EXISTS"]), *random.choices(use.keys, k=random.randint(1, 4)))),
            Step(("GETRANGE", use.key, random.randint(-8, 8), random.randint(-8, 8))),
            Step(("TTL", use.key), ttl_unit_ms=1000),
            Step(("PTTL", use.key), ttl_unit_ms=1),
        ]
    )


def script(random: Random, use: Arguments) -> Step:
    source = random.choice(ONE_KEY_SCRIPTS + 2 * SEVERAL_KEY_SCRIPTS + 5 * [RENEWAL_AFTER_PTTL])
    keys = use.keys if source in SEVERAL_KEY_SCRIPTS else [use.key]
    digest = hashlib.sha1(source.encode()).hexdigest()
    # If one of several keys were not shortened, the rest of the pipeline would depend on how far the script got.
    seconds = max(use.seconds, LONGEST_SECONDS) if use.is_pipelined and len(keys) > 1 else use.seconds
    arguments = (len(keys), *keys, use.value, seconds * 1000)
    commands: list[tuple[Word, ...]] = [
        ("EVAL", source, *arguments),
        ("EVALSHA", random.choice([digest, digest.upper()]), *arguments),
        ("SCRIPT", "LOAD", source),
        ("SCRIPT", "EXISTS", digest, "0" * 40),
        ("SCRIPT", "FLUSH"),
    ]
    return Step(random.choices(commands, [60, 30, 4, 4, 1])[0], key_count=len(keys), reads_ttl="'pttl'" in source)


def connection_command(random: Random, use: Arguments) -> Step:
    commands: list[tuple[Word, ...]] = [
        ("PING",),
        ("PING", use.value),
        ("ECHO", use.value),
        ("ROLE",),
        ("CLIENT", "SETNAME", "worker-1"),
        ("CLIENT", "SETINFO", "LIB-NAME", "differential"),
    ]
    return Step(random.choice(commands))


def malformed(random: Random, use: Arguments) -> Step:
    key, value = use.key, use.value
    not_a_number = random.choice(["soon", "", "1.5", "+5", "05", " 5", "-0", "9" * 20])
    commands: list[tuple[Word, ...]] = [
        (random.choice(["SET", "SETNX", "GET", "DEL", "MGET", "EXISTS", "PERSIST", "ECHO", "EVAL", "SELECT", "SCRIPT", "NOSUCH"]),),
        (random.choice(["SET", "SETNX", "MSETNX", "PEXPIRE", "GETRANGE"]), key),
        (random.choice(["GET", "TTL", "PTTL", "TYPE", "DELEX"]), key, key),
        ("SET", key, value, "NX", random.choice(["PX", "IFEQ", "XX", "SOON"])),
        ("SET", key, value, "NX", "PX", 1_200_000, *random.choice([["EX", "1200"], ["KEEPTTL"], ["IFEQ", "1"]])),
        ("SET", key, value, "NX", random.choice(["EX", "PX"]), random.choice(["0", "-1", not_a_number])),
        ("SET", key, value, "NX", "EX", 2**62),
        ("PEXPIRE", key, not_a_number),
        ("GETRANGE", key, 0, not_a_number),
        ("SELECT", random.choice(["-1", not_a_number])),
        ("EVAL", "return 1", random.choice(["-1", "2", not_a_number]), key),
        ("EVAL", "return (", 0),
        ("HELLO", random.choice(["1", "4"])),
    ]
    return Step(random.choice(commands))


def lua_value(random: Random, depth: int = 3) -> str:
    """An expression to return from a script, where the arguments are a value and a number."""
    number = random.choice(["0", "-1", "7", "3.99", "-3.99", "0.5", "1e3", "2^40", "10 / 2", "7 / 2", "-7 % 3", "ARGV[2] + 1", "#ARGV[1]"])
    text = random.choice(["''", "'OK'", "'two words'", "'a\\r\\nb'", "'\\255\\0'", "ARGV[1]", "string.upper('MiXed')", "('abc'):sub(-2)"])
    status = random.choice(["OK", "two words", "a\\r\\nb", ""])
    error = random.choice(["LOST the lock", "-LOST the lock", "LOST a\\r\\nb"])
    scalars = [
        *(number, text, "nil", "true", "false", "ARGV[9]"),
        *(f"{function}({number})" for function in ("tostring", "math.floor", "math.ceil", "math.abs", "type")),
        f"math.{random.choice(['min', 'max'])}({number}, 2)",
        f"tonumber({random.choice(['ARGV[1]', 'ARGV[2]', repr('0x10'), repr(' 1.5e2 '), repr('12 monkeys')])})",
        f"table.concat({{{text}, 12, {text}}}, ',')",
        *(f"{{ok = '{status}'}}", f"redis.status_reply('{status}')", f"{{err = '{error}'}}", f"redis.error_reply('{error}')"),
        *("{ok = 1}", "{err = true}", "{1, ok = 'wins'}", "{ok = 'loses', err = 'LOST it'}"),
    ]
    if depth == 0 or random.random() < 0.5:
        return random.choice(scalars)
    items = [lua_value(random, depth - 1) for _ in range(random.randint(0, 4))]
    return "{" + ", ".join(items + (["name = 'dropped'"] if random.random() < 0.2 else [])) + "}"
