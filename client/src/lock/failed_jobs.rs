//! A job's work that hides a failure inside `Ok` does not compile. Each such closure has a twin
//! that does, which shows that nothing else is wrong with it.

/// Declares a pair of doctests.
macro_rules! twins {
    ($name:ident, $wrong:literal, $right:literal) => {
        #[doc = twins!(@test "compile_fail", $wrong)]
        #[doc = twins!(@test "no_run", $right)]
        struct $name;
    };
    (@test $kind:literal, $work:literal) => {
        concat!(
            "```",
            $kind,
            "
            use tokio::{spawn, time::timeout};
            const HOUR: std::time::Duration = std::time::Duration::from_hours(1);
            async fn export() -> std::io::Result<()> { compress() }
            fn compress() -> std::io::Result<()> { Ok(()) }

            async fn run(client: raftlock::Client, stop: raftlock::CancellationToken) {
                let _: Result<_, Box<dyn std::error::Error>> =
                    client.once(\"job\", HOUR, async |guard| ",
            $work,
            ").await;
            }
            \n```"
        )
    };
}

twins!(Run, "Ok(guard.run(export()).await?)", "Ok(guard.run(export()).await??)");
twins!(
    RunBlocking,
    "Ok(guard.run_blocking(|_| compress()).await?)",
    "Ok(guard.run_blocking(|_| compress()).await??)"
);
twins!(Timeout, "Ok(timeout(HOUR, export()).await?)", "Ok(timeout(HOUR, export()).await??)");
twins!(Spawn, "Ok(spawn(export()).await?)", "Ok(spawn(export()).await??)");
twins!(NotAwaited, "Ok(export())", "Ok(export().await?)");
twins!(
    Canceled,
    "Ok(stop.run_until_cancelled(export()).await)",
    "Ok(stop.run_until_cancelled(export()).await.ok_or(\"stopped\")??)"
);
