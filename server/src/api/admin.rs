//! The `Admin` service, for operators. Each server reports its own status, which needs no quorum
//! and therefore works during an outage. Any server accepts membership changes, and the leader
//! executes them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lock_table::MidBatchView;
use raftlock_proto::limits::NAME_BYTES_MAX;
use raftlock_proto::peer::DiskState;
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::admin_server::Admin;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{
    ChangeMembersRequest, ChangeMembersResponse, MemberStatus, NodeStatus, ReloadFailure,
    SetLogLevelRequest, SetLogLevelResponse, StatusRequest, StatusResponse, TeamsRequest,
    TeamsResponse,
};
use tonic::{Code, Request, Response, Status};

use crate::api::edge::{Edge, NoRouteReason};
use crate::api::lock::{LockService, execute, requester};
use crate::api::log_level::LogLevel;
use crate::api::principals;
use crate::api::relay::CallKind;
use crate::auth::Acl;
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::clock_drift::PaceReport;
use crate::cluster::members::Liveness;
use crate::cluster::members::roster::Roster;
use crate::cluster::members::version_upgrade::UpgradeCountdown;
use crate::cluster::timing::TimingReport;
use crate::leader::LocalLeader;
use crate::leader::status;
use crate::net::tls::NodeTls;
use crate::proposer::Proposer;
use crate::raft::RaftHandle;
use crate::raft::leadership::rank::Ranks;
use crate::system::reloader::{FileState, Reloader};

/// The `Admin` service. It holds every component of the server whose state `raftlock status` shows.
#[derive(Clone)]
pub struct AdminService {
    pub bootstrap: Arc<Bootstrap>,
    pub edge: Arc<Edge>,
    pub proposer: Proposer,
    pub roster: Roster,
    pub ranks: Arc<Ranks>,
    pub pace: Arc<PaceReport>,
    pub timing: Arc<TimingReport>,
    pub rules: Arc<UpgradeCountdown>,
    /// Set once this server is a member of a cluster.
    pub raft: Arc<OnceLock<RaftHandle>>,
    /// `None` if authorization is disabled.
    pub acl: Option<Arc<Acl>>,
    pub tls: Option<Arc<NodeTls>>,
    pub log_level: Arc<LogLevel>,
    pub election_max: Duration,
}

impl AdminService {
    /// Returns this server's `RaftLock` service.
    pub fn lock_service(&self) -> LockService {
        LockService { edge: self.edge.clone(), raft: self.raft.clone(), batch_room: Arc::default() }
    }

    /// Every file that this server reloads.
    pub fn reloaders(&self) -> impl Iterator<Item = &Arc<Reloader>> {
        let acl_files = self.acl.iter().flat_map(|acl| acl.reloaders());
        acl_files.chain(self.tls.iter().map(|tls| &tls.reloader))
    }

    /// Returns the cluster status as this server sees it.
    pub fn status_now(&self) -> StatusResponse {
        let (id, member) = self.bootstrap.me();
        let disk = self.ranks.disk().clone();
        let mut status = StatusResponse {
            cluster_name: self.bootstrap.cluster_name.clone(),
            cluster_id: self.bootstrap.cluster().map(|id| id.to_string()).unwrap_or_default(),
            node: Some(NodeStatus {
                name: member.name.clone(),
                id: *id,
                role: "starting".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                address: member.client_address.clone(),
                peer_address: member.peer_address.clone(),
            }),
            tick_stalls: self.proposer.stalls(),
            cpu_starved: self.ranks.is_starved(),
            disk_low: self.ranks.disk_is_low(),
            disk_free_bytes: self.ranks.free_bytes(),
            corruption: disk.corruption.clone().unwrap_or_default(),
            deleted_file: disk.deleted_file.clone().unwrap_or_default(),
            disk_wait_ms: disk.probe_began.map_or(0, |began| began.elapsed().as_millis() as u64),
            last_resort_leader: self.ranks.is_last_resort(),
            cluster_clock: self.pace.as_str().to_owned(),
            timing_warning: self.timing.warning().unwrap_or_default(),
            election_max_ms: self.election_max.as_millis().try_into().unwrap_or(u64::MAX),
            reload_failures: self.reloaders().filter_map(|file| reload_failure(file)).collect(),
            other_cluster: self.bootstrap.other_cluster().unwrap_or_default(),
            ..Default::default()
        };

        let counters = status.counters.insert(self.proposer.counters());
        status.no_new_locks = self.bootstrap.why_no_cluster();

        let Some(raft) = self.raft.get() else { return status };
        raft.machine().count(counters);

        let leadership = raft.leadership().borrow().clone();
        let positions = raft.positions();
        // Right after startup, Raft reports the state of a new learner instead of the stored one.
        if positions.members.is_empty() && self.bootstrap.started_with_log() {
            return status;
        }

        let leader_id = leadership.leader.as_ref().map_or(0, |(id, _)| *id);
        if let Some(node) = &mut status.node {
            node.role = leadership.role.to_owned();
        }
        if let Some((id, leader)) = leadership.leader {
            status.leader_id = id;
            status.leader_name = leader.name;
            status.leader_address = leader.client_address;
        }

        status.term = leadership.term;
        status.last_log_index = positions.last_log;
        status.commit_index = positions.committed;
        // A client can receive its response before openraft counts the entry as applied.
        status.applied_index = raft.machine().applied().borrow().map_or(0, |id| id.index);
        status.snapshot_index = positions.snapshot;
        status.purged_index = positions.purged;

        let leads = leadership.role == "leader";
        raft.machine().read_unsynchronized(|table| {
            let counts = table.counts();
            status.locks = counts.locks;
            status.sessions = counts.sessions;
            status.waiters = counts.waiters;
            status.done_marks = counts.done;
            status.done_marks_percent = table.done_marks_percent().try_into().unwrap_or(u32::MAX);
            status.cluster_time_ms = table.now().get();
            status.last_token = table.last_token().get();
            status.table_bytes = table.memory_bytes();
            status.rules = table.rules();
            status.no_new_locks = Some(no_new_locks(table, status.disk_low && leads));
            if let Some(settings) = table.settings() {
                let mut limits = settings.limits.clone();
                status.limits = limits
                    .by_name()
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), *value))
                    .collect();
            }
        });

        // In 0.3.0, `raftlock health` matches this text.
        let deleted = disk.deleted_file.as_ref().map(|file| format!("{file} was deleted"));
        status.no_new_locks =
            self.bootstrap.pending_takeover().or(deleted).or(status.no_new_locks.take());

        let membership = raft.membership();
        if let Some(next) = membership.rules().filter(|next| *next > status.rules) {
            status.rules_next = next;
            status.rules_next_in_ms = self.rules.left(&membership).as_millis() as u64;
        }

        let views = self.roster.views();
        let views = views.borrow();
        let members = positions.members.into_iter().map(|at| {
            // A member that joined since the last round of pings has no entry in `views` yet.
            let view = views.iter().find(|view| view.id == at.id);
            let contact = self.roster.contact(at.id);
            let round_trip = contact.and_then(|contact| contact.round_trip);
            let disk = contact.map_or_else(
                || if at.id == *id { disk.state() } else { DiskState::Ok },
                |contact| contact.disk,
            );
            MemberStatus {
                name: at.node.name,
                id: at.id,
                role: if at.voter { "voter" } else { "learner" }.to_owned(),
                address: at.node.client_address,
                peer_address: at.node.peer_address,
                leader: at.id == leader_id,
                matched_index: at.matched,
                state: view.map_or(Liveness::Alive, |view| view.liveness).as_str().to_owned(),
                last_contact_ms: view
                    .and_then(|view| view.last_contact)
                    .map(|ago| ago.as_millis() as u64),
                lag: view.and_then(|view| view.lag),
                rules: at.node.rules,
                disk_problem: match disk {
                    DiskState::Ok => "",
                    DiskState::Slow => "slow",
                    DiskState::Deleted => "deleted",
                    DiskState::Corrupt => "corrupt",
                    DiskState::Stalled => "stalled",
                }
                .to_owned(),
                round_trip_us: round_trip.map(|time| time.as_micros() as u64),
                address_taken: contact.is_some_and(|contact| contact.is_address_taken),
            }
        });
        status.members = members.collect();

        status.ready = self.is_ready();
        status
    }

    /// Whether this server can execute calls: a leader is known and reachable and, if this server
    /// is the leader, commits succeed.
    pub fn is_ready(&self) -> bool {
        self.edge.is_ready() && !*self.proposer.stuck().borrow()
    }
}

/// Describes a file that needs attention. Only the server's log has the cause, because an error may
/// quote a file that the caller of `Status` is not allowed to read.
fn reload_failure(file: &Reloader) -> Option<ReloadFailure> {
    let prevents_start = match file.state() {
        FileState::Valid | FileState::Changing => return None,
        FileState::Expired => true,
        FileState::Invalid { prevents_start } => prevents_start,
    };
    let path = file.path.display().to_string();
    Some(ReloadFailure { flag: file.flag.to_owned(), path, prevents_start })
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let admitted = requester(&request)?.admit(&mut request.into_inner());
        admitted.map_err(|denial| status::access_denied(&denial))?;

        // `health --before-restart` requests the status twice, and the second response must reflect
        // any edit before the first.
        self.reloaders().for_each(|file| file.request());
        Ok(Response::new(self.status_now()))
    }

    async fn teams(
        &self,
        request: Request<TeamsRequest>,
    ) -> Result<Response<TeamsResponse>, Status> {
        let admitted = requester(&request)?.admit(&mut request.into_inner());
        admitted.map_err(|denial| status::access_denied(&denial))?;
        let raft = self.raft.get().ok_or_else(|| NoRouteReason::Starting.status())?;
        Ok(Response::new(TeamsResponse {
            teams: principals::all(raft, self.acl.as_deref(), self.tls.as_deref()),
        }))
    }

    async fn set_log_level(
        &self,
        request: Request<SetLogLevelRequest>,
    ) -> Result<Response<SetLogLevelResponse>, Status> {
        let requester = requester(&request)?;
        let mut request = request.into_inner();
        requester.admit(&mut request).map_err(|denial| status::access_denied(&denial))?;

        if let Some(mut line) = requester.audit(self.log_level.set(&request)?) {
            line.answer = Some("done".to_owned());
        }
        Ok(Response::new(SetLogLevelResponse { node_name: self.bootstrap.me().1.name.clone() }))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        let remote = async |leader, request| AdminClient::new(leader).change_members(request).await;
        let change = request.get_ref().change.as_ref().map(in_words).unwrap_or_default();
        let audited = requester(&request)?.audit(change);

        // This call may wait for a learner to catch up, yet it uses `CallKind::Write`. A follower
        // limits how many `CallKind::Wait` calls it forwards, so clients that wait for locks could
        // crowd this call out. Membership changes are too rare to need a limit.
        let response =
            execute(&self.edge, CallKind::Write, request, LocalLeader::change_members, remote)
                .await;

        if let Some(mut line) = audited {
            line.answer = match &response {
                Ok(_) => Some("done".to_owned()),
                // `None` omits the audit log line. A denial has already been logged. After
                // `Unavailable`, nothing was executed, and the caller's retries would each add
                // a line.
                Err(status)
                    if matches!(status.code(), Code::PermissionDenied | Code::Unavailable) =>
                {
                    None
                }
                Err(status) => Some(status.message().to_owned()),
            };
        }
        response
    }
}

/// Explains to an operator why new locks are being rejected. Returns an empty string if they
/// are not.
fn no_new_locks(table: MidBatchView<'_>, disk_is_low: bool) -> String {
    if disk_is_low {
        return "the leader is low on disk space".to_owned();
    }
    let Some(full) = table.no_room() else { return String::new() };

    let largest =
        table.teams().filter(|(name, _)| !name.is_empty()).max_by_key(|(_, counts)| counts.bytes);
    let largest = largest.map(|(name, counts)| {
        format!(" ({name} uses {}%)", counts.bytes * 100 / table.memory_bytes().max(1))
    });
    format!("{full}{}", largest.unwrap_or_default())
}

/// The maximum number of log entries by which a ready server may lag. Under load, a follower always
/// lags by a few.
pub const LAG_MAX: u64 = 100;

/// Formats a membership change as the CLI command that requests it.
fn in_words(change: &Change) -> String {
    match change {
        Change::Remove(member) => format!("members remove {}", brief(member)),
        Change::Replace(pair) => {
            format!("members replace {} {}", brief(&pair.old), brief(&pair.new))
        }
        Change::Voters(count) => format!("members voters {count}"),
        Change::TransferLeader(to) => {
            format!("transfer-leader {}", brief(to)).trim_end().to_owned()
        }
        Change::Limit(limit) => format!("limits {} {}", brief(&limit.name), limit.value),
    }
}

/// Truncates a name from a request to the maximum valid length, so that it cannot flood the log.
fn brief(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
