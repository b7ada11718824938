//! Every client reads all blocks of PEM files that were joined with `cat`, except those that are
//! commented out.

use std::fs;

use futures_util::future::join_all;
use rcgen::SerialNumber;

use crate::conformance::driver::Driver;
use crate::security::tls::{TestCa, cert_dir, joins};
use crate::support::cli::Server;

/// The serial number of the server's certificate.
const SERIAL: u64 = 7;

/// A client's `ca.crt` and `crl.pem`, and its response to an acquire.
type Case = (String, Option<String>, &'static str);

/// Runs the cases concurrently, against a server whose certificate is signed by `ca`.
async fn check(ca: &TestCa, cases: impl IntoIterator<Item = Case>) {
    let dir = tempfile::tempdir().expect("a directory");
    let own = ca.certify(|params| params.serial_number = Some(SerialNumber::from(SERIAL)));
    let server = Server::with_tls(&cert_dir(dir.path(), "node", &ca.pem, &own));

    let run = async |(number, (cas, lists, response)): (usize, Case)| {
        let name = format!("case-{number}");
        let tls = cert_dir(dir.path(), &name, &cas, &ca.certify(|_| {}));
        if let Some(lists) = lists {
            fs::write(tls.join("crl.pem"), lists).expect("written");
        }
        let mut driver = Driver::with(&server.address, &[("RAFTLOCK_TLS", &tls)]).await;
        driver.ask(&name, &format!("lock {name}"), response).await;
    };
    join_all(cases.into_iter().enumerate().map(run)).await;
}

fn commented_out(pem: &str) -> String {
    pem.lines().map(|line| format!("# {line}\n")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn every_ca_of_a_joined_file_is_trusted_unless_it_is_commented_out() {
    let (ca, other) = (TestCa::new("ours"), TestCa::new("other"));
    let joined = joins(&other.pem, &ca.pem).map(|cas| (cas, None, "held"));
    let without = (commented_out(&ca.pem) + &other.pem, None, "error");
    check(&ca, joined.into_iter().chain([without])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn every_revocation_list_of_a_joined_file_applies_unless_it_is_commented_out() {
    let (ca, other) = (TestCa::new("ours"), TestCa::new("other"));
    let harmless = ca.revocation_list(SERIAL + 1, 2020);
    let revoking = ca.revocation_list(SERIAL, 2021);

    let joined = joins(&other.revocation_list(SERIAL, 2020), &revoking);
    let mut cases = Vec::from(joined.map(|lists| (lists, "error")));
    cases.push((format!("{harmless}{revoking}"), "error"));
    cases.push((commented_out(&revoking) + &harmless, "held"));
    let cases = cases.into_iter().map(|(lists, response)| (ca.pem.clone(), Some(lists), response));
    check(&ca, cases).await;
}
