//! `check`, `serve --config`, `cert` and `token`, given an unexpected file or directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::support::cli::{Done, finish, raftlock, sh};
use crate::support::tested_binary;

fn in_dir(dir: &tempfile::TempDir, line: &str) -> Done {
    let mut command = raftlock(line.split(' '));
    command.current_dir(dir);
    finish(command)
}

#[test]
fn check_names_the_line_of_a_syntax_error_without_quoting_it() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("file"), "cluster-name = 'prod'\r\n\r\nsecret = 'secret\r\n")
        .expect("written");
    let checked = in_dir(&dir, "check file").exits(2).complains(&["line 3"]);
    assert!(!checked.stderr.contains("secret"), "{checked:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_large_csv_file_is_rejected_with_little_memory() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("file"), "1,2,3,4,5\n".repeat(2_000_000)).expect("written");
    for (line, error) in [("check file", "line 1"), ("serve --config file", "at most 1 MiB")] {
        let script = format!("ulimit -d 200000; exec \"$0\" {line}");
        let mut command =
            crate::support::cli::clean_command("sh".as_ref(), ["-c", &script, tested_binary()]);
        command.current_dir(&dir);
        finish(command).exits(2).complains(&[error]);
    }
}

#[test]
fn cert_replaces_another_clusters_certificate_only_with_a_cluster_name() {
    for flag in ["--node", "--client"] {
        let dir = tempfile::tempdir().expect("a directory");
        let certificate = |name: &str| fs::read(dir.path().join(name).join("tls.crt")).ok();
        in_dir(&dir, &format!("cert . {flag} old --cluster-name raftlock-prod")).exits(0);
        let before = certificate("old");
        in_dir(&dir, &format!("cert . {flag} new,old"))
            .exits(2)
            .complains(&["old/tls.crt", "--cluster-name"]);
        assert_eq!((certificate("old"), certificate("new")), (before, None));
        in_dir(&dir, &format!("cert . {flag} old --cluster-name raftlock")).exits(0);
        in_dir(&dir, &format!("cert . {flag} old")).exits(0);
    }
}

#[test]
fn an_auth_token_file_may_start_with_a_byte_order_mark() {
    let (server, file) =
        (crate::support::cli::Server::start(), tempfile::NamedTempFile::new().expect("a file"));
    fs::write(&file, "\u{feff}rlk_0a1b2c3d\r\n").expect("written");
    server.run(["lock", "a", "--auth-token-file", file.path().to_str().expect("UTF-8")]).exits(0);
}

#[test]
fn token_restricts_only_an_empty_file_that_every_user_can_read() {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, prepare, mode) in [
        ("new", ":", 0o600),
        ("for-group", "touch $0; chmod 640 $0", 0o640),
        ("app.env", "printf TOKEN= > $0", 0o644),
    ] {
        let mut script = sh(&format!("umask 022; {prepare}; raftlock token app >> $0"));
        script.arg(name).current_dir(&dir);
        let has_warned = finish(script).exits(0).stderr.contains("every user can read this file");
        assert_eq!(has_warned, mode == 0o644, "{name}");

        let file = fs::metadata(dir.path().join(name)).expect("written");
        assert_eq!(file.permissions().mode() & 0o777, mode, "{name}");
    }
}
