//! The `History` call: lists the past holders of locks, as recorded by this server.

use raftlock_proto::v1::{HistoryRequest, HistoryResponse, PastHold, TimeSpan};
use tonic::Status;

use crate::api::edge::NoRouteReason;
use crate::leader::status;
use crate::observers::history::HistorySource;
use crate::raft::RaftHandle;
use crate::responses::convert::{self, RESPONSE_BYTES_MAX};
use crate::store::{self, HoldFilter};

const HOLDS_DEFAULT: u32 = 100;
const HOLDS_MAX: u32 = 1_000;

/// Serves the request from this server's memory or history file.
pub async fn read(
    raft: Option<&RaftHandle>,
    request: HistoryRequest,
) -> Result<HistoryResponse, Status> {
    let most = match request.most {
        0 => HOLDS_DEFAULT,
        most if most <= HOLDS_MAX => most,
        _ => return Err(status::invalid(format!("most: must be at most {HOLDS_MAX}"))),
    };
    let name = match &*request.resource_id {
        "" => None,
        name => Some(convert::name(name).map_err(status::rejected)?.to_string()),
    };

    let machine = raft.ok_or_else(|| NoRouteReason::Starting.status())?.machine();
    let past = machine.past();
    let applied = machine.applied().borrow().map_or(0, |id| id.index);
    let lag = past.lag(applied);

    let until_ms = if request.until_ms == 0 { i64::MAX } else { request.until_ms };
    let filter = HoldFilter {
        name,
        prefix: request.prefix,
        holder: request.holder,
        since_ms: request.since_ms,
        until_ms,
        most: most as usize + 1,
    };
    let (found, source) = if request.only_lost {
        (past.lost(&filter), HistorySource::Memory)
    } else {
        past.read(filter).await
    };

    let wanted = found.holds.len().min(most as usize);
    let holds = found.holds.iter().take(wanted).cloned().map(past_hold);
    let holds = convert::that_fit(holds, RESPONSE_BYTES_MAX);
    let span = |(from_ms, to_ms)| TimeSpan { from_ms, to_ms };
    Ok(HistoryResponse {
        more: holds.len() < found.holds.len(),
        holds,
        reaches_back_ms: found.reaches_back_ms,
        only_lost: source != HistorySource::File,
        unreadable: source == HistorySource::MemoryAfterError,
        timed_out: found.is_cut_short,
        left_out: past.left_out(),
        gaps: found.gaps.into_iter().chain(lag).map(span).collect(),
    })
}

fn past_hold(hold: store::PastHold) -> PastHold {
    let store::PastHold { name, owner, token, from_ms, to_ms, waited_ms, end, by, reason, flags } =
        hold;
    PastHold {
        resource_id: name,
        owner,
        fencing_token: token,
        held: Some(TimeSpan { from_ms, to_ms }),
        waited_ms,
        end,
        revoked_by: by.unwrap_or_default(),
        revoked_reason: reason.unwrap_or_default(),
        start_estimated: flags.start_estimated,
        end_estimated: flags.end_estimated,
        done_mark: flags.done_mark,
    }
}
