//! `raftlock cert`: creates a CA, and certificates for servers and clients.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlock_server::clock::SystemClock;
use raftlock_server::config::{client_certificate_name, peer_certificate_name};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::args::env;
use crate::output::failure::Failure;
use crate::output::print;

const DAY: Duration = Duration::from_hours(24);

/// How long certificates are valid.
const VALID: Duration = DAY.saturating_mul(365);

/// How long the CA is valid.
const CA_VALID: Duration = DAY.saturating_mul(3_650);

/// Certificates are backdated by this much, for hosts whose clocks are behind.
const SLOW_CLOCK: Duration = Duration::from_hours(1);

const EXAMPLES: &str = "\
Examples:
  # Create a CA and certificates for three servers
  raftlock cert certs --cluster-name prod --node n1.example.com,n2.example.com,n3.example.com
  # Add two client certificates, signed by the same CA
  raftlock cert certs --cluster-name prod --client billing,ops";

/// Create TLS certificates for servers and clients.
///
/// Creates one certificate directory in DIR for each server and client. Pass that
/// directory to --tls.
///
/// The first run also creates a certificate authority (CA) in DIR, valid for 10 years. Keep ca.key
/// off the servers: anyone who has it can join the cluster.
///
/// Certificates are valid for one year. To renew them, run the command again and distribute the new
/// files. Running servers and clients reload them automatically.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Directory for the CA and the certificates. Created if it does not exist.
    dir: PathBuf,
    /// Cluster name. Must match `raftlock serve --cluster-name`. Required when replacing a
    /// certificate of a non-default cluster.
    #[arg(long, value_name = "NAME", default_value = "raftlock")]
    cluster_name: String,
    /// Servers to create certificates for, by the host name or IP address that clients and peers
    /// connect to.
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    node: Vec<String>,
    /// Additional host names or IP addresses to include in each server certificate.
    ///
    /// For example, a DNS name that resolves to all servers. Wildcards such as `*.example.com`
    /// are allowed.
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', requires = "node")]
    also: Vec<String>,
    /// Clients to create certificates for, by name.
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', required_unless_present = "node")]
    client: Vec<String>,
}

/// Creates the certificates, and prints their directories.
pub fn execute(args: Args) -> Result<(), Failure> {
    check("--cluster-name", &args.cluster_name)?;
    for (flag, names) in [("--node", &args.node), ("--client", &args.client)] {
        names.iter().try_for_each(|name| check(flag, name))?;
    }
    for name in &args.also {
        check("--also", name.trim_prefix("*."))?;
    }
    if let Some(name) = args.node.iter().find(|server| args.client.contains(server)) {
        return Err(Failure::Usage(format!(
            "{name} is listed in both --node and --client; use different names"
        )));
    }

    if env::source("cluster-name").is_none() {
        args.node.iter().chain(&args.client).try_for_each(|name| check_replaceable(&args, name))?;
    }
    warn_about_other_clusters(&args);

    // Show the CA and the cluster name: a mistyped directory or a forgotten --cluster-name yields
    // certificates that the cluster rejects.
    let which = if args.dir.join("ca.key").exists() { "the existing CA" } else { "a new CA" };
    let ca = Ca::open(&args.dir)?;
    print::aside(format_args!(
        "certificates for cluster {}, signed by {which} in {}:",
        args.cluster_name,
        args.dir.display()
    ));

    for server in &args.node {
        let all =
            [&peer_certificate_name(&args.cluster_name), server, "localhost", "127.0.0.1", "::1"];
        let names: Vec<String> =
            all.into_iter().map(str::to_owned).chain(args.also.iter().cloned()).collect();
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        ca.certify(&args.dir, server, CertificateParams::new(names).map_err(failed)?, usages)?;
    }

    for client in &args.client {
        let uri = client_certificate_name(&args.cluster_name, client);
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(failed)?)];
        ca.certify(&args.dir, client, params, vec![ExtendedKeyUsagePurpose::ClientAuth])?;
    }

    Ok(())
}

/// Fails if `name` already has a certificate, but not for this cluster. Servers would reload its
/// replacement, and reject it.
fn check_replaceable(args: &Args, name: &str) -> Result<(), Failure> {
    let path = args.dir.join(name).join("tls.crt");
    let cluster = &args.cluster_name;
    if !is_for_another_cluster(&path, cluster) {
        return Ok(());
    }
    Err(Failure::Usage(format!(
        "{} does not belong to the default cluster, {cluster}; to replace it, pass your cluster's name with --cluster-name",
        path.display()
    )))
}

/// Warns if a certificate that this command keeps is for another cluster. Most likely,
/// `--cluster-name` was forgotten or mistyped, and the servers will reject the new certificates.
fn warn_about_other_clusters(args: &Args) {
    let Ok(entries) = std::fs::read_dir(&args.dir) else { return };
    let is_replaced = |name: &OsStr| args.node.iter().chain(&args.client).any(|new| **new == *name);
    let kept = entries.flatten().filter(|entry| !is_replaced(&entry.file_name()));
    let certificates = kept.map(|entry| entry.path().join("tls.crt"));

    let cluster = &args.cluster_name;
    if let Some(path) = certificates.filter(|path| is_for_another_cluster(path, cluster)).min() {
        print::aside(format_args!(
            "warning: the new certificates are for the cluster {cluster}, but {} is not; if they are meant \
             for the same cluster, rerun the command with --cluster-name set to that cluster's name",
            path.display()
        ));
    }
}

/// Whether there is a certificate at `path` that is not for a server or client of `cluster`.
fn is_for_another_cluster(path: &Path, cluster: &str) -> bool {
    let pem = raftlock::small_file::read(path).unwrap_or_default();
    let Ok(der) = CertificateDer::from_pem_slice(&pem) else { return false };

    // DER stores these names as plain ASCII.
    let contains = |text: String| der.windows(text.len()).any(|bytes| bytes == text.as_bytes());
    let client_prefix = client_certificate_name(cluster, "");
    !contains(peer_certificate_name(cluster)) && !contains(client_prefix)
}

/// Checks that `name` is safe to use in a host name and in a path.
fn check(flag: &str, name: &str) -> Result<(), Failure> {
    if flag != "--client" && name.contains(':') && name.parse::<std::net::Ipv6Addr>().is_err() {
        let hint =
            if name.starts_with('[') { "; write an IPv6 address without brackets" } else { "" };
        return Err(Failure::Usage(format!(
            "{flag}: expected a host without a port, got {name:?}{hint}"
        )));
    }

    let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_:".contains(c);
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_valid) {
        let text = format!(
            "{flag}: invalid name {name:?}; use letters, digits, dots, dashes and underscores, with no leading dot"
        );
        return Err(Failure::Usage(text));
    }
    Ok(())
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::Other(error.to_string())
}

struct Ca {
    /// The content of `ca.crt`.
    certificates: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Reads the CA in `directory`, or creates a new CA there.
    fn open(directory: &Path) -> Result<Ca, Failure> {
        let ca_crt = directory.join("ca.crt");
        let ca_key = directory.join("ca.key");
        let read = |path: &Path| {
            let read = raftlock::small_file::read_to_string(path);
            read.map_err(|error| Failure::Other(format!("cannot read {}: {error}", path.display())))
        };

        if !ca_crt.exists() && !ca_key.exists() {
            std::fs::create_dir_all(directory).map_err(|error| cannot_write(directory, &error))?;
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
            write(&ca_key, &key.serialize_pem(), 0o600)?;
        }

        // Discard the parser's error, which may quote the private key.
        let unreadable = |_| {
            Failure::Other(format!("{} is not a key created by `raftlock cert`", ca_key.display()))
        };
        let key = KeyPair::from_pem(&read(&ca_key)?).map_err(unreadable)?;
        if !ca_crt.exists() {
            let certificate = Ca::params(&key).self_signed(&key).map_err(failed)?;
            write(&ca_crt, &certificate.pem(), 0o644)?;
        }

        Ok(Ca { certificates: read(&ca_crt)?, issuer: Issuer::new(Ca::params(&key), key) })
    }

    /// The parameters of the CA certificate. Its subject name is derived from the key, for two
    /// reasons. Later runs can reconstruct the name without parsing `ca.crt`. And different CAs get
    /// different names, which TLS needs to find a certificate's CA.
    fn params(key: &KeyPair) -> CertificateParams {
        // Use four bytes of the public key. Skip the first byte, which is a constant format tag.
        let id: String =
            key.public_key_raw()[1..5].iter().map(|byte| format!("{byte:02x}")).collect();

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("RaftLock CA {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        valid_for(&mut params, CA_VALID);
        params
    }

    /// Issues a certificate, and writes it to the subdirectory `name` in the layout
    /// that --tls expects.
    fn certify(
        &self,
        directory: &Path,
        name: &str,
        mut params: CertificateParams,
        usages: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<(), Failure> {
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        valid_for(&mut params, VALID);

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let is_signed = raftlock::tls::is_signed_by(&certificate.pem(), &self.certificates);
        if !is_signed.map_err(|error| Failure::Other(error.to_string()))? {
            let text = "do not match, or were not created by `raftlock cert`";
            return Err(Failure::Other(format!(
                "{}: ca.crt and ca.key {text}",
                directory.display()
            )));
        }

        let directory = directory.join(name);
        std::fs::create_dir_all(&directory).map_err(|error| cannot_write(&directory, &error))?;
        write(&directory.join("ca.crt"), &self.certificates, 0o644)?;
        write(&directory.join("tls.key"), &key.serialize_pem(), 0o600)?;
        write(&directory.join("tls.crt"), &certificate.pem(), 0o644)?;
        print::line(directory.display())
    }
}

fn valid_for(params: &mut CertificateParams, time: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(SystemClock::shared().unix_seconds());
    params.not_before = now - SLOW_CLOCK;
    params.not_after = now + time;
}

/// Replaces a file atomically, so that no reader sees a partial file.
fn write(path: &Path, content: &str, mode: u32) -> Result<(), Failure> {
    let new = path.with_extension("new");
    let _ = mode; // Unused on Windows, where a file inherits its directory's permissions.
    let written = || -> io::Result<()> {
        let _ = std::fs::remove_file(&new);
        let mut options = std::fs::File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
        let mut file = options.write(true).create_new(true).open(&new)?;
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, path)
    };
    written().map_err(|error| cannot_write(path, &error))
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::Other(format!("cannot write {}: {error}", path.display()))
}
