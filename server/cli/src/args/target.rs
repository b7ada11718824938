//! The global flags that select the servers and identify the caller. They can go before or after
//! the subcommand.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use raftlock::auth_token::{AuthToken, TOKEN_BYTES_MAX, TokenSource};
use raftlock::environment::ClientEnvironment;
use raftlock::tls::{self, TlsConfig, TlsDirectory, TlsFiles};
use raftlock::{Client, ClientBuilder};
use raftlock_server::auth::TOKEN_PREFIX;
use raftlock_server::host;

use crate::args::env::{AUTH_TOKEN, GENERATED_OWNER};
use crate::output::failure::Failure;

/// The servers to connect to, and the caller's identity.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Servers")]
pub struct Target {
    /// Comma-separated server addresses, each as HOST:PORT.
    ///
    /// The servers are tried in order. List all of them, or use a DNS name that resolves to all of
    /// them, so that the command still works when one is down.
    #[arg(long, global = true, value_name = "A,B,C", value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// Server host, used when --endpoints is not set.
    #[arg(long, global = true, value_name = "HOST", default_value = "localhost")]
    host: String,
    /// Server port, used when --endpoints is not set.
    #[arg(long, global = true, value_name = "PORT", default_value = "50051", value_parser = port)]
    port: u16,
    /// Connect over TLS, using this certificate directory.
    ///
    /// DIR contains ca.crt, the CA that signed the server certificates. For mTLS, it also contains
    /// your client certificate and key, tls.crt and tls.key. `raftlock cert` creates such
    /// directories.
    #[arg(long, global = true, value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// Authenticate with the auth token in this file.
    ///
    /// `raftlock token` generates auth tokens. Instead of using a file, you can set
    /// RAFTLOCK_AUTH_TOKEN to the auth token itself.
    #[arg(long, global = true, value_name = "FILE")]
    auth_token_file: Option<PathBuf>,
    /// Owner name, which other clients see as the lock's holder. Default: HOST:PID for `run`,
    /// `once`, `elect` and `hold`, $USER@HOST for `revoke` and `dashboard` if $USER is set, and
    /// otherwise cli-client.
    ///
    /// Anyone who passes the same owner name can renew and release the locks that you acquired
    /// with `lock`. Without --id, only commands in the same session on the same host or container can.
    ///
    /// `run`, `once` and `elect` pass the owner name to their command in RAFTLOCK_ID. If they
    /// have generated that name, the limit to one session still applies.
    #[arg(
        long,
        global = true,
        value_name = "OWNER",
        default_value = "cli-client",
        hide_default_value = true
    )]
    pub id: String,
    /// Whether `id` was given.
    #[arg(skip)]
    pub has_id: bool,
    /// Whether the user has chosen `id`. Otherwise several scripts may share it, because it is the
    /// default, or an enclosing `run` has generated it.
    #[arg(skip)]
    pub has_chosen_id: bool,
    /// Whether the servers were given on the command line.
    #[arg(skip)]
    pub is_named: bool,
    /// Opens the connections, over TLS if `--tls` is set.
    #[arg(skip = ClientEnvironment::production())]
    pub environment: ClientEnvironment,
    #[arg(skip)]
    certificates: Option<Arc<TlsDirectory<TlsConfig>>>,
}

/// Hides the global flags in the help of `serve`, which uses none of them and has its own `--tls`.
pub fn hidden_from_serve(program: Command) -> Command {
    let unused = program.get_arguments().filter(|flag| flag.get_id() != "tls");
    let hidden: Vec<Arg> = unused.map(|flag| flag.clone().hide(true)).collect();
    program.mut_subcommand("serve", |serve| serve.args(hidden))
}

/// Parses a port number. Also accepts `tcp://ADDRESS:PORT`, because Kubernetes sets RAFTLOCK_PORT
/// to such a value in every container of a namespace that has a service named `raftlock`.
fn port(text: &str) -> Result<u16, String> {
    let number = match text.strip_prefix("tcp://") {
        Some(address) => address.rsplit_once(':').map_or("", |(_, port)| port),
        None => text,
    };
    match number.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err("expected a port number from 1 to 65535".to_owned()),
    }
}

impl Target {
    /// Determines the servers, at least one, as `host:port`. The command line overrides the
    /// environment. On the command line, `--endpoints` cannot be combined with `--host`
    /// or `--port`.
    pub fn settled(self, matches: &ArgMatches) -> Result<Target, Failure> {
        let is_given = |flag| matches.value_source(flag) == Some(ValueSource::CommandLine);
        let has_host_or_port = is_given("host") || is_given("port");
        if is_given("endpoints") && has_host_or_port {
            return Err(Failure::Usage(
                "--endpoints cannot be combined with --host or --port".into(),
            ));
        }

        let has_tls = self.tls.is_some();
        let mut endpoints = Vec::new();
        if !has_host_or_port {
            let trimmed = self.endpoints.iter().map(|given| given.trim());
            for endpoint in trimmed.filter(|given| !given.is_empty()) {
                endpoints.push(address(endpoint, has_tls)?);
            }
        }
        if endpoints.is_empty() {
            let host = match self.host.parse() {
                Ok(std::net::IpAddr::V6(address)) => format!("[{address}]"),
                _ => self.host.clone(),
            };
            endpoints.push(address(&format!("{host}:{}", self.port), has_tls)?);
        }

        let token = self.token()?;
        let mut environment = self.environment;
        environment.resolve = environment.resolve.map(raftlock_server::cached_resolver);
        let mut certificates = None;
        if let Some(directory) = &self.tls {
            let directory = TlsDirectory::open(directory, TlsFiles::client_config);
            let directory = directory.map_err(|error| Failure::Usage(format!("--tls {error}")))?;
            environment.dial = tls::over(environment.dial, directory.clone());
            certificates = Some(directory);
        }
        environment.auth_token = token.map(|token| AuthToken::new(token, has_tls));

        let has_id =
            matches.value_source("id").is_some_and(|source| source != ValueSource::DefaultValue);
        let is_generated = std::env::var(GENERATED_OWNER).is_ok_and(|owner| owner == self.id);
        let has_chosen_id = is_given("id") || (has_id && !is_generated);

        let is_named = has_host_or_port || is_given("endpoints");
        Ok(Target { endpoints, has_id, has_chosen_id, is_named, environment, certificates, ..self })
    }

    /// Why the auth token or the certificates could not be reloaded, if the last attempt has failed.
    #[cfg(unix)]
    pub fn reload_failure(&self) -> Option<String> {
        let of_token = self.environment.auth_token.as_ref().and_then(AuthToken::reload_failure);
        of_token.or_else(|| self.certificates.as_ref()?.reload_failure())
    }

    /// The auth token to send. A token file is validated here, because a missing file would later
    /// look like unreachable servers.
    fn token(&self) -> Result<Option<TokenSource>, Failure> {
        if let Some(file) = &self.auth_token_file {
            let wrong = |why: String| Failure::Usage(format!("--auth-token-file: {why}"));
            let path = file.display();
            if path.to_string().starts_with(TOKEN_PREFIX) {
                return Err(wrong(format!(
                    "expected a file path, got an auth token; to pass the auth token itself, set {AUTH_TOKEN}"
                )));
            }

            let token = raftlock_server::read_text(file).map_err(|error| match error.kind() {
                ErrorKind::FileTooLarge | ErrorKind::InvalidData => {
                    wrong(format!("{path}: {error}"))
                }
                // A path that cannot be opened may be a JWT.
                _ => wrong(format!("cannot read the file: {error}")),
            })?;
            check_token(&token).map_err(|why| wrong(format!("{path}: {why}")))?;

            // The SDK rereads a file for each connection, to pick up a rotated auth token. A pipe
            // can be read only once.
            let is_read_again = file.is_file();
            return Ok(Some(if is_read_again {
                TokenSource::File { path: file.clone(), read: raftlock_server::read_text }
            } else {
                TokenSource::Text(token.into())
            }));
        }

        let Some(token) = std::env::var(AUTH_TOKEN).ok().filter(|token| !token.is_empty()) else {
            return Ok(None);
        };
        check_token(&token).map_err(|why| Failure::Usage(format!("{AUTH_TOKEN}: {why}")))?;
        Ok(Some(TokenSource::Text(token.into())))
    }

    /// A copy with other endpoints, which must already be valid.
    pub fn with(&self, endpoints: Vec<String>) -> Target {
        Target { endpoints, ..self.clone() }
    }

    /// The owner of a lock that this process holds while a command runs.
    pub fn owner(&self) -> String {
        if self.has_id { self.id.clone() } else { raftlock::default_owner() }
    }

    /// The name under which revocations are recorded: `--id` if it was given, otherwise USER@HOST.
    pub fn person(&self) -> String {
        let user =
            ["USER", "LOGNAME", "USERNAME"].into_iter().find_map(|name| std::env::var(name).ok());
        match user.filter(|user| !self.has_id && !user.is_empty()) {
            Some(user) => format!("{user}@{}", host::host_name()),
            None => self.id.clone(),
        }
    }

    /// The SDK's client for these servers.
    pub fn client(&self) -> ClientBuilder {
        Client::builder().endpoints(&self.endpoints).environment(self.environment.clone())
    }
}

/// Rejects common copy-and-paste mistakes in an auth token. No valid auth token looks like these.
fn check_token(token: &str) -> Result<(), &'static str> {
    let token = token.trim();
    match token.chars().next() {
        None => Err("the auth token is empty"),
        Some('"' | '\'') => Err("remove the quotes around the auth token"),
        _ if token.contains(char::is_whitespace) => {
            Err("expected only the auth token, without `Bearer` or any other text")
        }
        _ if token.len() > TOKEN_BYTES_MAX => Err("the auth token exceeds the limit of 15 KiB"),
        _ => Ok(()),
    }
}

/// Parses an endpoint as the SDK does, so that an invalid endpoint is reported before any request
/// is sent.
fn address(endpoint: &str, has_tls: bool) -> Result<String, Failure> {
    raftlock::address(endpoint, has_tls).map_err(|error| Failure::Usage(error.to_string()))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches, Parser};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        target: Target,
    }

    fn addresses(flags: &[&str]) -> Vec<String> {
        let matches = Line::command().get_matches_from(std::iter::once(&"raftlock").chain(flags));
        let line = Line::from_arg_matches(&matches).expect("valid");
        line.target.settled(&matches).expect("valid").endpoints
    }

    #[test]
    fn host_and_port_default_to_localhost_50051() {
        assert_eq!(addresses(&[]), ["localhost:50051"]);
        assert_eq!(addresses(&["--host", "example", "--port", "8080"]), ["example:8080"]);
        assert_eq!(addresses(&["--host", "example"]), ["example:50051"]);
        assert_eq!(addresses(&["--port", "8080"]), ["localhost:8080"]);
        assert_eq!(addresses(&["--host", "::1"]), ["[::1]:50051"]);
        assert_eq!(addresses(&["--endpoints", "a:1,http://b:2"]), ["a:1", "b:2"]);
    }

    #[test]
    fn an_endpoint_is_host_and_port_with_an_optional_scheme() {
        assert_eq!(address("n1:50051", false).ok().as_deref(), Some("n1:50051"));
        assert_eq!(address("http://n1:50051/", false).ok().as_deref(), Some("n1:50051"));
        assert_eq!(address("HTTP://n1:50051", false).ok().as_deref(), Some("n1:50051"));
        assert_eq!(address("[::1]:50051", false).ok().as_deref(), Some("[::1]:50051"));
        for wrong in ["n1", "https://n1:1", "n1:0", "n1:1/x", "a@n1:1", ":1", "n 1:1"] {
            assert!(address(wrong, false).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_auth_token_with_quotes_or_extra_text_is_rejected() {
        assert_eq!(check_token("rlk_1\n"), Ok(()));
        assert_eq!(check_token(&"a".repeat(15 << 10)), Ok(()));
        assert!(
            check_token(&"a".repeat((15 << 10) + 1)).is_err_and(|error| error.contains("15 KiB"))
        );
        for wrong in ["", "\n", "\"rlk_1\"", "'rlk_1'", "Bearer rlk_1", "rlk_1\nrlk_2"] {
            assert!(check_token(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_kubernetes_service_url_is_accepted_as_a_port() {
        assert_eq!(port("50051"), Ok(50051));
        assert_eq!(port("tcp://10.0.0.7:50051"), Ok(50051));
        assert!(port("0").is_err() && port("tcp://x").is_err() && port("http").is_err());
    }
}
