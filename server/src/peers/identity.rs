//! This server's identity in the cluster, and the checks of other servers' identities.
//!
//! Every peer message has an envelope that names the cluster, the sender, the target, and the
//! sender's [`Boot`] (a restart counter and a random nonce). [`PeerGuard`] rejects messages meant
//! for other servers, and messages from a server whose disk was rolled back or cloned. A rejected
//! message never counts as a vote or an acknowledgement. Neither addresses nor the membership are
//! checked, because a lagging server does not know the newest members.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftlock_proto::peer::{Envelope, StaleStorage};
use tokio::sync::watch;

use crate::store::{Store, StoreError};
use crate::system::advice::{self, CHECK_QUORUM_FIRST};
use crate::system::mutex::lock;

/// The random id of a cluster, generated once by the server that bootstraps it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// The store key of the cluster that a server belongs to.
    pub const KEY: &str = "cluster_id";

    /// The cluster that the store's server belongs to.
    pub fn stored(store: &Store) -> Option<ClusterId> {
        store.value(Self::KEY).and_then(|bytes| ClusterId::from_slice(&bytes))
    }

    pub fn from_slice(bytes: &[u8]) -> Option<ClusterId> {
        bytes.try_into().ok().map(ClusterId)
    }

    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies one start of a server from its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot {
    /// The number of starts from this directory, including this one. Stored on disk before the
    /// first message is sent.
    pub count: u64,
    /// A random number, generated at each start. Two clones of one disk have the same count, but
    /// different nonces.
    pub nonce: u64,
}

/// This server's identity, as sent in its peer messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    /// The storage id of the data directory, which is also the server's Raft ID.
    pub me: u64,
    pub boot: Boot,
}

impl Identity {
    /// The envelope of a message from this server to `target`.
    pub fn envelope(&self, target: u64) -> Option<Envelope> {
        Some(Envelope {
            cluster_id: self.cluster.to_bytes(),
            sender: self.me,
            sender_boot: self.boot.count,
            sender_nonce: self.boot.nonce,
            target,
        })
    }
}

/// Why a peer's message was rejected.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerRejection {
    /// No envelope, or one that cannot be read.
    #[error(
        "this is the peer port; connect to the client port instead (--listen, 50051 by default)"
    )]
    NoEnvelope,
    #[error(
        "cluster ID mismatch: the message is from cluster {theirs}, but this server belongs to cluster {ours}"
    )]
    WrongCluster { theirs: String, ours: ClusterId },
    /// The message is for a server that previously had this address. The sender does not know its
    /// new address yet.
    #[error(
        "the message is for server {meant}, which previously had this address, but this is server {me}"
    )]
    WrongNode { meant: u64, me: u64 },
    #[error("expected a response from server {asked}, got one from server {responder}")]
    WrongSender { asked: u64, responder: u64 },
    /// The sender's disk is older than one that we have seen: it was restored from a copy.
    #[error(
        "server {sender} reports boot count {}, but {} was already seen: its data directory was rolled \
         back, so it can rejoin only with an empty one. {CHECK_QUORUM_FIRST}",
        shown.count,
        seen.count
    )]
    RolledBack { sender: u64, shown: Boot, seen: Boot },
    /// Two servers run on copies of one disk.
    #[error(
        "server {sender} reports boot count {}, which another server also reported: one of them is \
         running on a copy of the other's data directory. Stop the copy. {CHECK_QUORUM_FIRST}",
        shown.count
    )]
    Cloned { sender: u64, shown: Boot, seen: Boot },
    /// A boot counter that no data directory can have reached.
    #[error("server {sender} reports an implausible boot count of {count}")]
    AbsurdBoot { sender: u64, count: u64 },
    /// The sender's boot could not be stored.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Messages with a higher boot counter are rejected. If such a bogus counter were stored, every
/// genuine boot of that server would look like a rollback. At one start per second, a server would
/// reach this bound in 136 years.
const BOOT_COUNT_MAX: u64 = 1 << 32;

/// The maximum number of senders whose boots are remembered. A cluster that replaces a server every
/// day reaches it in three years. The senders with the smallest IDs are then evicted. IDs are
/// random, so this is a random choice.
const SENDERS_MAX: usize = 1_024;

/// The maximum number of senders whose rejection is logged: as many as the largest cluster
/// has members.
const LOGGED_MAX: usize = 64;

/// The store key for the latest boot of each peer.
const PEER_BOOTS: &str = "peer_boots";

/// The latest boot seen from each sender.
type Boots = BTreeMap<u64, Boot>;

/// Checks envelopes, and remembers the latest boot of each sender's data directory.
///
/// - A message is accepted only after its boot is stored on this server's disk, so that a stale
///   copy is recognized even after this server restarts. That costs one write per peer restart, and
///   none per message.
/// - Of two clones, the one seen first is accepted.
#[derive(Debug)]
pub struct PeerGuard {
    pub identity: Identity,
    store: Store,
    boots: Arc<Mutex<Boots>>,
    /// Held while a boot is stored.
    writing: Arc<tokio::sync::Mutex<()>>,
    logged: Mutex<BTreeSet<u64>>,
    stale: watch::Sender<Option<String>>,
}

impl PeerGuard {
    /// Creates the guard, and loads the known boots from `store`.
    pub fn open(identity: Identity, store: Store) -> Self {
        let boots =
            store.value(PEER_BOOTS).map(|bytes| boots_from_bytes(&bytes)).unwrap_or_default();
        PeerGuard {
            identity,
            store,
            boots: Arc::new(Mutex::new(boots)),
            writing: Arc::default(),
            logged: Mutex::default(),
            stale: watch::Sender::default(),
        }
    }

    /// Checks a request. Cancel safe.
    pub async fn check_request(&self, envelope: Option<&Envelope>) -> Result<(), PeerRejection> {
        let checked = async {
            let envelope = self.check_cluster_and_target(envelope)?;
            self.check_boot(envelope).await
        };
        checked.await.inspect_err(|rejection| self.log_once(envelope, rejection))
    }

    /// Checks a client's call that another server has forwarded. It is neither a vote nor an
    /// acknowledgement, so the sender's boot need not be on disk first.
    pub fn check_forwarded(&self, envelope: Option<&Envelope>) -> Result<(), PeerRejection> {
        let checked = self
            .check_cluster_and_target(envelope)
            .and_then(|envelope| self.is_newer(envelope.sender, boot_of(envelope)).map(drop));
        checked.inspect_err(|rejection| self.log_once(envelope, rejection))
    }

    /// Checks the reply to a request that was sent to the server `asked`. Cancel safe.
    pub async fn check_reply(
        &self,
        asked: u64,
        envelope: Option<&Envelope>,
    ) -> Result<(), PeerRejection> {
        let checked = async {
            let envelope = self.check_cluster_and_target(envelope)?;
            if envelope.sender != asked {
                return Err(PeerRejection::WrongSender { asked, responder: envelope.sender });
            }
            self.check_boot(envelope).await
        };
        checked.await.inspect_err(|rejection| self.log_once(envelope, rejection))
    }

    fn check_cluster_and_target<'a>(
        &self,
        envelope: Option<&'a Envelope>,
    ) -> Result<&'a Envelope, PeerRejection> {
        let envelope = envelope.ok_or(PeerRejection::NoEnvelope)?;
        if envelope.cluster_id != self.identity.cluster.0[..] {
            let theirs = ClusterId::from_slice(&envelope.cluster_id)
                .map_or("none".into(), |id| id.to_string());
            return Err(PeerRejection::WrongCluster { theirs, ours: self.identity.cluster });
        }
        if envelope.target != self.identity.me {
            return Err(PeerRejection::WrongNode { meant: envelope.target, me: self.identity.me });
        }
        Ok(envelope)
    }

    async fn check_boot(&self, envelope: &Envelope) -> Result<(), PeerRejection> {
        let sender = envelope.sender;
        let shown = boot_of(envelope);
        if !self.is_newer(sender, shown)? {
            return Ok(());
        }

        let one_at_a_time = self.writing.clone().lock_owned().await;
        // Check again, because the boot of a clone may have been stored in the meantime.
        if !self.is_newer(sender, shown)? {
            return Ok(());
        }

        let mut next = lock(&self.boots).clone();
        next.insert(sender, shown);
        while next.len() > SENDERS_MAX {
            let other = next.keys().copied().find(|id| *id != sender).expect("more than one");
            next.remove(&other);
        }

        // Finish even if the request times out. On a slow disk, each retry would otherwise start
        // over, and time out too.
        let store = self.store.clone();
        let boots = self.boots.clone();
        let write = tokio::spawn(async move {
            let _one_at_a_time = one_at_a_time;
            store.put_value(PEER_BOOTS, boots_to_bytes(&next)).await.map(|()| *lock(&boots) = next)
        });
        Ok(write.await.unwrap_or(Err(StoreError::Closed))?)
    }

    /// Rejects all further messages from the sender's current boot, as if it were the second of two
    /// clones. Call this when its disk lacks entries that it had acknowledged.
    pub async fn reject_boot(&self, envelope: &Envelope, why: &str) {
        let _one_at_a_time = self.writing.lock().await;
        let sender = envelope.sender;
        let shown = boot_of(envelope);
        tracing::error!(sender, "a member's data directory was restored from a copy: {why}");
        lock(&self.logged).insert(sender);

        let mut next = lock(&self.boots).clone();
        next.insert(sender, Boot { nonce: !shown.nonce, ..shown });
        if let Err(error) = self.store.put_value(PEER_BOOTS, boots_to_bytes(&next)).await {
            tracing::error!(
                sender,
                %error,
                "failed to record that a member's data directory was restored from a copy"
            );
        }
        *lock(&self.boots) = next;
    }

    /// Whether `shown` is newer than the sender's latest known boot. Fails if it comes from a
    /// rolled-back or cloned disk.
    fn is_newer(&self, sender: u64, shown: Boot) -> Result<bool, PeerRejection> {
        if shown.count > BOOT_COUNT_MAX {
            return Err(PeerRejection::AbsurdBoot { sender, count: shown.count });
        }
        match lock(&self.boots).get(&sender).copied() {
            Some(seen) if shown.count < seen.count => {
                Err(PeerRejection::RolledBack { sender, shown, seen })
            }
            Some(seen) if shown.count == seen.count && shown.nonce != seen.nonce => {
                Err(PeerRejection::Cloned { sender, shown, seen })
            }
            Some(seen) => Ok(shown.count > seen.count),
            None => Ok(true),
        }
    }

    /// Logs the first rejection of each sender.
    fn log_once(&self, envelope: Option<&Envelope>, rejection: &PeerRejection) {
        if matches!(rejection, PeerRejection::WrongNode { .. }) {
            return; // Not a fault: the sender has not learned the target's new address yet.
        }

        let sender = envelope.map_or(0, |envelope| envelope.sender);
        let mut logged = lock(&self.logged);
        if logged.len() < LOGGED_MAX && logged.insert(sender) {
            tracing::error!(sender, "rejected a message from a peer: {rejection}");
        }
    }

    /// Builds the proof that tells a rejected sender that its data directory is stale.
    pub fn stale_proof(&self, rejection: &PeerRejection) -> Option<StaleStorage> {
        let (PeerRejection::RolledBack { sender, seen, .. }
        | PeerRejection::Cloned { sender, seen, .. }) = rejection
        else {
            return None;
        };
        Some(StaleStorage {
            envelope: self.identity.envelope(*sender),
            boot_seen: seen.count,
            nonce_seen: seen.nonce,
        })
    }

    /// Handles a claim by the server `asked` that this server's data directory is stale. If it is
    /// true, this server stops permanently.
    ///
    /// One member's claim is enough, because only that member may have seen the newer boot. If this
    /// server kept running, the others would count its votes and acknowledgements, and a committed
    /// entry could be lost.
    ///
    /// To keep a faulty member from stopping a healthy server, the claim must pass two checks:
    /// - Its envelope is valid, like that of any reply.
    /// - It names a boot that this directory has never had: a higher count, or the current count
    ///   with another nonce. The member can have learned of such a boot only from another copy of
    ///   the directory.
    ///
    /// A malicious member could forge a claim, but could control the cluster anyway.
    pub async fn stop_if_storage_is_stale(&self, asked: u64, claim: &StaleStorage) {
        if self.check_reply(asked, claim.envelope.as_ref()).await.is_err() {
            return;
        }

        let ours = self.identity.boot;
        let seen = Boot { count: claim.boot_seen, nonce: claim.nonce_seen };
        let later = seen.count > ours.count && seen.count <= BOOT_COUNT_MAX;
        let other = seen.count == ours.count && seen.nonce != ours.nonce;
        if !later && !other {
            tracing::warn!(
                asked,
                boot = seen.count,
                "ignoring a member's unfounded claim that this server's data directory is stale"
            );
            return;
        }

        let which = if later { "a later" } else { "another" };
        let cause = format!(
            "the data directory was restored from a copy, or the original is in use elsewhere: this is \
             boot {}, but server {asked} has seen {which} boot {}",
            ours.count, seen.count
        );
        self.stale.send_replace(Some(advice::for_stale_storage(&cause)));
    }

    /// Watches for the reason why this server must stop permanently, set once a member has proved
    /// that its data directory is stale.
    pub fn stale(&self) -> watch::Receiver<Option<String>> {
        self.stale.subscribe()
    }
}

fn boot_of(envelope: &Envelope) -> Boot {
    Boot { count: envelope.sender_boot, nonce: envelope.sender_nonce }
}

fn boots_from_bytes(bytes: &[u8]) -> Boots {
    let (numbers, _) = bytes.as_chunks();
    let (rows, _) = numbers.as_chunks();
    rows.iter()
        .map(|row| row.map(u64::from_be_bytes))
        .map(|[sender, count, nonce]| (sender, Boot { count, nonce }))
        .collect()
}

fn boots_to_bytes(boots: &Boots) -> Bytes {
    let rows = boots.iter().map(|(sender, boot)| [*sender, boot.count, boot.nonce]);
    rows.flatten().flat_map(u64::to_be_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{StoreOptions, Valve, WriterMode};

    const US: Identity =
        Identity { cluster: ClusterId([7; 16]), me: 1, boot: Boot { count: 4, nonce: 40 } };

    fn from(sender: u64, count: u64, nonce: u64, target: u64) -> Option<Envelope> {
        Identity { me: sender, boot: Boot { count, nonce }, ..US }.envelope(target)
    }

    fn guard(dir: &tempfile::TempDir) -> PeerGuard {
        PeerGuard::open(US, crate::store::test_store(dir))
    }

    fn temp_dir() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary directory")
    }

    #[tokio::test]
    async fn a_message_from_another_cluster_or_for_another_server_is_rejected() {
        let dir = temp_dir();
        let guard = guard(&dir);
        let foreign = Identity { cluster: ClusterId([8; 16]), me: 2, ..US }.envelope(1);
        assert!(matches!(
            guard.check_request(foreign.as_ref()).await,
            Err(PeerRejection::WrongCluster { .. })
        ));
        let misled = guard.check_request(from(2, 1, 0, 9).as_ref()).await;
        assert!(matches!(misled, Err(PeerRejection::WrongNode { meant: 9, me: 1 })));
        assert!(matches!(guard.check_request(None).await, Err(PeerRejection::NoEnvelope)));
        let absurd = guard.check_request(from(2, u64::MAX, 0, 1).as_ref()).await;
        assert!(matches!(absurd, Err(PeerRejection::AbsurdBoot { sender: 2, .. })));
        guard
            .check_request(from(2, 1, 0, 1).as_ref())
            .await
            .expect("the absurd boot was not stored");
    }

    #[tokio::test]
    async fn requests_and_replies_from_a_rolled_back_disk_are_rejected() {
        let dir = temp_dir();
        let guard = guard(&dir);
        guard.check_request(from(2, 5, 50, 1).as_ref()).await.expect("the first start seen");
        guard.check_request(from(2, 5, 50, 1).as_ref()).await.expect("the same");
        guard.check_request(from(2, 6, 60, 1).as_ref()).await.expect("a later one");
        let stale = from(2, 5, 50, 1);
        assert!(matches!(
            guard.check_request(stale.as_ref()).await,
            Err(PeerRejection::RolledBack { .. })
        ));
        assert!(matches!(
            guard.check_reply(2, stale.as_ref()).await,
            Err(PeerRejection::RolledBack { .. })
        ));
    }

    #[tokio::test]
    async fn the_second_of_two_clones_is_rejected_and_told_what_to_do() {
        let dir = temp_dir();
        let guard = guard(&dir);
        guard.check_request(from(2, 5, 50, 1).as_ref()).await.expect("the first");
        let rejected = guard.check_request(from(2, 5, 51, 1).as_ref()).await.expect_err("the copy");
        assert!(matches!(rejected, PeerRejection::Cloned { sender: 2, .. }), "{rejected}");
        assert!(rejected.to_string().contains(CHECK_QUORUM_FIRST), "{rejected}");
        guard.check_request(from(2, 5, 50, 1).as_ref()).await.expect("the first is still accepted");
    }

    #[tokio::test(start_paused = true)]
    async fn a_boot_is_remembered_although_its_request_timed_out() {
        let (dir, fsync) = (temp_dir(), std::time::Duration::from_secs(3));
        let valve = Valve::with_fsync_time(fsync);
        let writer = WriterMode::Behind(valve.clone());
        let options = StoreOptions {
            writer,
            allow_volatile: true,
            ballast_bytes: 0,
            ..StoreOptions::new(dir.path())
        };
        let guard = PeerGuard::open(US, Store::open(options).expect("a fresh store opens"));
        tokio::spawn(async move { valve.tend().await });
        let envelope = from(2, 5, 50, 1);
        let attempt =
            || tokio::time::timeout(fsync * 2 / 3, guard.check_request(envelope.as_ref()));
        attempt().await.expect_err("the boot is not on disk yet");
        attempt().await.expect("the retry needs no second write").expect("accepted");
    }

    #[tokio::test]
    async fn boots_seen_in_replies_are_remembered_after_a_restart() {
        let dir = temp_dir();
        let first = guard(&dir);
        first.check_reply(2, from(2, 5, 50, 1).as_ref()).await.expect("a reply");
        // Simulate a crash, so that nothing more is written.
        first.store.abandon();
        drop(first);
        let again = guard(&dir);
        let clone = again.check_request(from(2, 5, 51, 1).as_ref()).await;
        assert!(matches!(clone, Err(PeerRejection::Cloned { .. })), "{clone:?}");
        let old = again.check_request(from(2, 4, 0, 1).as_ref()).await;
        assert!(matches!(old, Err(PeerRejection::RolledBack { .. })), "{old:?}");
    }

    #[tokio::test]
    async fn a_reply_causes_a_disk_write_only_if_the_peer_has_restarted() {
        let dir = temp_dir();
        let guard = guard(&dir);
        guard.check_reply(2, from(2, 5, 50, 1).as_ref()).await.expect("a reply");
        let commits = guard.store.stats().log.commits;
        for _ in 0..100 {
            guard.check_reply(2, from(2, 5, 50, 1).as_ref()).await.expect("a reply");
        }
        assert_eq!(guard.store.stats().log.commits, commits);
        guard.check_reply(2, from(2, 6, 60, 1).as_ref()).await.expect("a reply");
        assert_eq!(guard.store.stats().log.commits, commits + 1);
    }

    #[tokio::test]
    async fn a_reply_from_an_unexpected_server_is_rejected() {
        let dir = temp_dir();
        let guard = guard(&dir);
        guard.check_reply(2, from(2, 1, 0, 1).as_ref()).await.expect("server 2 was asked");
        let swapped = guard.check_reply(2, from(3, 1, 0, 1).as_ref()).await;
        assert!(matches!(swapped, Err(PeerRejection::WrongSender { asked: 2, responder: 3 })));
    }

    #[tokio::test]
    async fn a_server_considers_its_data_stale_only_after_a_valid_proof() {
        let dir = temp_dir();
        let guard = guard(&dir);
        let claim = |envelope: Option<Envelope>, boot_seen, nonce_seen| StaleStorage {
            envelope,
            boot_seen,
            nonce_seen,
        };
        let good = from(2, 3, 30, 1);
        // Invalid claims: the wrong cluster, target or sender, and then an earlier, the current and
        // an implausible boot.
        let foreign = Identity { cluster: ClusterId([8; 16]), me: 2, ..US }.envelope(1);
        guard.stop_if_storage_is_stale(2, &claim(foreign, 9, 0)).await;
        guard.stop_if_storage_is_stale(2, &claim(from(2, 3, 30, 7), 9, 0)).await;
        guard.stop_if_storage_is_stale(2, &claim(from(3, 3, 30, 1), 9, 0)).await;
        guard.stop_if_storage_is_stale(2, &claim(good.clone(), 3, 0)).await;
        guard.stop_if_storage_is_stale(2, &claim(good.clone(), US.boot.count, US.boot.nonce)).await;
        guard.stop_if_storage_is_stale(2, &claim(good.clone(), u64::MAX, 0)).await;
        // The sender of this claim is stale itself.
        guard.stop_if_storage_is_stale(2, &claim(from(2, 2, 20, 1), 9, 0)).await;
        assert_eq!(*guard.stale().borrow(), None);
        guard.stop_if_storage_is_stale(2, &claim(good, US.boot.count, US.boot.nonce + 1)).await;
        let why =
            guard.stale().borrow().clone().expect("the same start with another nonce is a clone");
        assert!(why.contains(CHECK_QUORUM_FIRST), "{why}");
    }
}
