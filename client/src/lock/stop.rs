//! Cancels acquires when the application shuts down.

use std::pin::pin;

use futures_util::future::OptionFuture;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::sigterm;
use crate::system::coop::on_any_executor;

/// Awaits `waiting`, but fails with [`Error::Stopped`] when `stop` is canceled. Also fails on
/// SIGTERM if the caller is running under another lock. No lock is acquired after SIGTERM, so that
/// caller would otherwise wait forever and block the exit.
pub(super) async fn unless_stopped<T>(
    stop: Option<CancellationToken>,
    waiting: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let stops = [stop, sigterm::stop_of_inner_wait()];
    if stops.iter().flatten().any(CancellationToken::is_cancelled) {
        return Err(Error::Stopped);
    }

    let [own, signal] =
        stops.map(|stop| OptionFuture::from(stop.map(CancellationToken::cancelled_owned)));
    // Pinned here, so that the futures around it do not each reserve space for a copy.
    let waiting = pin!(waiting);
    let first = async {
        tokio::select! {
            biased;
            outcome = waiting => outcome,
            Some(()) = own => Err(Error::Stopped),
            Some(()) = signal => Err(Error::Stopped),
        }
    };
    on_any_executor(first).await
}
