//! Lua scripts: their values, several keys, and the sandbox.

use futures_util::future::join_all;
use raftlock_testing::wait::eventually;

use crate::support::{RELEASE, Redis, assert_starts, request, simple};

/// Scripts that would take unbounded time or memory.
const GREEDY: [&str; 12] = [
    "while true do end",
    "::again:: goto again",
    "local function f() return f() end f()",
    "local function f() return f() + 1 end f()",
    "local function f(...) return f(1, ...) end f()",
    "local s = 'x' while true do s = s .. s end",
    "local t = {} while true do t = { t, t, t, t, t, t, t, t } end",
    "local t, s = {}, 'x' for i = 1, 17 do s = s .. s end for i = 1, 1000 do t[i] = s end return table.concat(t)",
    "local s = '\\0' for i = 1, 17 do s = s .. s end local t = s .. 'x' while s < t do end",
    "local s = ' ' for i = 1, 18 do s = s .. s end while true do tonumber(s) end",
    "local t = {} for i = 1, 200 do t[i] = 'k' .. i end while true do redis.pcall('ttl', unpack(t)) end",
    "local t = {} for i = 62, 0, -1 do t[1 << i] = 1 end while true do table.insert(t, 1, 1) end",
];

#[tokio::test]
async fn values_are_converted_as_in_redis() {
    let (_cluster, _, mut redis) = simple().await;
    for (script, reply) in [
        ("return { 1, 2.9, 'a', true, false, { 7 }, nil, 8 }", r#"[1, 2, "a", 1, nil, [7]]"#),
        ("return { tostring(10 / 2), ('ab'):upper(), #KEYS, ARGV[1] + 1 }", r#"["5", "AB", 1, 8]"#),
        ("return redis.call('set', KEYS[1], 60 / 2, 'nx', 'px', 600 * 1e3)", "OK"),
        ("return redis.call('get', KEYS[1])", r#""30""#),
        ("return redis.call('get', 'free') == false", "1"),
        ("return redis.error_reply('oops')", "-ERR oops"),
        (
            "return redis.pcall('pexpire', KEYS[1], 'x').err",
            r#""ERR value is not an integer or out of range""#,
        ),
    ] {
        assert_eq!(redis.eval(script, "1 k 7").await, reply, "{script}");
    }
}

#[tokio::test]
async fn a_huge_ttl_does_not_wrap_around_and_release_the_lock() {
    let (_cluster, _, mut redis) = simple().await;
    redis.check("SET k v NX EX 600 => OK").await;
    for ttl in [
        "ARGV[1] + redis.call('pttl', KEYS[1])",
        "ARGV[1] * 1000",
        "tonumber(ARGV[1]) * 1000",
        "math.floor(ARGV[1]) + 30000",
    ] {
        for huge in [i64::MAX, i64::MAX / 1_000 * 1_000] {
            let script = format!("return redis.call('pexpire', KEYS[1], {ttl})");
            let reply = redis.eval(&script, &format!("1 k {huge}")).await;
            assert!(
                reply.starts_with("-ERR value is not an integer"),
                "{ttl} with {huge}: {reply}"
            );
        }
    }
    redis.check("GET k => \"v\"").await;
    let ordinary = "return { ARGV[1] * 2 .. '', -ARGV[1], tonumber('ff', 16), tonumber('x') == nil, math.ceil(1.5) }";
    assert_eq!(redis.eval(ordinary, "0 7").await, r#"["14", -7, 255, 1, 2]"#);
    assert_starts(&redis.eval("return ARGV[1] + 1", "0 x").await, "-NOTALOCK the script failed");
}

#[tokio::test]
async fn a_script_error_shows_its_message_but_no_memory_address() {
    let (_cluster, _, mut redis) = simple().await;
    for (script, message) in [
        ("error('oops')", "script:1: oops"),
        ("error(redis.error_reply('BUSY try later'))", "BUSY try later"),
        ("error({})", "table"),
        ("error(type)", "function"),
        ("redis[type] = 1", "cannot assign to 'function'"),
    ] {
        let reply = redis.eval(script, "0").await;
        assert!(reply.contains(message) && !reply.contains("0x"), "{script}: {reply}");
    }
}

#[tokio::test]
async fn the_cache_is_bounded_and_can_be_flushed() {
    let (_cluster, _, mut redis) = simple().await;
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    assert_eq!(redis.call(&["SCRIPT", "LOAD", "return 1"]).await, format!("\"{digest}\""));
    redis
        .check(&format!(
            "EVALSHA {} 0 => 1\n SCRIPT FLUSH => OK\n EVALSHA {digest} 0 => -NOSCRIPT",
            digest.to_uppercase()
        ))
        .await;
    for number in 1..=300 {
        assert_eq!(redis.eval(&format!("return {number}"), "0").await, number.to_string());
    }
    redis.check(&format!("SCRIPT EXISTS {digest} => [0]")).await;
    assert_starts(&redis.call(&["SCRIPT", "LOAD", "return ("]).await, "-NOTALOCK");
    assert_starts(
        &redis.eval(&" ".repeat(40_000), "0").await,
        "-REFUSED a script may have at most",
    );
}

#[tokio::test]
async fn several_keys_are_acquired_together_or_not_at_all() {
    raftlock_harness::cpu::reserve_core();
    let (_cluster, address, mut redis) = simple().await;
    let acquire = "for _, key in ipairs(KEYS) do if redis.call('exists', key) == 1 then return 0 end end \
                   for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'ex', 600) end return 1";
    let contend = async |keys| Redis::connect(&address).await.eval(acquire, keys).await;
    let replies = join_all(["2 a z 0", "2 b z 1", "2 c z 2"].map(contend)).await;
    assert_eq!(replies.iter().filter(|reply| *reply == "1").count(), 1, "{replies:?}");
    assert_eq!(replies.iter().filter(|reply| *reply == "0").count(), 2, "{replies:?}");
    redis.check("EXISTS a b c => 1").await;

    let keys =
        |count| (0..count).fold(count.to_string(), |text, key| format!("{text} k{key}")) + " v";
    assert_starts(
        &redis.eval_in_budget(acquire, &keys(65)).await,
        "-REFUSED a command or script may use at most 64 keys",
    );

    // On a busy machine, 64 commits in a row can exceed the gateway's 5 s timeout. The locks may
    // then still be held, so each attempt uses new keys.
    let mut attempt = 0;
    let reply = eventually("the script finishes in time", async || {
        attempt += 1;
        let keys = keys(64).replace('k', &format!("{attempt}:"));
        redis
            .write(&request(&Vec::from_iter(["EVAL", acquire].into_iter().chain(keys.split(' ')))))
            .await;
        let is_slow = |reply: &str| {
            reply.starts_with("-NOLEADER") || reply.starts_with("-REFUSED the script exceeded")
        };
        Some(redis.any_reply().await).filter(|reply| !is_slow(reply))
    })
    .await;
    assert_eq!(reply, "1");
}

#[tokio::test]
async fn the_renewals_and_releases_of_a_script_share_commits() {
    raftlock_harness::cpu::reserve_core();
    let (cluster, _, mut redis) = simple().await;
    let commits = || cluster.status(0).counters.expect("it leads").batches;
    let keys = Vec::from_iter((0..64).map(|key| format!("k{key}")));
    for key in &keys {
        redis.check(&format!("SET {key} v NX EX 600 => OK")).await;
    }

    let keys = keys.join(" ");
    for (change, held) in [("'expire', key, 900", 64), ("'del', key", 0)] {
        let script = format!(
            "for _, key in ipairs(KEYS) do \
             if redis.call('get', key) == ARGV[1] then redis.call({change}) end end return 1"
        );
        let before = commits();
        assert_eq!(redis.eval_in_budget(&script, &format!("64 {keys} v")).await, "1");

        let committed = commits() - before;
        assert!(committed <= 8, "{committed} commits for {change}");
        assert_eq!(redis.number(&format!("EXISTS {keys}")).await, held);
    }
}

#[tokio::test]
async fn a_script_shortens_no_lease_if_one_of_its_extensions_fails() {
    let (cluster, _, mut redis) = simple().await;
    redis.check("SET a v NX EX 60 => OK\n SET b v NX EX 900 => OK").await;
    let client = cluster.connect().await;
    let token = client.get("a").await.expect("it serves").holders[0].token;
    client.revoke("a", token, "").await.expect("it is held");

    let renew = "for _, key in ipairs(KEYS) do if redis.call('get', key) ~= ARGV[1] then return 0 end end \
                 for _, key in ipairs(KEYS) do redis.call('expire', key, 300) end return 1";
    assert_eq!(redis.eval_in_budget(renew, "2 a b v").await, "0");
    assert!(redis.number("TTL b").await > 300);
}

#[tokio::test]
async fn a_rejected_script_changes_nothing_and_cannot_catch_the_rejection() {
    let (_cluster, _, mut redis) = simple().await;
    for rest in [
        "error('x')",
        "redis.pcall('incr', 'n')",
        "redis.pcall('set', 'other', 1)",
        "redis.pcall('eval', 'return 1', 0)",
        "redis.call('exists', 'other')",
        "local t = {} t[1] = t return t",
    ] {
        let script = format!("redis.call('set', KEYS[1], 1, 'nx', 'ex', 600) {rest}");
        assert_starts(&redis.eval(&script, "1 k").await, "-NOTALOCK");
        redis.check("GET k => nil").await;
    }
}

#[tokio::test]
async fn scripts_cannot_leave_the_sandbox_or_affect_later_ones() {
    let (_cluster, _, mut redis) = simple().await;
    let globals = "os io debug package require load loadstring dofile pcall xpcall coroutine getmetatable setmetatable rawset collectgarbage print _G";
    let others = [
        "return ('x'):rep(9)",
        "return string.find('a', '.-')",
        "return string.dump(tostring)",
        "table.sort({})",
        "leak = 1",
        "redis.call = nil",
        "string.sub = nil",
        "table.insert(math, 1)",
        "for _, f in pairs(redis) do return 1 end error('empty')",
        "return unpack({}, 1, 1e7)",
        "local t = { 'x' } for i = 1, 7 do t = { t, t, t, t, t, t, t, t, t } end return t",
        "\x1bLuaT\0",
    ];
    let nested = format!("return {}1{}", "(".repeat(1_000), ")".repeat(1_000));
    for script in globals
        .split(' ')
        .map(|name| format!("return {name}"))
        .chain(others.map(str::to_owned))
        .chain([nested])
    {
        assert_starts(&redis.eval(&script, "0").await, "-NOTALOCK the script failed");
    }
    for _ in 0..2 {
        assert_eq!(
            redis
                .eval(
                    "local seen = type(redis) _ENV = { type = tostring, redis = 1 } return seen",
                    "0"
                )
                .await,
            "\"table\""
        );
    }
}

/// mlua could panic if a script runs out of memory inside a Rust callback, and a panic would abort
/// the gateway. The script fills varying amounts of memory first, so that it reaches the limit at
/// different points.
#[tokio::test]
async fn running_out_of_memory_at_any_point_is_an_error() {
    let (_cluster, _, mut redis) = simple().await;
    let script = "local s, keep, keys = 'x', {}, {} for i = 1, 20 do s = s .. s keep[i] = ARGV[1] + 0 >= 2 ^ i and s if #s > 9000 then break end end \
                  for i = 1, 64 do keys[i] = 'k' end for i = 1, ARGV[1] + 0 do keep[#keep + 1] = s .. i end \
                  for i = 1, 1e9 do keep[#keep + 1] = redis.call('mget', unpack(keys)) end";
    for strings in 0..70 {
        assert_starts(
            &redis.eval(script, &format!("0 {strings}")).await,
            "-REFUSED the script exceeded",
        );
    }
}

#[tokio::test]
async fn greedy_scripts_fail_and_a_flood_of_them_is_shed() {
    raftlock_harness::cpu::reserve_core();
    let (_cluster, address, mut redis) = simple().await;
    for script in GREEDY {
        let reply = redis.eval(script, "0").await;
        assert!(reply.starts_with("-REFUSED the script exceeded"), "{script}: {reply}");
    }
    // Expensive scripts run one at a time, and 240 would take about ten seconds. Each may queue for
    // only one second, so some must be rejected.
    let flood = join_all(GREEDY.iter().cycle().take(240).map(async |script| {
        let mut greedy = Redis::connect(&address).await;
        [greedy.eval(script, "0").await, greedy.eval(script, "0").await]
    }));
    let locks = async {
        loop {
            redis.check("SET k v NX EX 600 => OK").await;
            assert_eq!(redis.eval_in_budget(RELEASE, "1 k v").await, "1");
        }
    };
    let replies = tokio::select! {
    replies = flood => replies.concat(),
    never = locks => never,
    };
    replies.iter().for_each(|reply| assert_starts(reply, "-REFUSED"));
    assert!(
        replies.iter().any(|reply| reply.starts_with("-REFUSED too many long scripts")),
        "all of them ran"
    );
}
