//! Tests that a client whose locks all have different TTLs does not accumulate sessions.

use raftlock_proto::v1::session_lost::Reason;

use crate::support::*;

#[tokio::test(start_paused = true)]
async fn beyond_64_idle_sessions_the_least_recently_used_is_closed() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let pair = async |stream: &mut Script, session: u64, is_new: bool| {
        let acquiring = tokio::spawn(client.lock("k").ttl(s(600.0 + session as f64)).acquire());
        if is_new {
            stream.open(session).await;
        }
        let ticket = stream.acquire().await.ticket;
        stream.granted(session, ticket, 5).await;
        drop(acquiring.await.unwrap().unwrap());
        stream.release().await;
        stream.finished(session, ticket).await;
        settle().await;
    };

    for session in 1..=64 {
        pair(&mut stream, session, true).await;
    }
    for session in 65..=100 {
        pair(&mut stream, 1, false).await;
        pair(&mut stream, session, true).await;
        assert!(!stream.is_quiet_for(s(0.1)).await, "no session was closed");
        assert_eq!(stream.close().await.session, session - 63);
        stream.lost(session - 63, Reason::Closed).await;
    }
}
