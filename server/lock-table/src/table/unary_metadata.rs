//! Replaces the metadata of a unary lock.
//!
//! Unary calls can be delayed and reordered, so the holder numbers its updates, and the table
//! ignores any that is not the newest.

use super::LockTable;
use super::unary::UnaryKey;
use crate::command::RULES_OF_UNARY_ANNOTATIONS;
use crate::outcome::Outcome;
use crate::session::SessionKind;
use crate::types::{Metadata, Rejection, SessionId, Token};

impl LockTable {
    /// Fails if the cluster's state machine version does not have
    /// [`Command::UnaryAnnotate`](crate::Command::UnaryAnnotate).
    fn check_unary_annotations(&self) -> Result<(), Rejection> {
        if self.rules() >= RULES_OF_UNARY_ANNOTATIONS {
            return Ok(());
        }
        let problem = format!(
            "updates require state machine version {RULES_OF_UNARY_ANNOTATIONS} (`rules` in `raftlock status`)"
        );
        Err(Rejection::invalid("metadata", problem))
    }

    pub(crate) fn unary_annotate(
        &mut self,
        key: &UnaryKey,
        token: Token,
        metadata: Metadata,
        number: u64,
    ) -> Result<Outcome, Rejection> {
        self.check_unary_annotations()?;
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
