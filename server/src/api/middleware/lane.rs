//! Decides, without decoding a request, in which of the pacer's lanes it waits.
//!
//! A wrong guess only affects the order in which requests run, so malformed input needs no
//! special handling.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use raftlock_proto::SESSION_REQUEST_BYTES_MAX;
use tokio::time::timeout;
use tonic::body::Body;

/// The methods that have their own lanes. All others, such as `Status` and health checks,
/// share one.
const METHODS: [&str; 11] = [
    "Lock",
    "Unlock",
    "Renew",
    "Annotate",
    "Revoke",
    "GetLock",
    "ListLocks",
    "History",
    "Watch",
    "Session",
    "Batch",
];

/// The fields of a `BatchOperation`, in the order of their protobuf field numbers.
const OPERATIONS: [&[u8]; 3] = [b"lock", b"unlock", b"renew"];

/// How long a `Batch` may take to arrive before its lane is chosen from the part that is there.
const READ_AHEAD_LIMIT: Duration = Duration::from_secs(1);

/// Identifies requests of the same kind and similar cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PacerLane {
    method: Option<&'static str>,
    /// For a `Batch`: which of the [`OPERATIONS`] it contains.
    operations: [bool; 3],
    /// For a `Batch` or a session stream: the size of its messages, which quadruples from one lane
    /// to the next.
    size: u32,
    /// The session stream has sent only its first message, which is small even in a flood of
    /// large messages.
    is_new_stream: bool,
}

impl PacerLane {
    pub fn of_path(path: &str) -> PacerLane {
        let name = path.strip_prefix("/raftlock.v1.RaftLock/");
        PacerLane {
            method: METHODS.into_iter().find(|method| Some(*method) == name),
            ..PacerLane::default()
        }
    }

    pub fn is(self, method: &str) -> bool {
        self.method == Some(method)
    }

    pub fn with_size(self, bytes: usize) -> PacerLane {
        PacerLane { size: bytes.checked_ilog(4).unwrap_or(0), ..self }
    }

    pub fn with_new_stream(self, is_new_stream: bool) -> PacerLane {
        PacerLane { is_new_stream, ..self }
    }

    /// Reads the body of a `Batch` call, and returns its lane and the unchanged body.
    ///
    /// Reading all of the body also frees the connection's flow-control window. Otherwise a
    /// follower's waiting acquires would fill that window, and block its renewals.
    pub async fn of_batch(self, mut body: Body) -> (PacerLane, Body) {
        let mut bytes = BytesMut::new();
        let mut end = None;
        let read = async {
            while end.is_none() && bytes.len() <= SESSION_REQUEST_BYTES_MAX {
                match body.frame().await {
                    Some(Ok(frame)) if frame.is_data() => bytes.extend(frame.into_data()),
                    other => end = Some(other),
                }
            }
        };
        let _ = timeout(READ_AHEAD_LIMIT, read).await;

        let lane = PacerLane { operations: operations(&bytes), ..self.with_size(bytes.len()) };
        let unread = stream::iter(end.is_none().then(|| BodyStream::new(body))).flatten();
        let read = [Ok(Frame::<Bytes>::data(bytes.freeze()))].into_iter().chain(end.flatten());
        (lane, Body::new(StreamBody::new(stream::iter(read).chain(unread))))
    }
}

/// Returns which operations a `BatchRequest` contains. Finds none in a compressed request.
fn operations(body: &[u8]) -> [bool; 3] {
    let message = match body {
        // The header of a gRPC frame or a Connect envelope.
        [0, _, _, _, _, message @ ..] => message,
        _ => body,
    };

    let mut found = [false; 3];
    // In protobuf, each operation is field 1 of the request, and consists of one field. The Redis
    // gateway mixes methods.
    let mut rest = message;
    while let [0x0a, field @ ..] = rest {
        rest = field;
        let length = prost::decode_length_delimiter(&mut rest).unwrap_or(usize::MAX);
        let Some(([tag, ..], next)) = rest.split_at_checked(length) else { break };
        if let Some(is_found) = found.get_mut(usize::from(tag >> 3).wrapping_sub(1)) {
            *is_found = true;
        }
        rest = next;
    }

    if found == [false; 3] && message.trim_ascii_start().starts_with(b"{") {
        // Searching all of the JSON would be slow, so only the first operation counts:
        // `{"operations":[{"renew":`.
        let first = message.split(|byte| *byte == b'"').nth(3);
        found = OPERATIONS.map(|name| Some(name) == first);
    }
    found
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use raftlock_proto::v1::batch_operation::Operation;
    use raftlock_proto::v1::{BatchOperation, BatchRequest, LockRequest};
    use tonic::Status;

    use super::*;

    #[test]
    fn the_operations_of_a_batch_are_recognized_without_decoding_it() {
        let lock =
            Operation::Lock(LockRequest { resource_id: "k".repeat(200), ..Default::default() });
        let mixed = [lock, Operation::Renew(Default::default())]
            .map(|it| BatchOperation { operation: Some(it) });
        let mixed =
            [&[0; 5][..], &BatchRequest { operations: mixed.into() }.encode_to_vec()].concat();
        for (body, expected) in [
            (&mixed[..], [true, false, true]),
            (br#"{"operations":[{"renew":{"resourceId":"lock"}}]}"#, [false, false, true]),
            (b"\n{ \"operations\": [ { \"unlock\": {} } ] }", [false, true, false]),
            (b"\0\0\0\0\x1c{\"operations\":[{\"lock\":{}}]}", [true, false, false]),
            (b"\x01\0\0\0\x02\x1f\x8b", [false; 3]),
            (b"\x0a\x01\x00\x0a\xff", [false; 3]),
        ] {
            assert_eq!(operations(body), expected, "{}", body.escape_ascii());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_batch_is_passed_on_whole() {
        let parts = stream::iter([r#"{"operations":[{"renew""#, ":{}}]}"]).then(async |part| {
            tokio::time::sleep(READ_AHEAD_LIMIT * 2 / 3).await;
            Ok::<_, Status>(Frame::data(Bytes::from(part)))
        });
        let (lane, body) = PacerLane::default().of_batch(Body::new(StreamBody::new(parts))).await;
        assert_eq!(lane.operations, [false, false, true]);
        assert_eq!(
            body.collect().await.expect("no error").to_bytes(),
            r#"{"operations":[{"renew":{}}]}"#
        );
    }
}
