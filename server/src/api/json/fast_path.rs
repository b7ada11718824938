//! A fast path for converting common `Lock`, `Unlock`, `Renew` and `Batch` calls between JSON and
//! protobuf. The general conversion (`codec.rs`) uses reflection, which takes about a quarter of
//! the leader's CPU time under load.
//!
//! [`decode`] and [`encode`] return `None` for anything unusual, including errors. Reflection then
//! handles the message, so omitting a field from this file only costs speed.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::mem::take;

use prost::Message;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::{self, BatchOperation, BatchRequest, BatchResponse, Mode};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchJson<'a> {
    #[serde(borrow)]
    operations: Vec<OperationJson<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum OperationJson<'a> {
    #[serde(borrow)]
    Lock(LockJson<'a>),
    Unlock(UnlockJson),
    Renew(RenewJson),
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct LockJson<'a> {
    resource_id: String,
    client_id: String,
    request_id: String,
    ttl_ms: JsonNumber,
    wait_ms: JsonNumber,
    answer_ms: JsonNumber,
    mode: Option<&'a str>,
    permits: u32,
    capacity: u32,
    metadata: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct UnlockJson {
    resource_id: String,
    client_id: String,
    request_id: String,
    fencing_token: JsonNumber,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct RenewJson {
    resource_id: String,
    client_id: String,
    fencing_token: JsonNumber,
}

/// An unsigned 64-bit integer, as a number or as a string.
#[derive(Default)]
struct JsonNumber(u64);

impl<'de> Deserialize<'de> for JsonNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonNumber(0))
    }
}

impl Visitor<'_> for JsonNumber {
    type Value = JsonNumber;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an unsigned integer")
    }

    fn visit_u64<E>(self, number: u64) -> Result<JsonNumber, E> {
        Ok(JsonNumber(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonNumber, E> {
        text.parse().map(JsonNumber).map_err(E::custom)
    }
}

/// Converts the JSON of a request to protobuf.
pub fn decode(method: &str, json: &[u8]) -> Option<Vec<u8>> {
    let json = match method {
        "Batch" => return decode_batch(json),
        // serde would also accept an array for a struct.
        _ if !json.starts_with(b"{") => return None,
        "Lock" => serde_json::from_slice(json).map(OperationJson::Lock),
        "Unlock" => serde_json::from_slice(json).map(OperationJson::Unlock),
        "Renew" => serde_json::from_slice(json).map(OperationJson::Renew),
        _ => return None,
    };
    Some(match operation(json.ok()?)? {
        Operation::Lock(request) => request.encode_to_vec(),
        Operation::Unlock(request) => request.encode_to_vec(),
        Operation::Renew(request) => request.encode_to_vec(),
    })
}

fn decode_batch(json: &[u8]) -> Option<Vec<u8>> {
    let batch: BatchJson<'_> = serde_json::from_slice(json).ok()?;
    let operations = batch
        .operations
        .into_iter()
        .map(|json| Some(BatchOperation { operation: Some(operation(json)?) }));
    Some(BatchRequest { operations: operations.collect::<Option<_>>()? }.encode_to_vec())
}

fn operation(json: OperationJson<'_>) -> Option<Operation> {
    Some(match json {
        OperationJson::Lock(lock) => Operation::Lock(v1::LockRequest {
            resource_id: lock.resource_id,
            client_id: lock.client_id,
            request_id: lock.request_id,
            ttl_ms: lock.ttl_ms.0.try_into().ok()?,
            wait_ms: lock.wait_ms.0.try_into().ok()?,
            answer_ms: lock.answer_ms.0.try_into().ok()?,
            mode: lock.mode.map_or(Some(Mode::Exclusive), Mode::from_str_name)?.into(),
            permits: lock.permits,
            capacity: lock.capacity,
            metadata: lock.metadata,
            ..Default::default()
        }),
        OperationJson::Unlock(UnlockJson { resource_id, client_id, request_id, fencing_token }) => {
            let fencing_token = fencing_token.0;
            Operation::Unlock(v1::UnlockRequest {
                resource_id,
                client_id,
                request_id,
                fencing_token,
                ..Default::default()
            })
        }
        OperationJson::Renew(RenewJson { resource_id, client_id, fencing_token }) => {
            let fencing_token = fencing_token.0;
            Operation::Renew(v1::RenewRequest {
                resource_id,
                client_id,
                fencing_token,
                ..Default::default()
            })
        }
    })
}

/// Converts a response from protobuf to JSON, if all of its operations have succeeded.
pub fn encode(method: &str, message: &[u8]) -> Option<Vec<u8>> {
    let (_, text, [token, remaining_ms, version]) = success(match method {
        "Batch" => return encode_batch(message),
        "Lock" => Outcome::Lock(Message::decode(message).ok()?),
        "Unlock" => Outcome::Unlock(Message::decode(message).ok()?),
        "Renew" => Outcome::Renew(Message::decode(message).ok()?),
        _ => return None,
    })?;

    let mut json = Vec::with_capacity(256);
    json.extend(br#"{"success":true,"message":"#);
    serde_json::to_writer(&mut json, &text).ok()?;
    let rest = match method {
        "Lock" => write!(
            json,
            r#","fencingToken":"{token}","remainingMs":"{remaining_ms}","holder":"","holderCount":0,"queueLength":0,"done":false,"metadata":{{}},"queued":false,"leaseVersion":"{version}","lastRunMs":"0"}}"#
        ),
        "Renew" => write!(
            json,
            r#","remainingMs":"{remaining_ms}","revokedBy":"","revokedReason":"","leaseVersion":"{version}"}}"#
        ),
        _ => write!(json, "}}"),
    };
    rest.ok().map(|()| json)
}

fn encode_batch(message: &[u8]) -> Option<Vec<u8>> {
    let mut json = Vec::with_capacity(4 * message.len());
    json.extend(br#"{"results":["#);

    for (position, result) in BatchResponse::decode(message).ok()?.results.into_iter().enumerate() {
        json.extend(if position == 0 { &b"{"[..] } else { b",{" });
        if result.index > 0 {
            write!(json, r#""index":{},"#, result.index).ok()?;
        }

        let (method, text, [token, remaining_ms, version]) = success(result.outcome?)?;
        write!(json, r#""{method}":{{"success":true,"message":"#).ok()?;
        serde_json::to_writer(&mut json, &text).ok()?;
        for (name, number) in
            [("fencingToken", token), ("remainingMs", remaining_ms), ("leaseVersion", version)]
        {
            if number > 0 {
                write!(json, r#","{name}":"{number}""#).ok()?;
            }
        }
        json.extend(b"}}");
    }

    json.extend(b"]}");
    Some(json)
}

/// Splits a successful outcome into its method, message and
/// `[fencing token, remaining_ms, lease version]`. Returns `None` if the operation failed, or if
/// any other field is set.
fn success(outcome: Outcome) -> Option<(&'static str, String, [u64; 3])> {
    match outcome {
        Outcome::Lock(mut lock) => {
            let remaining_ms = take(&mut lock.remaining_ms).try_into().ok()?;
            let numbers =
                [take(&mut lock.fencing_token), remaining_ms, take(&mut lock.lease_version)];
            let message = take(&mut lock.message);
            (take(&mut lock.success) && lock == Default::default())
                .then_some(("lock", message, numbers))
        }
        Outcome::Unlock(v1::UnlockResponse { success, message }) => {
            success.then_some(("unlock", message, [0; 3]))
        }
        Outcome::Renew(mut renew) => {
            let numbers =
                [0, take(&mut renew.remaining_ms).try_into().ok()?, take(&mut renew.lease_version)];
            let message = take(&mut renew.message);
            (take(&mut renew.success) && renew == Default::default())
                .then_some(("renew", message, numbers))
        }
        Outcome::Error(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
    use serde_json::{Value, json};

    use super::*;

    /// Converts JSON to protobuf by reflection.
    fn reflected(kind: &str, json: &Value) -> Vec<u8> {
        let pool = DescriptorPool::decode(raftlock_proto::DESCRIPTOR).expect("a descriptor");
        let kind = pool.get_message_by_name(&format!("raftlock.v1.{kind}")).expect("a message");
        DynamicMessage::deserialize(kind, json).expect("valid JSON").encode_to_vec()
    }

    #[test]
    fn decoding_matches_reflection_or_falls_back_to_it() {
        let hold = json!({ "resourceId": "a\"é", "clientId": "ann", "fencingToken": u64::MAX.to_string() });
        let lock = json!({
            "resourceId": "a", "clientId": "ann", "requestId": "1", "ttlMs": 1_000, "waitMs": "2", "answerMs": 3,
            "mode": "MODE_PERMITS", "permits": 1, "capacity": 4, "metadata": { "k": "v" },
        });
        let usual = json!({ "operations": [{ "lock": lock }, { "lock": {} }, { "unlock": hold }, { "renew": hold }] });
        let fast = decode_batch(usual.to_string().as_bytes()).expect("the fast path applies");
        assert_eq!(
            BatchRequest::decode(&*fast),
            BatchRequest::decode(&*reflected("BatchRequest", &usual))
        );
        for unusual in [
            json!({ "lock": { "schedule": { "periodMs": 1 } } }),
            json!({ "lock": { "ttlMs": -1 } }),
            json!({ "lock": { "ttlMs": u64::MAX } }),
            json!({ "lock": { "mode": "shared" } }),
            json!({ "unlock": { "keepMs": 1_000 } }),
            json!({ "renew": { "ttlMs": 1_000 } }),
            json!({ "lock": {}, "renew": {} }),
        ] {
            assert_eq!(
                decode_batch(json!({ "operations": [unusual] }).to_string().as_bytes()),
                None,
                "{unusual}"
            );
        }
    }

    #[test]
    fn unary_calls_match_reflection() {
        let hold = json!({ "resourceId": "a", "clientId": "ann", "fencingToken": "7" });
        let lock = json!({ "resourceId": "a", "clientId": "ann", "ttlMs": 1_000 });
        let granted = json!({ "success": true, "message": "a", "fencingToken": "7", "remainingMs": "8", "leaseVersion": "9" });
        let renewed =
            json!({ "success": true, "message": "b", "remainingMs": "8", "leaseVersion": "9" });
        let released = json!({ "success": true, "message": "c" });
        for (method, request, response) in
            [("Lock", &lock, granted), ("Renew", &hold, renewed), ("Unlock", &hold, released)]
        {
            let expected = reflected(&format!("{method}Request"), request);
            assert_eq!(decode(method, request.to_string().as_bytes()), Some(expected));
            assert_eq!(decode(method, b"[]"), None);
            let pool = DescriptorPool::decode(raftlock_proto::DESCRIPTOR).expect("a descriptor");
            let kind = pool
                .get_message_by_name(&format!("raftlock.v1.{method}Response"))
                .expect("a message");
            let response = DynamicMessage::deserialize(kind, response).expect("valid JSON");
            let mut expected = serde_json::Serializer::new(Vec::new());
            let options = SerializeOptions::new().skip_default_fields(false);
            response.serialize_with_options(&mut expected, &options).expect("serialized");
            assert_eq!(encode(method, &response.encode_to_vec()), Some(expected.into_inner()));
        }
    }

    #[test]
    fn encoding_matches_reflection_or_falls_back_to_it() {
        let usual = json!({ "results": [
            { "lock": { "success": true, "message": "a \"b\"", "fencingToken": "7", "remainingMs": "8", "leaseVersion": "9" } },
            { "index": 1, "unlock": { "success": true, "message": "c" } },
            { "index": 2, "renew": { "success": true, "message": "d", "remainingMs": "8" } },
        ] });
        let fast =
            encode_batch(&reflected("BatchResponse", &usual)).expect("the fast path applies");
        assert_eq!(serde_json::from_slice::<Value>(&fast).expect("JSON"), usual);
        for unusual in [
            json!({ "lock": { "queued": true } }),
            json!({ "lock": { "success": true, "holder": "ann" } }),
            json!({ "unlock": { "message": "not held" } }),
            json!({ "renew": { "remainingMs": "8" } }),
            json!({ "error": { "code": "unavailable" } }),
        ] {
            assert_eq!(
                encode_batch(&reflected("BatchResponse", &json!({ "results": [unusual] }))),
                None,
                "{unusual}"
            );
        }
    }
}
