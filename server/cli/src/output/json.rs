//! Server responses as `--json` prints them, with the field names of the `.proto` files.

use raftlock_server::protocol_json::{Message, fields};
use serde_json::{Value, json};

/// Converts a response to JSON. `kind` is the name of its protobuf message.
pub fn as_json(kind: &str, response: &impl Message) -> Value {
    for_scripts(fields(kind, response))
}

/// Like [`as_json`], and adds the lock's `name`.
pub fn about(name: &str, kind: &str, response: &impl Message) -> Value {
    let mut json = as_json(kind, response);
    json["name"] = json!(name);
    json
}

/// Shortens `resource_id` to `name`, and modes to one lowercase word. Turns server IDs into
/// strings, because they use all 64 bits and many JSON parsers would round them.
fn for_scripts(value: Value) -> Value {
    let field = |(key, value): (String, Value)| match (&*key, value) {
        ("resource_id", value) => ("name".to_owned(), value),
        ("id" | "leader_id", id) => (key, json!(id.to_string())),
        ("mode", Value::String(mode)) => {
            (key, json!(mode.trim_start_matches("MODE_").to_lowercase()))
        }
        ("metadata", value) => (key, value),
        (_, value) => (key, for_scripts(value)),
    };
    match value {
        Value::Object(fields) => fields.into_iter().map(field).collect(),
        Value::Array(values) => values.into_iter().map(for_scripts).collect(),
        other => other,
    }
}
