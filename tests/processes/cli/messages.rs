//! Errors and hints for the mistakes that new users make.

use crate::support::cli::{Running, Server, finish, raftlock};

#[test]
fn errors_use_the_callers_flags_and_units() {
    let config = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&config, "seeds = 5").expect("written");
    let server = Server::start();
    let run = |line: &str| server.run(line.split(' '));
    server
        .run(["check".as_ref(), config.path()])
        .exits(2)
        .complains(&["seeds: expected a list of strings"]);
    run("lock x --id a --ttl 510m").exits(0);
    run("lock done").exits(0);
    run("unlock done --keep 733h").exits(0);
    for command in ["unlock", "renew"] {
        run(&format!("{command} x"))
            .exits(75)
            .complains(&["x is held by a for another 8h", "your --id is cli-client"]);
        run(&format!("{command} x --id a --token 1"))
            .exits(75)
            .complains(&["under a different fencing token"]);
        run(&format!("{command} done")).exits(75).complains(&["the mark expires in 30d 1"]);
    }
    run("lock x --wait 1h").exits(2).complains(&["--wait must be at most 10m, got 1h"]);
    run("limits wait_ms_max 60000").exits(0);
    run("lock x --wait 5m").exits(2).complains(&["--wait must be at most 1m, got 5m"]);
    run("list x*").exits(0).complains(&["not a pattern"]);
}

#[test]
fn an_id_that_repeats_the_principal_gets_a_hint() {
    let (token, entry) = raftlock_server::auth::new_token();
    let acl = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(
        &acl,
        format!("[anonymous]\nobserve = true\n[billing]\nlock = ['*']\ntokens = ['{entry}']"),
    )
    .expect("written");
    let server = Server::with(|serve| _ = serve.arg("--auth").arg(acl.path()));
    let run = |line: &str| {
        let mut command = server.command(line.split(' '));
        command.env("RAFTLOCK_AUTH_TOKEN", &token);
        finish(command)
    };
    run("lock x --id w1 --ttl 1h").exits(0);
    run("unlock x --id billing/w1")
        .exits(75)
        .complains(&["your principal is added to --id automatically"]);
}

#[test]
fn the_commands_of_other_tools_get_a_hint() {
    for (line, hint) in [
        ("acquire x", "raftlock lock NAME"),
        ("release x", "raftlock unlock NAME"),
        ("members add n4", "serve --seeds"),
        ("members list", "`raftlock members` without"),
        ("version", "raftlock --version"),
        ("snapshot save etcd.db", "raftlock backup FILE"),
        ("unlock x --force", "raftlock revoke NAME"),
        ("serve --join n1", "use `--seeds"),
    ] {
        finish(raftlock(line.split(' '))).exits(2).complains(&[hint]);
    }
    let unused = crate::support::cli::dead_endpoint();
    let mut dashboard =
        raftlock(["dashboard", "--port", unused.rsplit(':').next().expect("a port")]);
    dashboard.stdout(std::process::Stdio::null());
    Running::start(dashboard).line(|line| line.find("use --page-port"));
}
