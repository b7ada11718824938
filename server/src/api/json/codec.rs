//! Converts messages between JSON and protobuf, and adds or removes gRPC framing. The conversion
//! uses reflection on the descriptor of the `.proto` files, so no field is hard-coded here.

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, StatusCode};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor,
    MethodDescriptor, SerializeOptions,
};
use raftlock_proto::DESCRIPTOR;
use serde_json::{Map, Value, json};
use tonic::Code;

use super::error::CallError;
use super::fast_path;

/// The size of the header that precedes each gRPC message: a compression flag and the length.
pub const FRAME_HEAD: usize = 5;

static METHODS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTOR).expect("the descriptor is checked in with the code")
});

/// Converts a message to JSON, using the field names from the `.proto` files. `kind` is the name of
/// the message type.
pub fn fields(kind: &str, message: &impl Message) -> Value {
    let kind =
        METHODS.get_message_by_name(&format!("raftlock.v1.{kind}")).expect("a known message type");
    let mut fields = DynamicMessage::new(kind);
    fields
        .transcode_from(message)
        .expect("the code and the descriptor are made from the same files");

    let options =
        SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let json = fields
        .serialize_with_options(serde_json::value::Serializer, &options.skip_default_fields(false));
    json.expect("every field can be serialized as JSON")
}

/// The encoding of messages.
#[derive(Clone, Copy, PartialEq)]
pub enum Codec {
    Json,
    Protobuf,
}

/// The content type of a request.
#[derive(Clone, Copy)]
pub enum ContentKind {
    /// The body is one message.
    Bare(Codec),
    /// The streaming format of the Connect RPC protocol: each message is in an envelope, which has
    /// the layout of a gRPC frame.
    Enveloped(Codec),
}

impl ContentKind {
    pub fn of(head: &Parts) -> Result<ContentKind, CallError> {
        if head.method != Method::POST {
            let text = format!(
                "method {} is not allowed: this port accepts only gRPC and POST requests",
                head.method
            );
            return Err(CallError::new(StatusCode::METHOD_NOT_ALLOWED, Code::Unimplemented, text));
        }

        let kind = head.headers.get(CONTENT_TYPE).map_or("", |kind| kind.to_str().unwrap_or("?"));
        match kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            "application/json" => Ok(ContentKind::Bare(Codec::Json)),
            "application/proto" => Ok(ContentKind::Bare(Codec::Protobuf)),
            "application/connect+json" => Ok(ContentKind::Enveloped(Codec::Json)),
            "application/connect+proto" => Ok(ContentKind::Enveloped(Codec::Protobuf)),
            _ => {
                let text = format!(
                    "unsupported content-type {kind:?}: send application/json, or use gRPC over HTTP/2"
                );
                Err(CallError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::Unimplemented, text))
            }
        }
    }

    /// The method with this path, if it can be called with this content type.
    pub fn method(self, path: &str) -> Result<MethodDescriptor, CallError> {
        let names = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        let found = names.and_then(|(service, name)| {
            METHODS.get_service_by_name(service)?.methods().find(|method| method.name() == name)
        });

        let text = match (found, self) {
            (None, _) => {
                format!("unknown method {path}: expected a path such as /raftlock.v1.RaftLock/Lock")
            }
            (Some(it), _) if it.is_client_streaming() => {
                format!("{} is a streaming method: use gRPC", it.name())
            }
            (Some(it), ContentKind::Bare(Codec::Protobuf)) if it.is_server_streaming() => {
                format!(
                    "{} is a streaming method: send application/connect+proto, or use gRPC",
                    it.name()
                )
            }
            (Some(it), ContentKind::Enveloped(codec)) if !it.is_server_streaming() => {
                format!("{} is a unary method: send {}", it.name(), ContentKind::Bare(codec).name())
            }
            (Some(method), _) => return Ok(method),
        };
        Err(CallError::new(StatusCode::NOT_FOUND, Code::Unimplemented, text))
    }

    pub fn name(self) -> &'static str {
        match self {
            ContentKind::Bare(Codec::Json) => "application/json",
            ContentKind::Bare(Codec::Protobuf) => "application/proto",
            ContentKind::Enveloped(Codec::Json) => "application/connect+json",
            ContentKind::Enveloped(Codec::Protobuf) => "application/connect+proto",
        }
    }

    pub fn codec(self) -> Codec {
        let (ContentKind::Bare(codec) | ContentKind::Enveloped(codec)) = self;
        codec
    }
}

impl Codec {
    pub fn decode(self, method: &MethodDescriptor, body: Bytes) -> Result<Bytes, CallError> {
        let Codec::Json = self else { return Ok(body) };
        if let Some(message) = fast_path::decode(method.name(), &body) {
            return Ok(message.into());
        }

        let options = DeserializeOptions::new().deny_unknown_fields(true);
        let mut json = serde_json::Deserializer::from_slice(&body);
        let message = DynamicMessage::deserialize_with_options(method.input(), &mut json, &options)
            .and_then(|message| json.end().map(|()| message));
        let message = message.map_err(|error| {
            let fields = serde_json::from_slice(&body).ok();
            let why = fields.and_then(|fields| invalid_field(&method.input(), &fields));
            let why = why.map_or_else(|| error.to_string(), |why| format!("field {why}"));
            CallError::invalid(format!(
                "the request body is not valid JSON for {}: {why}",
                method.input().name()
            ))
        })?;
        Ok(message.encode_to_vec().into())
    }

    pub fn encode(self, method: &MethodDescriptor, message: &[u8]) -> Vec<u8> {
        let Codec::Json = self else { return message.to_vec() };
        if let Some(json) = fast_path::encode(method.name(), message) {
            return json;
        }

        let mut json = Vec::new();
        let message = DynamicMessage::decode(method.output(), message)
            .expect("this server encoded the message");
        let mut serializer = serde_json::Serializer::new(&mut json);

        // Include fields that have their default value, because scripts expect `success` even when
        // it is false. `Batch` is the exception: only libraries call it, and the defaults would
        // triple the size of its responses.
        let options = SerializeOptions::new().skip_default_fields(method.name() == "Batch");
        message
            .serialize_with_options(&mut serializer, &options)
            .expect("serializing a valid message to a Vec cannot fail");
        json
    }
}

/// Finds a field with an invalid value, and returns its path and the error. serde reports only a
/// line and column, so this parses each field separately.
fn invalid_field(message: &MessageDescriptor, fields: &Map<String, Value>) -> Option<String> {
    fields.iter().find_map(|(name, value)| {
        let field =
            message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name))?;
        let error = DynamicMessage::deserialize(message.clone(), json!({ name: value })).err()?;
        if let Kind::Message(inner) = field.kind()
            && let Some(fields) = value.as_object()
            && !field.is_map()
            && let Some(why) = invalid_field(&inner, fields)
        {
            return Some(format!("{name}.{why}"));
        }
        Some(format!("{name}: {error}{}", names_of_values(&field).unwrap_or_default()))
    })
}

/// For an enum field, returns a hint that lists the valid values.
fn names_of_values(field: &FieldDescriptor) -> Option<String> {
    let Kind::Enum(names) = field.kind() else { return None };
    let names: Vec<String> = names.values().map(|value| value.name().to_owned()).collect();
    Some(format!("; {} must be one of {}", field.json_name(), names.join(", ")))
}

pub fn framed(flags: u8, message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(FRAME_HEAD + message.len());
    frame.put_u8(flags);
    frame.put_u32(u32::try_from(message.len()).expect("messages are limited to megabytes"));
    frame.put_slice(message);
    frame.freeze()
}

/// Removes the first message from the buffer and returns it, if it has arrived completely.
pub fn unframed(unread: &mut BytesMut) -> Option<BytesMut> {
    let end = FRAME_HEAD + unread.get(1..FRAME_HEAD)?.get_u32() as usize;
    (unread.len() >= end).then(|| unread.split_to(end).split_off(FRAME_HEAD))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(method: &str, body: &'static str) -> String {
        let method = ContentKind::Bare(Codec::Json).method(&format!("/raftlock.v1.{method}")).ok();
        let decoded = Codec::Json.decode(&method.expect("it exists"), body.into());
        decoded.expect_err(body).status().message().to_owned()
    }

    #[test]
    fn an_invalid_value_is_reported_with_its_field() {
        for (method, body, text) in [
            ("RaftLock/Lock", r#"{"resourceId":"k","ttlMs":"30s"}"#, "field ttlMs: invalid digit"),
            ("RaftLock/Lock", r#"{"client_id":7}"#, "field client_id: invalid type"),
            ("RaftLock/Lock", r#"{"metadata":{"a":1}}"#, "field metadata: invalid type"),
            ("RaftLock/Lock", r#"{"mode":"shared"}"#, "mode must be one of MODE_EXCLUSIVE"),
            (
                "Admin/ChangeMembers",
                r#"{"replace":{"old":"a","new":[]}}"#,
                "field replace.new: invalid type",
            ),
            ("RaftLock/Lock", r#"{"resource":"k"}"#, "unrecognized field name 'resource'"),
            ("RaftLock/Lock", r#"{"ttlMs":30s}"#, "column 12"),
        ] {
            assert!(error(method, body).contains(text), "{}", error(method, body));
        }
    }
}
