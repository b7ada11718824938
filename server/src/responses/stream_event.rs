//! An outgoing event of a session stream, whose lock metadata is copied only when the event
//! is sent.
//!
//! A holder can mark its lock as done, so that nobody repeats the work. Later acquires are
//! rejected, and each rejection includes the lock's metadata, which can have thousands of keys. One
//! log entry can reject thousands of acquires. Copying the metadata for each of them while the
//! entry is applied would stall the leader for seconds.

use std::collections::BTreeMap;

use lock_table::Metadata;
use prost::Message;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{SessionEvent, TicketOutcome};

#[derive(Debug)]
pub struct StreamEvent {
    event: SessionEvent,
    metadata: Metadata,
}

impl From<Event> for StreamEvent {
    fn from(event: Event) -> StreamEvent {
        StreamEvent::with_metadata(event, Metadata::default())
    }
}

impl StreamEvent {
    /// Wraps `event`. When it is sent, `metadata` is copied into its `Contention`, which describes
    /// what blocked the acquire.
    pub fn with_metadata(event: Event, metadata: Metadata) -> StreamEvent {
        StreamEvent { event: SessionEvent { event: Some(event) }, metadata }
    }

    /// An upper bound on the encoded length. Takes constant time.
    pub fn encoded_len_max(&self) -> usize {
        let entries = self.metadata.len();
        let bytes = self.metadata.byte_count() as usize;
        // Each protobuf map entry adds 6 bytes: three tags and three lengths. `bytes / 32` covers
        // lengths of 128 or more, which take a second byte. The last 8 bytes allow for longer
        // length prefixes in the enclosing messages.
        let metadata = if entries == 0 { 0 } else { bytes + 6 * entries + bytes / 32 + 8 };
        self.event.encoded_len() + metadata
    }

    pub fn into_wire(mut self) -> SessionEvent {
        if let Some(Event::Outcome(TicketOutcome { outcome, .. })) = &mut self.event.event
            && let Some(Outcome::Refused(contention) | Outcome::WaitEnded(contention)) = outcome
            && !self.metadata.is_empty()
        {
            contention.metadata = entries(&self.metadata);
        }
        self.event
    }
}

pub(super) fn entries(metadata: &Metadata) -> BTreeMap<String, String> {
    metadata.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::Contention;

    use super::*;

    #[test]
    fn the_metadata_is_sent_and_its_length_is_not_underestimated() {
        for (entries, key_len, value_len) in
            [(1, 1, 1), (1, 200, 3_800), (16, 128, 128), (32, 2, 123), (2_048, 4, 0)]
        {
            let entry = |at| (format!("{at:0key_len$}"), "v".repeat(value_len));
            let metadata = Metadata::new((0..entries).map(entry).collect());
            let rejection = |metadata| {
                let outcome = Some(Outcome::Refused(Contention { metadata, ..Default::default() }));
                Event::Outcome(TicketOutcome { session: 1, ticket: 1, outcome })
            };
            let event = StreamEvent::with_metadata(rejection(Default::default()), metadata.clone());
            let (len_max, sent) = (event.encoded_len_max(), event.into_wire());
            assert!(sent.encoded_len() <= len_max, "{entries} entries");
            assert_eq!(sent.event, Some(rejection(super::entries(&metadata))));
        }
    }
}
