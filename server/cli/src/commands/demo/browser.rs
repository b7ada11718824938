//! `raftlock demo --page`: the dashboard, with three workers and buttons that inject faults.

use std::path::Path;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use futures_util::future::try_join_all;

use super::scene::{AccountWrite, Button, DemoScene, short};
use super::servers::DemoServers;
use super::worker::DemoWorker;
use crate::args::target::Target;
use crate::commands::dashboard::{self, PageAddition};
use crate::output::failure::Failure;

const WORKERS: [&str; 3] = ["worker-1", "worker-2", "worker-3"];

/// How long a killed server stays down after the workers have resumed: long enough to notice it in
/// the dashboard's header.
const DOWN: Duration = Duration::from_secs(6);

/// Runs the interactive demo until `stop` completes.
pub async fn show(
    port: u16,
    directory: &Path,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut servers = DemoServers::start(directory).await?;
    let outcome = tokio::select! {
        outcome = play(port, &mut servers) => outcome,
        () = stop => Ok(()),
    };
    // A graceful shutdown would wait several seconds for a partitioned worker.
    servers.kill_all().await;
    outcome
}

async fn play(port: u16, servers: &mut DemoServers) -> Result<(), Failure> {
    servers.leader().await?;

    let scene = DemoScene::default();
    let endpoints = servers.endpoints();
    let target = target_of(endpoints.clone());
    let addition = PageAddition {
        script: include_str!("demo.js"),
        style: include_str!("demo.css"),
        handler: &|request| scene.handle(request),
    };
    let work = async |name| DemoWorker::new(name, &endpoints, &scene)?.work().await;

    tokio::try_join!(
        try_join_all(WORKERS.map(&work)),
        kill_leaders(servers, &scene),
        dashboard::serve_with(addition, port, &target),
    )?;
    Ok(())
}

async fn kill_leaders(servers: &mut DemoServers, scene: &DemoScene) -> Result<(), Failure> {
    loop {
        scene.pressed(Button::Kill).await;
        let killed = servers.leader().await?;
        servers.kill(&killed).await;
        scene.narrate(format!(
            "{killed}, the leader of the three lock servers, was killed. The workers kept running."
        ));

        let successor = servers.leader().await?;
        scene.narrate(format!("The other two servers elected {successor}, which already had a replica of the lock and its queue."));
        let next_write = scene.write_after(scene.highest_token()).await;
        if let Some(AccountWrite { worker, token }) = next_write {
            scene.narrate(format!(
                "The workers continued taking turns. {worker} was next, with fencing token {}.",
                short(token)
            ));
        }

        tokio::time::sleep(DOWN).await;
        servers.start_missing().await?;
        servers.leader().await?;
        scene.narrate(format!("{killed} restarted and rejoined the cluster."));
        scene.end_story();
    }
}

/// Connection settings for the demo's servers. Ignores endpoints, certificates and auth tokens in
/// the environment, which are meant for another cluster.
fn target_of(endpoints: Vec<String>) -> Target {
    let defaults = Target::augment_args(Command::new("demo")).get_matches_from(["demo"]);
    let mut target =
        Target::from_arg_matches(&defaults).expect("no flag is required").with(endpoints);
    target.is_named = true;
    target
}
