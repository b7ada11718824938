//! The Redis commands on keys, as a client or a script sends them. They change only a [`Draft`], a
//! local copy of the keys.

use std::time::Duration;

use crate::draft::{Draft, Expiry, Stop};
use crate::rejection::Rejection;
use crate::resp::{Reply, Word, integer, keyword};

const SECOND_MS: i64 = 1_000;

/// Runs one command. `command` is in lowercase.
pub fn run(draft: &mut Draft, command: &str, arguments: &[Word]) -> Result<Reply, Stop> {
    let count = |is_counted: bool| Reply::Integer(is_counted.into());
    Ok(match (command, arguments) {
        ("set", [key, value, options @ ..]) => {
            set(draft, key, value, &SetOptions::parse(options)?)?
        }
        ("setnx", [key, value]) => {
            let options = SetOptions { condition: Condition::Absent, ..SetOptions::PLAIN };
            count(set(draft, key, value, &options)? != Reply::Nil)
        }
        ("setex" | "psetex", [key, ttl, value]) => {
            let expiry =
                positive_expiry(ttl, if command == "setex" { SECOND_MS } else { 1 }, command)?;
            set(draft, key, value, &SetOptions { expiry, ..SetOptions::PLAIN })?
        }
        ("mset", [_, ..]) if arguments.len().is_multiple_of(2) => set_all(draft, arguments)?,
        ("msetnx", [_, ..]) if arguments.len().is_multiple_of(2) => {
            let is_free = existing(draft, arguments.iter().step_by(2))? == 0;
            if is_free {
                set_all(draft, arguments)?;
            }
            count(is_free)
        }
        ("expire" | "pexpire", [key, ttl]) => count(expire(draft, key, ttl, command)?),
        ("expire" | "pexpire", [_, _, option, ..]) => {
            return Err(unsupported(command, option).into());
        }
        ("persist", [key]) => count(draft.key(key)?.persist()),
        ("del" | "unlink", [_, ..]) | ("delex", [_]) => {
            draft.need(arguments.iter())?;
            let deleted = arguments.iter().map(|key| Ok(i64::from(draft.key(key)?.delete())));
            Reply::Integer(deleted.sum::<Result<_, Stop>>()?)
        }
        ("delex", [_, option, _]) if keyword(option) != "ifeq" => {
            return Err(unsupported(command, option).into());
        }
        ("delex", [key, _, value]) | ("delifeq", [key, value]) => {
            let key = draft.key(key)?;
            count(key.value.as_ref() == Some(value) && key.delete())
        }
        ("get", [key]) => get(draft, key)?,
        ("mget", [_, ..]) => {
            draft.need(arguments.iter())?;
            Reply::Array(arguments.iter().map(|key| get(draft, key)).collect::<Result<_, _>>()?)
        }
        ("getrange", [key, first, last]) => {
            let (first, last) = (integer(first)?, integer(last)?);
            let value = draft.key(key)?.value.as_deref().unwrap_or_default();
            Reply::Bulk(range(value, first, last).to_vec())
        }
        ("exists", [_, ..]) => Reply::Integer(existing(draft, arguments.iter())?),
        ("type", [key]) => Reply::Status(
            if draft.key(key)?.value.is_some() { "string" } else { "none" }.to_owned(),
        ),
        ("pttl", [key]) => Reply::Integer(draft.key(key)?.remaining_ms()),
        ("ttl", [key]) => Reply::Integer(match draft.key(key)?.remaining_ms() {
            ms @ ..0 => ms,
            ms => ms.saturating_add(SECOND_MS / 2) / SECOND_MS,
        }),
        ("fencingtoken", [key, value]) => match &draft.key(key)?.hold {
            Some(hold) if hold.claim.is_some() && hold.value == *value => {
                Reply::Integer(hold.token.cast_signed())
            }
            _ => Reply::Nil,
        },
        ("select", [index]) => {
            draft.database = database(index)?;
            Reply::ok()
        }
        (
            "set" | "setnx" | "setex" | "psetex" | "mset" | "msetnx" | "expire" | "pexpire"
            | "persist" | "del" | "unlink" | "delex" | "delifeq" | "get" | "mget" | "getrange"
            | "exists" | "type" | "pttl" | "ttl" | "fencingtoken" | "select",
            _,
        ) => return Err(Rejection::arity(command).into()),
        ("keys" | "scan" | "dbsize", _) => {
            return Err(Rejection::NotALock("to list locks, use `raftlock list`".to_owned()).into());
        }
        // Typical cache commands. An unknown command gets the code `ERR`, which the PHP client
        // phpredis does not raise as an exception. These get `NOTALOCK`, so that the
        // application notices.
        ("incr" | "incrby" | "decr" | "decrby" | "flushdb" | "flushall", _) => {
            let why = format!("'{command}' is not a lock command; keep your cache in Redis");
            return Err(Rejection::NotALock(why).into());
        }
        _ => return Err(Rejection::UnknownCommand(command.to_owned()).into()),
    })
}

/// Returns the key if the command is a `SET NX` without `GET`. Its reply does not depend on the
/// current value, so the gateway can call `Lock` without reading the lock first.
pub fn blind_acquire<'a>(command: &str, arguments: &'a [Word]) -> Option<&'a Word> {
    if command != "set" {
        return None;
    }

    let [key, _, options @ ..] = arguments else { return None };
    let options = SetOptions::parse(options).ok()?;
    (options.condition == Condition::Absent && !options.returns_old).then_some(key)
}

pub fn database(index: &[u8]) -> Result<u16, Rejection> {
    integer(index)?
        .try_into()
        .map_err(|_| Rejection::Malformed("DB index is out of range".to_owned()))
}

struct SetOptions<'a> {
    condition: Condition<'a>,
    expiry: Expiry,
    returns_old: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    Always,
    Absent,
    Present,
    Equals(&'a Word),
}

impl<'a> SetOptions<'a> {
    const PLAIN: Self =
        SetOptions { condition: Condition::Always, expiry: Expiry::Never, returns_old: false };

    /// As in Redis, an option may be repeated, but not combined with its alternatives.
    fn parse(words: &'a [Word]) -> Result<Self, Rejection> {
        let mut options = SetOptions::PLAIN;
        let mut condition_name = None;
        let mut expiry_name = None;
        let mut ttl = None;

        let mut words = words.iter();
        while let Some(word) = words.next() {
            let name = keyword(word);
            let mut argument = || words.next().ok_or_else(Rejection::syntax);
            match name.as_str() {
                "nx" => options.condition = Condition::Absent,
                "xx" => options.condition = Condition::Present,
                "ifeq" => options.condition = Condition::Equals(argument()?),
                "ex" => ttl = Some((argument()?, SECOND_MS)),
                "px" => ttl = Some((argument()?, 1)),
                "keepttl" => options.expiry = Expiry::Unchanged,
                "get" => options.returns_old = true,
                "exat" | "pxat" | "ifne" | "ifdeq" | "ifdne" => {
                    return Err(unsupported("set", word));
                }
                _ => return Err(Rejection::syntax()),
            }

            let chosen = match name.as_str() {
                "get" => continue,
                "nx" | "xx" | "ifeq" => &mut condition_name,
                _ => &mut expiry_name,
            };
            if *chosen.get_or_insert_with(|| name.clone()) != name {
                return Err(Rejection::syntax());
            }
        }

        if let Some((ttl, unit_ms)) = ttl {
            options.expiry = positive_expiry(ttl, unit_ms, "set")?;
        }
        Ok(options)
    }
}

fn set(
    draft: &mut Draft,
    key: &[u8],
    value: &[u8],
    options: &SetOptions<'_>,
) -> Result<Reply, Stop> {
    // A lock library's script checks a key before it writes it. An unconditional write without such
    // a check comes from an application that uses Redis as a cache.
    if options.condition == Condition::Always && !draft.has_used(key)? {
        let why = "unconditional writes are not supported, because RaftLock stores only locks; use SET NX for locks, and keep your cache in Redis";
        return Err(Rejection::NotALock(why.to_owned()).into());
    }

    let key = draft.key(key)?;
    let old = key.value.clone();
    let passes = match options.condition {
        Condition::Always => true,
        Condition::Absent => old.is_none(),
        Condition::Present => old.is_some(),
        Condition::Equals(expected) => old.as_ref() == Some(expected),
    };
    if passes {
        key.set(value, options.expiry)?;
    }

    Ok(match passes {
        _ if options.returns_old => old.map_or(Reply::Nil, Reply::Bulk),
        true => Reply::ok(),
        false => Reply::Nil,
    })
}

fn set_all(draft: &mut Draft, pairs: &[Word]) -> Result<Reply, Stop> {
    for [key, value] in pairs.as_chunks::<2>().0 {
        set(draft, key, value, &SetOptions::PLAIN)?;
    }
    Ok(Reply::ok())
}

fn get(draft: &mut Draft, key: &[u8]) -> Result<Reply, Stop> {
    Ok(draft.key(key)?.value.clone().map_or(Reply::Nil, Reply::Bulk))
}

fn existing<'a>(
    draft: &mut Draft,
    keys: impl ExactSizeIterator<Item = &'a Word> + Clone,
) -> Result<i64, Stop> {
    draft.need(keys.clone())?;
    keys.map(|key| Ok(i64::from(draft.key(key)?.value.is_some()))).sum()
}

fn expire(draft: &mut Draft, key: &[u8], ttl: &[u8], command: &str) -> Result<bool, Stop> {
    let ms = milliseconds(ttl, if command == "expire" { SECOND_MS } else { 1 }, command)?;
    let key = draft.key(key)?;
    if key.value.is_none() || ms <= 0 {
        return Ok(key.delete());
    }
    key.expiry = Expiry::After(Duration::from_millis(ms.cast_unsigned()));
    Ok(true)
}

fn positive_expiry(ttl: &[u8], unit_ms: i64, command: &str) -> Result<Expiry, Rejection> {
    match milliseconds(ttl, unit_ms, command)? {
        ..=0 => Err(invalid_ttl(command)),
        ms => Ok(Expiry::After(Duration::from_millis(ms.cast_unsigned()))),
    }
}

fn milliseconds(ttl: &[u8], unit_ms: i64, command: &str) -> Result<i64, Rejection> {
    integer(ttl)?.checked_mul(unit_ms).ok_or_else(|| invalid_ttl(command))
}

fn invalid_ttl(command: &str) -> Rejection {
    Rejection::Malformed(format!("invalid expire time in '{command}' command"))
}

fn unsupported(command: &str, option: &[u8]) -> Rejection {
    let command = command.to_uppercase();
    let option = keyword(option).to_uppercase();
    Rejection::NotALock(format!(
        "{command} with {option} is not supported for locks; see `raftlock redis --help`"
    ))
}

/// The substring for `GETRANGE`. Both indexes are inclusive, and negative indexes count from
/// the end.
fn range(value: &[u8], first: i64, last: i64) -> &[u8] {
    if last < first && first < 0 {
        return &[];
    }
    let position = |index: i64| match usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX) {
        distance if index < 0 => value.len().saturating_sub(distance),
        distance => distance,
    };
    value
        .get(position(first)..position(last).saturating_add(1).min(value.len()))
        .unwrap_or_default()
}
