//! Generates the manual's error, limit and metric references from the code.

use std::collections::BTreeMap;

use lock_table::Limits;
use raftlock_harness::cluster::TestCluster;
use raftlock_harness::http::get;
use raftlock_harness::manual::{commented_lines, documented_fields, keep_current, read, table};
use raftlock_server::config::HttpListen;

const ERRORS: &str = "# Error reference

A lock that is held by another owner is not an error: `Lock` responds with `success: false`. A failed call has a gRPC status code, and usually a
reason in `google.rpc.ErrorInfo` (domain `raftlock`). Match on the code and the reason, because messages can change between releases.
If the error includes `google.rpc.RetryInfo`, wait for that delay before you retry. JSON responses carry `ErrorInfo` and `RetryInfo` in `details`.

After a timeout or a broken connection the outcome is unknown. The [API reference](api.md#services) says how to retry each method safely.
For the exit codes of `raftlock`, see the [command-line guide](../guides/command-line.md#exit-codes).

## Error reasons

";

const HTTP_STATUSES: &str = "## HTTP statuses

JSON calls map gRPC codes to HTTP statuses as the Connect protocol does. A request that is rejected before it reaches the service can also get
403 (untrusted `Host`), 405 (not POST), 408 (slow body), 413 (large body) or 415 (unsupported content type).

";

#[test]
fn the_error_reference_is_current() {
    const REASONS: &str = "proto/src/reason.rs";
    let source = read(REASONS);
    let reasons = commented_lines(&source, "///").into_iter().filter_map(|(line, doc)| {
        let reason =
            line.strip_prefix("pub const ")?.split('"').nth(1).expect("a reason on one line");
        let (codes, meaning) =
            doc.split_once(". ").unwrap_or_else(|| panic!("{reason}: write \"`CODE`. Meaning.\""));
        Some([format!("`{reason}`"), codes.to_owned(), meaning.to_owned()])
    });
    let reasons = table(["Reason", "gRPC code", "Meaning"], reasons);

    let source = read("server/src/api/json/error.rs");
    let (_, rest) = source.split_once("fn connect_code").expect("the table of statuses");
    let (arms, _) = rest.split_once("\n}").expect("the end of the function");
    let statuses = arms.lines().filter_map(|line| {
        let value = line.rsplit("=> ").next()?.trim_start();
        Some(http_status_row(value.strip_prefix("(\"")?))
    });
    let statuses = table(["JSON `code`", "HTTP status"], statuses);
    keep_current("errors.md", REASONS, &format!("{ERRORS}{reasons}{HTTP_STATUSES}{statuses}"));
}

/// Parses the tail of a match arm, such as `not_found", StatusCode::NOT_FOUND),`, into a table row.
fn http_status_row(arm: &str) -> [String; 2] {
    let (code, status) = arm.split_once("\", StatusCode::").expect("a code and a status");
    let is_named = |known: &http::StatusCode| {
        let name = known.canonical_reason().map(|name| name.to_uppercase().replace(' ', "_"));
        name.is_some_and(|name| status == format!("{name}),"))
            || status.starts_with(&format!("from_u16({})", known.as_u16()))
    };
    let known =
        (400..600).filter_map(|number| http::StatusCode::from_u16(number).ok()).find(is_named);
    [format!("`{code}`"), known.expect("an HTTP status").as_u16().to_string()]
}

const LIMITS: &str = "# Limits reference

## Cluster limits

These limits are replicated and apply to the whole cluster. `raftlock limits` shows them, and `raftlock limits table_bytes_max 2GiB` changes one
without a restart. To limit a single principal, use [quotas](../operations/authorization.md#quotas).

";

#[test]
fn the_limits_reference_is_current() {
    const SOURCE: &str = "server/lock-table/src/limits.rs";
    let docs: BTreeMap<String, String> = documented_fields(SOURCE, "Limits").into_iter().collect();
    let mut standard = Limits::standard();
    let rows = standard
        .by_name()
        .map(|(name, value)| [format!("`{name}`"), with_unit(name, *value), docs[name].clone()]);
    let replicated = table(["Limit", "Default", "Description"], rows);

    use raftlock_proto::limits::{KEEP_MAX, KEEP_MIN, LOCK_DELAY_MAX, REASON_BYTES_MAX};
    let keep = [KEEP_MIN, KEEP_MAX].map(|keep| with_unit("keep_ms", keep.as_millis() as u64));
    let size = |bytes: usize| with_unit("bytes", bytes as u64);
    let fixed = [
        ("Retention period of a done mark", keep.join(" to ")),
        ("Lock delay", with_unit("delay_ms", LOCK_DELAY_MAX.as_millis() as u64)),
        ("Revocation reason", size(REASON_BYTES_MAX)),
        ("Request message", size(raftlock_proto::SESSION_REQUEST_BYTES_MAX)),
        ("Response message on a session stream", size(raftlock_proto::SESSION_RESPONSE_BYTES_MAX)),
        ("Request headers", "64, with 16 KiB in total over HTTP/2".to_owned()),
        ("Auth token", size(raftlock::auth_token::TOKEN_BYTES_MAX)),
        (
            "Revoked holds that have not ended, per owner or principal",
            constant("server/lock-table/src/table/revoke.rs", "REVOCATIONS_MAX"),
        ),
        ("Watches per server", constant("server/src/observers/watches.rs", "WATCHERS_MAX")),
        (
            "Holders, and waiters, in one `GetLock` response or `raftlock get`",
            constant("server/src/leader/calls.rs", "VIEW_MAX"),
        ),
        (
            "Configuration file",
            constant("server/cli/src/commands/serve/settings.rs", "FILE_MIB_MAX") + " MiB",
        ),
        (
            "ACL, JWKS, certificate or auth token file",
            constant("client/src/system/small_file.rs", "SIZE_MAX_MIB") + " MiB",
        ),
        ("Keys in a JWKS file", constant("server/src/auth/jwt/jwks.rs", "KEYS_MAX")),
        ("Reply of a script in the Redis gateway", "64 KiB, nested 8 levels deep".to_owned()),
    ];
    let fixed = table(["Limit", "Value"], fixed.map(|(what, value)| [what.to_owned(), value]));
    keep_current("limits.md", SOURCE, &format!("{LIMITS}{replicated}## Fixed limits\n\n{fixed}"));
}

/// The value of a private integer constant.
fn constant(file: &str, name: &str) -> String {
    let (source, start) = (read(file), format!("const {name}: "));
    let value = source.lines().find_map(|line| line.split_once(&start)?.1.split_once(" = "));
    value.expect("the constant exists").1.replace(['_', ';'], "")
}

/// Formats a value in the largest unit that divides it evenly. The limit's name determines the kind
/// of unit.
fn with_unit(name: &str, value: u64) -> String {
    let units: &[(u64, &str)] = match name {
        _ if name.contains("bytes") => {
            &[(1 << 30, " GiB"), (1 << 20, " MiB"), (1 << 10, " KiB"), (1, " bytes")]
        }
        _ if name.contains("_ms") => {
            &[(86_400_000, " d"), (3_600_000, " h"), (60_000, " min"), (1_000, " s"), (1, " ms")]
        }
        _ => &[(1_000_000, " million"), (1, "")],
    };
    let (size, unit) =
        units.iter().find(|(size, _)| value.is_multiple_of(*size)).expect("1 divides every value");
    format!("{}{unit}", value / size)
}

const METRICS: &str = "# Metrics reference

Each server exports these Prometheus metrics at `/metrics` on its HTTP port (50053). [Monitoring](../operations/monitoring.md) covers scraping,
aggregation and alerts.

";

/// Scraping a new server is enough, because it emits `# HELP` even for metrics without samples.
/// Process metrics exist only on Linux.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn the_metrics_reference_is_current() {
    let cluster = TestCluster::start_with(1, |config| {
        config.http_listen = HttpListen::At("127.0.0.1:0".to_owned())
    })
    .await;
    let (_, scraped) = get(cluster.node(0).http_address().expect("an HTTP port"), "/metrics").await;
    cluster.end().await;
    let lines = |prefix: &'static str| {
        scraped.lines().filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '))
    };
    let rows = lines("# HELP ").zip(lines("# TYPE "));
    let rows = rows
        .map(|((name, help), (_, kind))| [format!("`{name}`"), kind.to_owned(), help.to_owned()]);
    let page = format!("{METRICS}{}", table(["Metric", "Type", "Description"], rows));
    keep_current("metrics.md", "server/src/node/metrics.rs", &page);
}
