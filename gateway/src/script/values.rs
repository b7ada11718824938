//! Converts between Lua values and Redis values, as Redis does. A Lua table can refer to one string
//! or table many times, and so expand far beyond the script's memory limit when it is copied. Each
//! conversion from Lua therefore has its own size limit.

use mlua::{Error, Lua, Result, Table, Value};

use crate::resp::{REQUEST_BYTES_MAX, Reply, WORDS_MAX, Word};

/// The deepest nesting in a script's reply. It also stops cycles.
const DEPTH_MAX: usize = 8;

/// The largest reply of a script. Each value counts [`VALUE_OVERHEAD_BYTES`] in addition to
/// its text.
const REPLY_BYTES_MAX: usize = 64 << 10;
const VALUE_OVERHEAD_BYTES: usize = 64;

/// The `count` arguments of `redis.call`.
pub fn command_words(arguments: &Table, count: usize) -> Result<Vec<Word>> {
    if !(1..=WORDS_MAX).contains(&count) {
        return Err(Error::runtime(format!(
            "redis.call takes 1 to {WORDS_MAX} arguments, got {count}"
        )));
    }

    let mut words = Vec::with_capacity(count);
    let mut bytes = 0;
    for index in 1..=count {
        let word = match arguments.raw_get(index)? {
            Value::String(text) => text.as_bytes().to_vec(),
            Value::Integer(number) => number.to_string().into_bytes(),
            // Rust prints a whole number without a fraction, as Redis does.
            Value::Number(number) => number.to_string().into_bytes(),
            _ => {
                return Err(Error::runtime(
                    "the arguments of redis.call must be strings or numbers",
                ));
            }
        };

        bytes += word.len();
        if bytes > REQUEST_BYTES_MAX {
            return Err(Error::runtime(format!(
                "the arguments of redis.call exceed {REQUEST_BYTES_MAX} bytes"
            )));
        }
        words.push(word);
    }
    Ok(words)
}

/// The result of `redis.call`.
pub fn to_lua(lua: &Lua, reply: Reply) -> Result<Value> {
    Ok(match reply {
        // Only connection commands reply with maps, and scripts cannot call those.
        Reply::Nil | Reply::Map(_) => Value::Boolean(false),
        Reply::Integer(number) => Value::Integer(number),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", text)])?),
        Reply::Array(items) => {
            let list = lua.create_table()?;
            items.into_iter().try_for_each(|item| list.raw_push(to_lua(lua, item)?))?;
            Value::Table(list)
        }
    })
}

/// The reply for a script's return value.
pub fn from_lua(value: &Value) -> Result<Reply> {
    convert(value, 0, &mut 0)
}

fn convert(value: &Value, depth: usize, bytes: &mut usize) -> Result<Reply> {
    let mut charge = |more: usize| {
        *bytes += more;
        match *bytes <= REPLY_BYTES_MAX && depth <= DEPTH_MAX {
            true => Ok(()),
            false => Err(Error::runtime(format!(
                "its reply exceeds {REPLY_BYTES_MAX} bytes or {DEPTH_MAX} levels"
            ))),
        }
    };
    charge(VALUE_OVERHEAD_BYTES)?;

    Ok(match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::String(text) => {
            charge(text.as_bytes().len())?;
            Reply::Bulk(text.as_bytes().to_vec())
        }
        Value::Table(table) => {
            for (field, reply) in
                [("err", Reply::Error as fn(String) -> Reply), ("ok", Reply::Status)]
            {
                if let Value::String(text) = table.raw_get(field)? {
                    charge(text.as_bytes().len())?;
                    return Ok(reply(text.to_string_lossy()));
                }
            }

            for field in ["double", "big_number", "verbatim_string", "map", "set"] {
                if !table.raw_get::<Value>(field)?.is_nil() {
                    return Err(Error::runtime(format!(
                        "a reply of the type '{field}' is not supported"
                    )));
                }
            }

            let items =
                table.sequence_values::<Value>().map(|item| convert(&item?, depth + 1, bytes));
            Reply::Array(items.collect::<Result<_>>()?)
        }
        _ => Reply::Nil,
    })
}
