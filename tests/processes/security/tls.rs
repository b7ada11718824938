//! TLS on real servers: certificates from `raftlock cert`, certificates that must be rejected, and
//! rotation without a restart.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use raftlock::environment::Connection;
use raftlock::tls::TlsFiles;
use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::{eventually, soon};
use raftlock_server::Node;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, version::TLS13,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::server::lifecycle::next_may_restart;
use crate::support::cli::{Done, Server, finish, raftlock};
use crate::support::{PATIENT, Processes};

/// Connects an SDK client that uses this certificate directory.
pub async fn client(cluster: &Processes, dir: &Path) -> Result<Client, raftlock::Error> {
    Client::builder().endpoints(cluster.endpoints()).tls(dir).connect().await
}

#[tokio::test]
async fn a_cluster_with_tls_serves_and_survives_a_leader_crash() {
    // The certificates contain the cluster name in lowercase, so this also checks that case
    // is ignored.
    let mut cluster = Processes::start_with_tls(3, &["--cluster-name=RaftLock"]).await;
    let client = client(&cluster, &cluster.tls("client")).await.expect("it has a certificate");
    let guard = client.lock("a").await.expect("granted");
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.leader().await;
    let next = client.lock("b").await.expect("there is a new leader");
    assert!(next.token() > guard.token());
    guard.release().await.expect("it was held all the time");
}

/// A CA for certificates that `raftlock cert` would not issue, such as expired ones.
pub struct TestCa {
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub fn new(name: &str) -> TestCa {
        TestCa::expiring(name, 4096)
    }

    fn expiring(name: &str, year: i32) -> TestCa {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(year, 1, 1);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate").pem();
        TestCa { pem, issuer: Issuer::new(params, key) }
    }

    /// Returns a certificate and its key. It is valid for both servers and clients, unless `change`
    /// alters that.
    pub fn certify(&self, change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
        let names = ["localhost", "127.0.0.1", "peer.raftlock.raftlock"].map(str::to_owned);
        let mut params = CertificateParams::new(names).expect("valid names");
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        (certificate.pem(), key.serialize_pem())
    }

    /// Returns a CRL from the start of `year`.
    pub fn revocation_list(&self, serial: u64, year: i32) -> String {
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(year, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from(serial),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).expect("a list").pem().expect("text")
    }
}

pub fn cert_dir(of: &Path, name: &str, ca: &str, (certificate, key): &(String, String)) -> PathBuf {
    let dir = of.join(name);
    fs::create_dir_all(&dir).expect("a directory");
    for (file, content) in [("ca.crt", ca), ("tls.crt", certificate), ("tls.key", key)] {
        fs::write(dir.join(file), content).expect("written");
    }
    dir
}

/// Runs `raftlock status` against `address` with this certificate directory.
fn status(address: &str, tls: &Path) -> Done {
    let mut command = raftlock(["status", "--endpoints", address, "--tls"]);
    command.arg(tls);
    finish(command)
}

/// Presents a client certificate without validating it first. Returns `accepted`, or the TLS alert
/// or other error.
async fn try_certificate(address: &str, ca: &str, (certificate, key): &(String, String)) -> String {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).expect("a CA")).expect("a CA");
    let config = ClientConfig::builder_with_provider(raftlock::tls::provider());
    let config =
        config.with_protocol_versions(&[&TLS13]).expect("TLS 1.3").with_root_certificates(roots);
    let chain =
        vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let mut config = config.with_client_auth_cert(chain, key).expect("the key matches");
    config.alpn_protocols = vec![b"h2".to_vec()];
    let stream = TcpStream::connect(address).await.expect("it listens");
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream =
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.expect("a trusted server");
    // The HTTP/2 connection preface, including an empty SETTINGS frame (RFC 9113, section 3.4).
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    // If the server rejects the certificate, the read below returns the reason.
    let _ = stream.write_all(preface).await;
    match stream.read_u8().await {
        Ok(_) => "accepted".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Starts a server that presents this certificate and closes each connection after the handshake.
/// Returns its address.
async fn wrong_server((certificate, key): &(String, String)) -> String {
    let config = ServerConfig::builder_with_provider(raftlock::tls::provider());
    let config = config.with_protocol_versions(&[&TLS13]).expect("TLS 1.3").with_no_client_auth();
    let chain =
        vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let acceptor =
        TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).expect("the key matches")));
    let port = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = port.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = port.accept().await {
            let _ = acceptor.accept(stream).await;
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_and_servers_reject_each_invalid_certificate_with_a_specific_error() {
    let (ca, foreign) = (TestCa::new("ours"), TestCa::new("foreign"));
    let dir = tempfile::tempdir().expect("a directory");
    let good = ca.certify(|_| {});
    let revoked = ca.certify(|params| params.serial_number = Some(SerialNumber::from(7)));
    let server_tls = cert_dir(dir.path(), "node", &ca.pem, &good);
    fs::write(server_tls.join("crl.pem"), ca.revocation_list(7, 2020)).expect("written");
    let server = Server::with_tls(&server_tls);
    assert_eq!(try_certificate(&server.address, &ca.pem, &good).await, "accepted");

    let ended = ca.certify(|params| params.not_after = date_time_ymd(2020, 1, 1));
    let early = ca.certify(|params| params.not_before = date_time_ymd(2100, 1, 1));
    let half = ca.certify(|params| params.extended_key_usages.truncate(1));
    let other_half = ca.certify(|params| drop(params.extended_key_usages.remove(0)));
    // The last three columns are the expected errors: from a server that receives the certificate,
    // from a client that receives it, and from a server that loads it as its own.
    let table = [
        ("ended", &ended, "CertificateExpired", "expired ", "expired "),
        (
            "early",
            &early,
            "CertificateExpired",
            "is not valid for another ",
            "is not valid for another ",
        ),
        ("revoked", &revoked, "CertificateRevoked", "was revoked", "was revoked"),
        (
            "for servers only",
            &half,
            "UnsupportedCertificate",
            "",
            "is not valid for client authentication",
        ),
        (
            "for clients only",
            &other_half,
            "accepted",
            "is not valid for server authentication",
            "is not valid for server",
        ),
        (
            "of another CA",
            &foreign.certify(|_| {}),
            "UnknownCA",
            "is signed by a CA that is not in ca.crt",
            "is signed by a CA",
        ),
        (
            "for another host",
            &ca.certify(|params| params.subject_alt_names.clear()),
            "accepted",
            "is not valid for",
            "is not valid for",
        ),
    ];
    for (what, certificate, by_server, by_client, by_owner) in table {
        let told = try_certificate(&server.address, &ca.pem, certificate).await;
        assert!(told.contains(by_server), "{what}: {told}");
        if !by_client.is_empty() {
            let told = status(&wrong_server(certificate).await, &server_tls).exits(69);
            assert!(
                told.stderr.contains(&format!("remote certificate {by_client}")),
                "{what}: {told:?}"
            );
        }
        let own = cert_dir(dir.path(), what, &ca.pem, certificate);
        fs::copy(server_tls.join("crl.pem"), own.join("crl.pem")).expect("copied");
        let mut serve =
            raftlock(["serve", "--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--tls"]);
        serve.arg(&own).arg("--data-dir").arg(dir.path().join("none"));
        finish(serve).exits(2).complains(&["--tls: ", "tls.crt: ", by_owner]);
    }
    // The client's certificate is from a CA that the server does not trust. The client learns that
    // only from the server's TLS alert, and must report it immediately.
    let stranger = cert_dir(dir.path(), "stranger", &ca.pem, &foreign.certify(|_| {}));
    status(&server.address, &stranger)
        .exits(69)
        .complains(&["remote host rejected our certificate: unknown CA"]);
    fs::remove_file(stranger.join("tls.crt")).expect("it was there");
    fs::remove_file(stranger.join("tls.key")).expect("it was there");
    status(&server.address, &stranger).exits(69).complains(&["client certificate required"]);
    fs::write(stranger.join("tls.crt"), &good.0).expect("written");
    status(&server.address, &stranger).exits(2).complains(&["tls.key"]);
    fs::write(stranger.join("tls.key"), &ended.1).expect("written");
    status(&server.address, &stranger).exits(2).complains(&["tls.key: key does not match tls.crt"]);
    fs::write(stranger.join("tls.key"), good.1.replace('\n', "")).expect("written");
    // The expected message ends with a newline, to prove that the PEM parser's own error is not
    // appended. That error would reveal the key.
    status(&server.address, &stranger).exits(2).complains(&[
        "tls.key: malformed PEM: the file is truncated or has lost its line breaks\n",
    ]);
    let locked = good.1.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    fs::write(stranger.join("tls.key"), locked).expect("written");
    status(&server.address, &stranger).exits(2).complains(&["tls.key: key is encrypted"]);
    // A key file may start with a byte order mark, which some editors add.
    fs::write(stranger.join("tls.key"), format!("\u{feff}{}", good.1)).expect("written");
    status(&server.address, &stranger).exits(0);
    fs::write(stranger.join("crl.pem"), "").expect("written");
    status(&server.address, &stranger).exits(2).complains(&["crl.pem: no PEM block"]);
}

#[test]
fn the_cert_command_rejects_a_ca_created_by_another_tool() {
    let dir = tempfile::tempdir().expect("a directory");
    let ca = TestCa::new("foreign");
    fs::write(dir.path().join("ca.crt"), &ca.pem).expect("written");
    fs::write(dir.path().join("ca.key"), ca.issuer.key().serialize_pem()).expect("written");
    let mut cert = raftlock(["cert", "--node=n1"]);
    cert.arg(dir.path());
    finish(cert).exits(1).complains(&["were not created by `raftlock cert`"]);
    finish(raftlock(["cert", "none", "--node=n1:50051"]))
        .exits(2)
        .complains(&["--node: ", "without a port"]);
    assert!(!dir.path().join("n1").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_accepts_only_servers_of_the_same_cluster() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    let read = |dir: &Path| {
        let read = |file| fs::read_to_string(dir.join(file)).expect("it was made");
        (read("ca.crt"), (read("tls.crt"), read("tls.key")))
    };
    let (ca, of_server) = read(&cluster.tls("n1"));
    let (_, of_client) = read(&cluster.tls("client"));
    let mut cert = raftlock(["cert", "--cluster-name=other", "--node=stranger"]);
    finish({
        cert.arg(cluster.tls(""));
        cert
    })
    .exits(0);
    let (_, of_stranger) = read(&cluster.tls("stranger"));
    assert_eq!(try_certificate(&cluster.servers[0].peer, &ca, &of_server).await, "accepted");
    assert_eq!(try_certificate(&cluster.servers[0].listen, &ca, &of_client).await, "accepted");
    for certificate in [of_client, of_stranger] {
        assert_ne!(try_certificate(&cluster.servers[0].peer, &ca, &certificate).await, "accepted");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_a_certificate_cannot_join() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    let dir = tempfile::tempdir().expect("a directory");
    let server = |name: &str| {
        let server =
            Node::builder().bind("127.0.0.1:0").seeds([&cluster.servers[0].peer]).name(name);
        server.data_dir(dir.path().join(name)).allow_volatile_data(true).ballast_bytes(0)
    };
    let stranger = server("stranger").start().await.expect("it starts");
    let member = server("member").tls(cluster.tls("n1")).start().await.expect("it starts");
    member.ready().await;
    member.client().lock("a").await.expect("granted").release().await.expect("released");
    let members = cluster.status(0).await.expect("it serves").members;
    let names: BTreeSet<&str> = members.iter().map(|member| &*member.name).collect();
    assert_eq!(names, BTreeSet::from(["member", "n1"]));
    assert!(!stranger.status().ready);
    member.shutdown().await;
    stranger.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatch_between_tls_and_plaintext_is_reported_immediately() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    let plain = Server::start();
    // The commands must not retry. If they did, their errors would contain "within 5s".
    let mut lock = raftlock(["lock", "x", "--endpoints", &plain.address, "--tls"]);
    lock.arg(cluster.tls("client"));
    let told =
        finish(lock).exits(69).complains(&["remote host is not using TLS", "nothing was done"]);
    assert!(!told.stderr.contains("unknown") && !told.stderr.contains("within"), "{told:?}");
    let lock = raftlock(["lock", "x", "--endpoints", &cluster.servers[0].listen]);
    let told = finish(lock).exits(69).complains(&["the server requires TLS", "nothing was done"]);
    assert!(!told.stderr.contains("unknown") && !told.stderr.contains("within"), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn handshakes_are_counted_by_result_and_rejections_are_logged() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    let address = &cluster.servers[0].listen;
    finish(raftlock(["status", "--endpoints", address])).exits(69);
    status(address, cluster.ca_only().path()).exits(69);
    let (dir, foreign) = (tempfile::tempdir().expect("a directory"), TestCa::new("foreign"));
    status(address, &cert_dir(dir.path(), "stranger", &foreign.pem, &foreign.certify(|_| {})))
        .exits(69);
    // The server closes the connection of a client that sends nothing, and counts that handshake
    // as `broken`.
    let _silent = TcpStream::connect(address).await.expect("it listens");
    for result in ["ok", "no_tls", "certificate", "refused", "broken"] {
        let start =
            format!("raftlock_tls_handshakes_total{{port=\"public\",result=\"{result}\"}} ");
        eventually(&start, async || {
            let page = cluster.get(0, "/metrics").await.1;
            let count =
                page.lines().find_map(|line| line.strip_prefix(&start)).expect("it is there");
            (count != "0").then_some(())
        })
        .await;
    }
    // The log identifies a rejected client by its address and certificate names, but is limited to
    // one such line per second.
    let ours = fs::read_to_string(cluster.ca_only().path().join("ca.crt")).expect("a CA");
    let stranger = cert_dir(dir.path(), "refused", &ours, &foreign.certify(|_| {}));
    eventually("the log names it", async || {
        status(address, &stranger).exits(69);
        let log = cluster.log(0);
        let rejected = log.lines().find(|line| line.contains("names=\"localhost"))?;
        assert!(
            rejected.contains("WARN audit: a TLS handshake failed address=127.0.0.1"),
            "{rejected}"
        );
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expiry_time_of_a_client_certificate_is_reported() {
    let acl = tempfile::NamedTempFile::new().expect("a file");
    fs::write(acl.path(), "[client]\nobserve = true\n[late]\n").expect("written");
    let path = acl.path().to_str().expect("ASCII");
    let cluster = Processes::start_with_tls(1, &["--auth", path]).await;
    status(&cluster.servers[0].listen, &cluster.tls("client")).exits(0);
    let mut usage = raftlock(["teams", "--endpoints", &cluster.servers[0].listen, "--tls"]);
    usage.arg(cluster.tls("client"));
    let table = finish(usage).exits(0).stdout;
    let ends = |name: &str| {
        table
            .lines()
            .any(|line| line.starts_with(&format!("{name} ")) && line.trim_end().ends_with(" days"))
    };
    assert!(ends("client") && !ends("late"), "{table}");
    let metric = "raftlock_principal_tls_not_after_timestamp_seconds{principal=";
    let page = cluster.get(0, "/metrics").await.1;
    assert_eq!(page.lines().filter(|line| line.starts_with(metric)).count(), 1, "{page}");
}

/// Ways to join two PEM files, after which the second block does not begin a line.
pub fn joins(first: &str, second: &str) -> [String; 3] {
    let indented: String = second.lines().map(|line| format!("  {line}\n")).collect();
    [
        format!("{}{second}", first.trim_end()),
        format!("{first}\u{feff}{second}"),
        format!("{first}{indented}"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_uses_every_block_of_joined_pem_files() {
    let (old, new) = (TestCa::new("old"), TestCa::new("new"));
    let client = new.certify(|_| {});
    let revoked = new.certify(|params| params.serial_number = Some(SerialNumber::from(7)));
    let lists = joins(&old.revocation_list(6, 2020), &new.revocation_list(7, 2020));

    for (cas, lists) in joins(&old.pem, &new.pem).into_iter().zip(lists) {
        let dir = tempfile::tempdir().expect("a directory");
        let server_tls = cert_dir(dir.path(), "node", &cas, &old.certify(|_| {}));
        fs::write(server_tls.join("crl.pem"), lists).expect("written");
        let server = Server::with_tls(&server_tls);

        assert_eq!(try_certificate(&server.address, &old.pem, &client).await, "accepted");
        let alert = try_certificate(&server.address, &old.pem, &revoked).await;
        assert!(alert.contains("CertificateRevoked"), "{alert}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_uses_the_newest_revocation_list_wherever_it_is_in_the_file() {
    let ca = TestCa::new("ours");
    let revoked = ca.certify(|params| params.serial_number = Some(SerialNumber::from(7)));
    let (old, new) = (ca.revocation_list(60_000, 2020), ca.revocation_list(7, 2021));

    for lists in [format!("{old}{new}"), format!("{new}{old}")] {
        let dir = tempfile::tempdir().expect("a directory");
        let server_tls = cert_dir(dir.path(), "node", &ca.pem, &ca.certify(|_| {}));
        fs::write(server_tls.join("crl.pem"), lists).expect("written");
        let server = Server::with_tls(&server_tls);

        let alert = try_certificate(&server.address, &ca.pem, &revoked).await;
        assert!(alert.contains("CertificateRevoked"), "{alert}");
    }
}

#[tokio::test]
async fn a_certificate_that_expires_while_in_use_prevents_a_restart() {
    let ca = TestCa::new("ours");
    let mut cluster = Processes::of(1, &[]);
    let now = std::time::UNIX_EPOCH.elapsed().expect("a later time");
    let end = date_time_ymd(1970, 1, 1) + now + Duration::from_secs(10);
    let own = ca.certify(|params| params.not_after = end);
    let tls = cert_dir(&cluster.tls(""), "n1", &ca.pem, &own);
    cluster.servers[0].args.extend([format!("--tls={}", tls.display()), "--tls-optional".into()]);
    cluster.spawn(0);

    eventually("the status reports it", async || {
        let failures = cluster.status(0).await?.reload_failures;
        failures.iter().any(|failure| failure.flag == "tls" && failure.prevents_start).then_some(())
    })
    .await;
    cluster.until_logged("tls.crt has expired").await;
    let series = "raftlock_reload_failed{file=\"tls\"}";
    let failed = raftlock_harness::http::metric(&cluster.http(0), series).await;
    assert_eq!(failed, 0, "no file has changed");
}

#[tokio::test]
async fn the_expiry_metric_includes_the_ca_in_use_but_no_other() {
    let [retired, current, next] =
        [2021, 2090, 2095].map(|year| TestCa::expiring("the same name", year));
    let bundle = format!("\u{feff}{}{}{}", current.pem, retired.pem, next.pem);
    let mut cluster = Processes::of(1, &[]);
    let own = current.certify(|params| params.not_after = date_time_ymd(2099, 1, 1));
    for name in ["n1", "client"] {
        cert_dir(&cluster.tls(""), name, &bundle, &own);
    }
    cluster.use_tls(0, &[]);
    cluster.spawn(0);
    cluster.ready().await;
    let page = cluster.get(0, "/metrics").await.1;
    let end = page
        .lines()
        .find_map(|line| line.strip_prefix("raftlock_tls_not_after_timestamp_seconds "));
    assert_eq!(end, Some(&*date_time_ymd(2090, 1, 1).unix_timestamp().to_string()));
}

/// Performs TLS handshakes with a client's certificate directory.
pub struct Dialer {
    config: Arc<ClientConfig>,
    address: String,
}

impl Dialer {
    pub fn new(dir: &Path, address: &str) -> Dialer {
        let config =
            TlsFiles::read(dir).and_then(|files| files.client_config()).expect("valid files");
        Dialer { config, address: address.to_owned() }
    }

    fn name() -> ServerName<'static> {
        ServerName::try_from("localhost").expect("a name")
    }

    async fn plain(&self) -> Connection {
        Box::new(TcpStream::connect(&self.address).await.expect("it listens"))
    }

    /// Connects and completes a handshake. Fails if the server closes the connection.
    pub async fn secure(&self) -> io::Result<Connection> {
        raftlock::tls::connect(self.plain().await, self.config.clone(), Dialer::name()).await
    }

    /// The bytes of a ClientHello message.
    fn hello(&self) -> Vec<u8> {
        let mut hello = Vec::new();
        let connection = ClientConnection::new(self.config.clone(), Dialer::name());
        connection.expect("a connection").write_tls(&mut hello).expect("written");
        hello
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_connections_are_closed_and_do_not_delay_other_clients() {
    stall_connections().await;
}

/// Stalls connections before, during and after their handshakes. Returns how long another client
/// then took to connect, and how much longer the server took to close the stalled connections.
pub async fn stall_connections() -> (Duration, Duration) {
    const OF_EACH_KIND: usize = 100;
    let cluster = Processes::start_with_tls(1, &[]).await;
    let dialer = Dialer::new(&cluster.tls("client"), &cluster.servers[0].listen);
    let hello = dialer.hello();
    let mut silent = Vec::new();
    // A server that waited for each handshake to time out would take 25 minutes.
    let open = async {
        for _ in 0..OF_EACH_KIND {
            for sent in [0, hello.len() / 2, hello.len()] {
                let mut connection = dialer.plain().await;
                connection.write_all(&hello[..sent]).await.expect("it is open");
                silent.push(connection);
            }
            silent.push(dialer.secure().await.expect("accepted"));
        }
    };
    soon("all are accepted", open).await;
    let began = tokio::time::Instant::now();
    let connected = client(&cluster, &cluster.tls("client")).await;
    let connecting = began.elapsed();
    let guard = connected.expect("accepted").lock("a").await.expect("granted");
    let closed = silent.iter_mut().map(|connection| async {
        // Discard the server's handshake messages until it closes the connection.
        let _ = connection.read_to_end(&mut Vec::new()).await;
    });
    soon("all are closed", join_all(closed)).await;
    assert!(guard.is_held());
    (connecting, began.elapsed() - connecting)
}

/// Takes and releases locks until the test ends. The task fails if a call does.
fn load(client: Client) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            let guard = client.lock("load").await.expect("granted");
            guard.release().await.expect("released");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
}

async fn hold(client: &Client, name: &str) -> LockGuard {
    client.lock(name).await.expect("granted")
}

/// Writes the CAs in `cas` into the `ca.crt` of each server and client.
fn trust(cluster: &Processes, cas: &[&str]) {
    let all: String = cas
        .iter()
        .map(|ca| fs::read_to_string(cluster.tls(ca).join("ca.crt")).expect("it was made"))
        .collect();
    for name in ["n1", "n2", "n3", "client"] {
        fs::write(cluster.tls(name).join("ca.crt"), &all).expect("written");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ca_takes_over_without_a_restart() {
    let cluster = Processes::start_with_tls(3, PATIENT).await;
    let old = cluster.tls("old-client");
    fs::create_dir(&old).expect("a directory");
    for file in ["ca.crt", "tls.crt", "tls.key"] {
        fs::copy(cluster.tls("client").join(file), old.join(file)).expect("copied");
    }
    let connected = client(&cluster, &cluster.tls("client")).await.expect("it has a certificate");
    let (guard, load) = (hold(&connected, "held").await, load(connected.clone()));

    cluster.certify("new");
    trust(&cluster, &["", "new"]);
    eventually("all servers use the new file", async || {
        for at in 0..3 {
            // A server checks for new files when it accepts a connection.
            cluster.status(at).await?;
        }
        (0..3).all(|at| cluster.log(at).contains("reloaded TLS certificates")).then_some(())
    })
    .await;
    for name in ["n1", "n2", "n3", "client"] {
        for file in ["tls.crt", "tls.key"] {
            fs::copy(cluster.tls("new").join(name).join(file), cluster.tls(name).join(file))
                .expect("copied");
        }
    }
    trust(&cluster, &["new"]);
    eventually("the old CA is rejected", async || {
        let rejected = client(&cluster, &old).await.err()?;
        rejected.to_string().contains("certificate").then_some(())
    })
    .await;
    cluster.hand_over(cluster.leader().await).await;
    client(&cluster, &cluster.tls("client")).await.expect("it has a new certificate");
    assert!(guard.is_held() && !load.is_finished());
    guard.release().await.expect("it was held all the time");
    load.abort();
}

/// Kubernetes updates the files of a Secret by swapping a symlink.
#[tokio::test(flavor = "multi_thread")]
async fn a_swapped_certificate_directory_is_reloaded_unless_its_files_are_invalid() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    let (dir, first) = (cluster.tls("n1"), cluster.tls("first"));
    let link_to = |target: &Path| {
        let link = cluster.tls("link");
        symlink(target, &link).expect("a link");
        fs::rename(link, &dir).expect("replaced");
    };
    fs::rename(&dir, &first).expect("moved");
    link_to(&first);
    let metric = async |name: &str| {
        let page = cluster.get(0, "/metrics").await.1;
        page.lines()
            .find_map(|line| line.strip_prefix(name))
            .expect("it is there")
            .trim()
            .to_owned()
    };
    let (end, failed) =
        ("raftlock_tls_not_after_timestamp_seconds", "raftlock_reload_failed{file=\"tls\"}");
    let before = (metric(end).await, metric(failed).await);
    assert_eq!(before.1, "0");

    let wrong = cluster.tls("wrong");
    fs::create_dir(&wrong).expect("a directory");
    for (file, from) in [("ca.crt", "first"), ("tls.crt", "first"), ("tls.key", "client")] {
        fs::copy(cluster.tls(from).join(file), wrong.join(file)).expect("copied");
    }
    link_to(&wrong);
    eventually("the metric says so", async || (metric(failed).await == "1").then_some(())).await;
    assert_eq!(metric(end).await, before.0, "the old certificate is in use");

    // The new certificate is issued at least a second after the old one, so its expiry
    // time differs.
    fs::remove_file(&dir).expect("a link");
    cluster.certify("");
    eventually("the new certificate is in use", async || {
        (metric(end).await != before.0).then_some(())
    })
    .await;
    assert_eq!(metric(failed).await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_migrates_to_tls() {
    let mut cluster = Processes::start(3, &[]).await;
    let plain = Client::connect(cluster.endpoints()).await.expect("it serves");
    let (guard, plain_load) = (hold(&plain, "plain").await, load(plain.clone()));
    cluster.certify("");
    for at in 0..3 {
        cluster.terminate(at).await;
        cluster.use_tls(at, &["--tls-optional"]);
        cluster.spawn(at);
        next_may_restart(&cluster, None).await;
    }
    let secure = client(&cluster, &cluster.tls("client")).await.expect("it has a certificate");
    assert!(guard.is_held() && !plain_load.is_finished());
    guard.release().await.expect("it was held all the time");
    plain_load.abort();

    let (guard, load) = (hold(&secure, "secure").await, load(secure.clone()));
    for at in 0..3 {
        cluster.terminate(at).await;
        cluster.use_tls(at, &[]);
        cluster.spawn(at);
        next_may_restart(&cluster, Some(&cluster.tls("client"))).await;
    }
    assert!(guard.is_held() && !load.is_finished());
    guard.release().await.expect("it was held all the time");
    load.abort();
    assert!(Client::connect(cluster.endpoints()).await.is_err(), "there is no way in without TLS");
}
