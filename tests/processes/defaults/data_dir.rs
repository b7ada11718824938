//! A server finds its data again, and keeps it private.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::SERVE;
use crate::support::cli::{Done, Server, clean_command, finish, sh};

/// Runs a script in `home`, with its own network and mounts, so that it can use the default ports.
fn isolated(home: &Path, script: &str) -> Done {
    let namespaces = ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"];
    let script = format!(
        "set -e; ip link set lo up; serve() {{ exec raftlock {} \"$@\"; }}; {script}",
        SERVE.join(" ")
    );
    let mut command = clean_command("unshare".as_ref(), namespaces);
    command.args(["timeout", "60", "sh", "-c", &script]);
    command.current_dir(home).env("HOME", home).env_remove("XDG_STATE_HOME");
    finish(command)
}

/// Runs a command against a server that is started in `dir`, and stopped afterwards.
fn with_server_in(home: &Path, dir: &str, command: &str) -> Done {
    let start =
        format!("mkdir -p {dir}; cd {dir}; serve & until raftlock health; do sleep 0.05; done");
    isolated(home, &format!("{start}; trap 'kill $!; wait' EXIT; {command}"))
}

#[test]
#[ignore = "needs namespaces and iproute2: .ci/run end-to-end"]
fn in_namespaces_a_restart_from_another_directory_keeps_the_locks() {
    let home = tempfile::tempdir().unwrap();
    with_server_in(home.path(), "a", "raftlock lock job --id ann --ttl 1h")
        .exits(0)
        .complains(&[".local/state/raftlock"]);
    with_server_in(home.path(), "b", "raftlock lock job --id bob").exits(75);

    fs::create_dir_all(home.path().join("c/raftlock-data")).unwrap();
    with_server_in(home.path(), "c", "raftlock lock job --id bob").exits(0);
    assert!(home.path().join("c/raftlock-data/raft.db").exists());
}

#[test]
#[ignore = "needs namespaces and iproute2: .ci/run end-to-end"]
fn in_namespaces_any_other_server_needs_a_data_directory() {
    let home = tempfile::tempdir().unwrap();
    for flag in ["--listen 127.0.0.1:50061", "--seeds 127.0.0.1:50062"] {
        isolated(home.path(), &format!("serve {flag}"))
            .exits(2)
            .complains(&["--data-dir is required"]);
    }
}

#[test]
#[ignore = "needs namespaces and iproute2: .ci/run end-to-end"]
fn in_namespaces_a_new_server_beyond_loopback_refuses_an_overlay_file_system() {
    let home = tempfile::tempdir().unwrap();
    let mount = "mount -t tmpfs none .; cd $PWD; mkdir lower upper work merged
        mount -t overlay none -o lowerdir=lower,upperdir=upper,workdir=work merged";
    let serve = "raftlock serve --ballast=0 --data-dir merged/data";
    let exposed = format!("{serve} --insecure --peer-listen 0.0.0.0:50052");
    isolated(home.path(), &format!("{mount}; {exposed}"))
        .exits(1)
        .complains(&["mount a volume there"]);

    let runs = "& until raftlock health; do sleep 0.05; done; kill $!; wait";
    isolated(home.path(), &format!("{mount}; {serve} {runs}; {exposed} {runs}")).exits(0);
}

fn mode(file: &Path) -> u32 {
    file.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn only_the_owner_can_read_the_data_files() {
    let with_history = |serve: &mut std::process::Command| _ = serve.arg("--history=1MiB");
    let mut server = Server::with(with_history);
    server.run(["history"]).exits(0);
    let files = || server.data.read_dir().unwrap().map(|file| file.unwrap().path());
    let files = Vec::from_iter(files());
    assert!(files.iter().any(|file| file.ends_with("history.db")), "{files:?}");
    files.iter().for_each(|file| assert_eq!(mode(file), 0o600, "{file:?}"));

    server.stop(libc::SIGTERM);
    let files = Vec::from_iter(files.into_iter().filter(|file| file.exists()));
    files.iter().for_each(|file| fs::set_permissions(file, Permissions::from_mode(0o644)).unwrap());
    server.start_with(|_| {});
    files.iter().for_each(|file| assert_eq!(mode(file), 0o600, "{file:?} after a restart"));
}

#[test]
fn only_the_owner_can_read_a_saved_auth_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut script = sh("umask 022; raftlock token dashboard > dashboard.token");
    script.current_dir(&dir);
    finish(script).exits(0);
    assert_eq!(mode(&dir.path().join("dashboard.token")), 0o600);
}
