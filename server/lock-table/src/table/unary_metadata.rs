//! Replaces the metadata of a unary lock.
//!
//! Unary calls can be delayed and reordered, so the holder numbers its updates, and the table
//! ignores any that is not the newest.

use super::LockTable;
use super::unary::UnaryKey;
use crate::outcome::Outcome;
use crate::session::SessionKind;
use crate::types::{Metadata, Rejection, SessionId, Token};

impl LockTable {
    pub(crate) fn unary_annotate(
        &mut self,
        key: &UnaryKey,
        token: Token,
        metadata: Metadata,
        number: u64,
    ) -> Result<Outcome, Rejection> {
        if !self.has_unary_annotations() {
            let problem = "updates require state machine version 3 (`rules` in `raftlock status`)";
            return Err(Rejection::invalid("metadata", problem));
        }
        let Some(session) = self.unary_holder(key, token) else {
            return Ok(Outcome::UnaryNotHolder { holder: None });
        };

        if number > self.annotation(session) {
            let (sequence, _) = self.unary_request(session);
            self.try_set_metadata(sequence, metadata)?;
            if let SessionKind::Unary { annotation, .. } = &mut self.session_mut(session).kind {
                *annotation = number;
            }
        }
        Ok(Outcome::Annotated { token })
    }

    /// The sequence number of the session's last metadata update, or 0 if there was none.
    pub(super) fn annotation(&self, session: SessionId) -> u64 {
        match self.session(session).kind {
            SessionKind::Unary { annotation, .. } => annotation,
            SessionKind::Stream(_) | SessionKind::Done => 0,
        }
    }
}
