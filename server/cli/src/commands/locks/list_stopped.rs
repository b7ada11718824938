//! `raftlock list --stopped DIR`: reads a stopped server's locks, for disaster recovery after
//! quorum loss.

use std::path::Path;
use std::time::{Duration, SystemTime};

use raftlock_proto::v1::{ListLocksRequest, ListLocksResponse};
use raftlock_server::LastState;

use super::restore_script;
use crate::os::scratch::ScratchDir;
use crate::output::durations::{brief, brief_word};
use crate::output::failure::Failure;
use crate::output::print;

/// The safety margin for the suggested `--token-floor`. The other servers may have issued more
/// fencing tokens after this one lost contact with them, and the new cluster must start above
/// those too.
pub const TOKENS_LATER: u64 = 1 << 32;

/// The lock table of a stopped server, as read from its data directory.
pub struct StoppedServer(pub LastState);

impl StoppedServer {
    /// Reads a temporary copy of a stopped server's data directory.
    pub async fn read(dir: &Path) -> Result<StoppedServer, Failure> {
        let copy = ScratchDir::within(&std::env::temp_dir(), "list")?;
        let read = LastState::read(dir, copy.path()).await;
        let state = read.map_err(|error| {
            Failure::Other(format!("cannot read data directory {}: {error}", dir.display()))
        })?;

        if let Some(corruption) = &state.corruption {
            print::aside(format_args!("warning: recent changes may be missing: {corruption}"));
        }

        // A rebuilt server has no state yet. An empty list would suggest that no lock was held.
        if state.voters().is_none() {
            return Err(Failure::Other(format!(
                "{} contains no cluster data; use another server's directory",
                dir.display()
            )));
        }
        Ok(StoppedServer(state))
    }

    /// Returns the response that a running server would give to `request`.
    pub fn page(&self, request: &ListLocksRequest) -> ListLocksResponse {
        let after = Some(request.page_token.as_str()).filter(|after| !after.is_empty());
        let size = request.page_size as usize;
        let locks = self.0.locks(&request.prefix, after, size);

        let last = locks.get(size - 1).map(|last| last.resource_id.clone());
        ListLocksResponse { locks, next_page_token: last.unwrap_or_default() }
    }

    /// Prints how old this state is, and how to start a new cluster.
    pub fn explain(&self) {
        #[allow(clippy::disallowed_methods, reason = "for people")]
        let age = SystemTime::now().duration_since(self.0.written).unwrap_or_default();
        let (delay, basis) = match self.0.longest_ttl() {
            Duration::ZERO => (
                self.0.ttl_max(),
                "This server knew of no leases, so --grant-after below covers the longest possible one. You can lower it to",
            ),
            ttl => (
                ttl,
                "--grant-after below covers only the leases that this server knew of. If necessary, raise it to",
            ),
        };

        print::aside(format_args!(
            "This server stopped {} ago. The list shows the locks as of its last contact with the cluster.\n\
             {basis} the longest TTL plus lock delay that your clients use.\n\
             If the cluster is permanently lost, start every server of the new cluster with: --grant-after {} --token-floor {}",
            brief(age),
            brief_word(delay),
            self.0.last_token() + TOKENS_LATER
        ));
    }

    /// Prints a shell script that restores the cluster's limits and its done marks, which keep
    /// completed jobs from running again.
    pub fn print_commands(&self, prefix: &str) -> Result<(), Failure> {
        // The script must fail if the new cluster is not ready yet, or rejects a command.
        print::line("set -e")?;
        restore_script::commands(&self.0, prefix)
            .try_for_each(|command| print::lines(command).map(drop))
    }

    /// Prints the commands of the restore script as a JSON array.
    pub fn print_commands_as_json(&self, prefix: &str) -> Result<(), Failure> {
        let mut array = print::JsonArray::default();
        array.print(restore_script::commands(&self.0, prefix).map(Into::into))?;
        array.end()
    }
}
