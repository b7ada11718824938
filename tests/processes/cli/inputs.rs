//! Environment variables, values and files as people really type and save them.

use raftlock_harness::cluster::until;
use serde_json::Value;

use crate::support::Processes;
use crate::support::cli::{Done, Server, finish, raftlock, serve};

/// Runs a command line with one environment variable.
fn run_with(server: &Server, (name, value): (&str, &str), line: &str) -> Done {
    let mut command = server.command(line.split(' '));
    command.env(name, value);
    finish(command)
}

#[test]
fn no_log_level_turns_off_the_audit_log() {
    for level in ["warning", "fatal", "\"info\"", "info\r", "warn,raftlock_server=debug"] {
        let mut cluster = Processes::alone();
        cluster.spawn_with(0, |serve| {
            serve.env("RAFTLOCK_LOG", level);
        });
        let run = |line: &str| {
            let mut command = raftlock(line.split(' '));
            command.env("RAFTLOCK_ENDPOINTS", cluster.endpoints());
            finish(command)
        };

        run("lock a").exits(0);
        run("revoke a").exits(0);
        until(&format!("{level:?} logs the revocation"), || {
            cluster.log(0).contains("lock revoked")
        });
        assert_eq!(cluster.log(0).contains("is not a log level"), level == "fatal");
    }
}

#[test]
fn the_retention_period_of_once_does_not_mark_an_inner_lock_done() {
    let server = Server::start();
    for line in ["lock inner --id job", "unlock inner --id job", "lock inner --id next"] {
        run_with(&server, ("RAFTLOCK_KEEP", "30d"), line).exits(0);
    }
}

#[test]
fn the_case_of_a_value_and_a_trailing_carriage_return_do_not_matter() {
    let server = Server::with(|serve| {
        serve.env("RAFTLOCK_REFLECTION", "true\r").env("RAFTLOCK_DEFAULT_TTL", "1H");
    });
    let lock = run_with(&server, ("RAFTLOCK_JSON", "True\r"), "lock a").exits(0).json();
    assert!(lock["remaining_ms"].as_u64() > Some(3_000_000), "{lock}");

    server.run(["limits", "table_bytes_max", "1.5gib"]).exits(0);
    assert_eq!(server.run(["limits", "--json"]).json()["table_bytes_max"], 3 << 29);

    // The format is parsed before the missing file is noticed.
    let serve = run_with(&server, ("RAFTLOCK_LOG_FORMAT", "JSON"), "serve --config missing.toml");
    serve.exits(2).complains(&["missing.toml"]);
}

#[test]
fn a_typed_argument_overrides_a_conflicting_variable() {
    let server = Server::start();
    run_with(&server, ("RAFTLOCK_EVERY", "1d"), "once job --keep 1h -- true").exits(0);
    run_with(&server, ("RAFTLOCK_SHARED", "false"), "lock pool --permits 1/3").exits(0);
    run_with(&server, ("RAFTLOCK_SHARED", "true"), "lock pool --permits 1/3 --id b").exits(0);

    let listed = run_with(&server, ("RAFTLOCK_PREFIX", "job"), "list pool --json").exits(0).json();
    assert_eq!((&listed[0]["name"], &listed[1]), (&"pool".into(), &Value::Null));
    run_with(&server, ("RAFTLOCK_YES", "false"), "revoke job").exits(0);
    run_with(&server, ("RAFTLOCK_JSON", "0"), "lock a --shared --permits 1/3").exits(2);
}

#[test]
fn revoke_never_ignores_a_variable_that_selects_locks() {
    let server = Server::start();
    server.run(["lock", "a"]).exits(0);
    run_with(&server, ("RAFTLOCK_PREFIX", "b"), "revoke --all --yes --now").exits(2);
    run_with(&server, ("RAFTLOCK_HOLDER", "b"), "revoke a --now").exits(2);
    run_with(&server, ("RAFTLOCK_TOKEN", "1"), "revoke --prefix a --yes --now").exits(2);
    server.run(["lock", "a", "--id", "other"]).exits(75);
}

#[test]
fn a_time_limit_is_never_read_as_a_size() {
    let server = Server::start();
    server.run(["limits", "ttl_ms_max", "5M"]).exits(2).complains(&["5m for minutes"]);
    server.run(["limits", "ttl_ms_max", "64K"]).exits(2).complains(&["expected a duration"]);
    server.run(["limits", "ttl_ms_max", "5m"]).exits(0);
    assert_eq!(server.run(["limits", "--json"]).json()["ttl_ms_max"], 300_000);
}

#[test]
fn a_two_digit_year_or_a_unix_time_is_an_error_that_names_the_accepted_forms() {
    for time in ["26-03-02", "02-03-26 10:00", "1772445600", "1772445600.25"] {
        finish(raftlock(["history", "--at", time])).exits(2).complains(&["2026-01-31T02:13:00"]);
    }
}

#[test]
fn an_error_does_not_show_the_password_of_a_pasted_url() {
    for flag in ["--endpoints", "--host"] {
        let done = finish(raftlock(["get", "a", flag, "redis://:hunter2@localhost:6379"]));
        let done = done.exits(2).complains(&["credentials"]);
        assert!(!done.stderr.contains("hunter2"), "{done:?}");
    }
}

#[test]
fn a_cluster_name_that_differs_invisibly_is_shown_escaped() {
    let mut server = Server::with(|serve| {
        serve.arg("--cluster-name=prod");
    });
    server.stop(libc::SIGTERM);

    let mut restart = serve(&server.data);
    restart.env("RAFTLOCK_CLUSTER_NAME", "prod ");
    finish(restart).complains(&[r#""prod", not "prod ""#]);
}

#[test]
fn a_backup_escapes_characters_that_control_a_terminal() {
    let server = Server::start();
    let note = "\u{9b}2J\u{202e}";
    server
        .run(["once", "job", "--keep=1h", &format!("--metadata=note={note}"), "--", "true"])
        .exits(0);

    let backup = server.run(["backup", "-"]).exits(0).stdout;
    assert!(backup.is_ascii(), "{backup:?}");
    let mark: Value = serde_json::from_str(backup.lines().nth(1).expect("a mark")).expect("JSON");
    assert_eq!(mark["metadata"]["note"], note);
}

/// The text as PowerShell's `>` saves it.
pub fn utf_16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn configuration_acl_and_auth_token_files_may_be_in_utf_16() {
    let dir = tempfile::tempdir().expect("a directory");
    let save = |name: &str, text: &str| {
        let path = dir.path().join(name).to_str().expect("UTF-8").to_owned();
        std::fs::write(&path, utf_16(text)).expect("written");
        path
    };
    let (token, hash) = raftlock_server::auth::new_token();
    let token = save("token", &format!("{token}\n"));
    let acl =
        format!("[anonymous]\nobserve = true\n[app]\ntokens = ['{hash}']\nlock = ['zähler']\n");
    let acl = save("auth.toml", &acl);
    let config = save("config.toml", &format!("auth = '{acl}'\ndefault-ttl = '1h'\n"));

    let server = Server::with(|serve| {
        serve.args(["--config", &config]);
    });
    let lock = server.run(["lock", "zähler", "--json", "--auth-token-file", &token]).exits(0);
    assert!(lock.json()["remaining_ms"].as_u64() > Some(3_000_000), "{lock:?}");
    server.run(["lock", "other", "--auth-token-file", &token]).exits(77);
}

#[test]
fn a_file_in_another_encoding_is_an_error_that_names_the_file() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, b"[app]\nlock = ['z\xe4hler']\n").expect("written");
    let path = file.path().to_str().expect("UTF-8");
    finish(raftlock(["check", path])).exits(2).complains(&[path, "not valid UTF-8"]);
}
