//! Endpoint parsing, and a client's validated configuration.

use std::time::Duration;

use crate::error::Error;
use crate::events::queue::{EventHook, EventSender};
use crate::system::environment::ClientEnvironment;

/// A set of server endpoints, built from a comma-separated string or a list. Each endpoint is
/// `host:port`, optionally prefixed with `http://`, or with `https://` if the client uses TLS.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let (n1, n2) = (cluster.address(0), cluster.address(0));
/// use raftlock::{Client, Endpoints};
///
/// for servers in [Endpoints::from(format!("{n1}, http://{n2}")), Endpoints::from(&vec![n1, n2])] {
///     assert!(Client::connect(servers).await.is_ok());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Endpoints(Vec<String>);

impl From<&str> for Endpoints {
    fn from(list: &str) -> Endpoints {
        Endpoints(vec![list.to_owned()])
    }
}

impl From<String> for Endpoints {
    fn from(list: String) -> Endpoints {
        Endpoints(vec![list])
    }
}

impl From<&String> for Endpoints {
    fn from(list: &String) -> Endpoints {
        Endpoints(vec![list.clone()])
    }
}

impl<S: AsRef<str>> From<&[S]> for Endpoints {
    fn from(list: &[S]) -> Endpoints {
        Endpoints(list.iter().map(|endpoint| endpoint.as_ref().to_owned()).collect())
    }
}

impl<S: AsRef<str>> From<Vec<S>> for Endpoints {
    fn from(list: Vec<S>) -> Endpoints {
        Endpoints::from(list.as_slice())
    }
}

impl<S: AsRef<str>> From<&Vec<S>> for Endpoints {
    fn from(list: &Vec<S>) -> Endpoints {
        Endpoints::from(list.as_slice())
    }
}

impl<S: AsRef<str>, const N: usize> From<[S; N]> for Endpoints {
    fn from(list: [S; N]) -> Endpoints {
        Endpoints::from(list.as_slice())
    }
}

impl Endpoints {
    /// Returns the `host:port` of each endpoint, in the order given and without duplicates.
    pub(crate) fn addresses(&self, tls: bool) -> Result<Vec<String>, Error> {
        let endpoints = self.0.iter().flat_map(|list| list.split(',')).map(str::trim);
        let mut addresses = Vec::new();
        for endpoint in endpoints.filter(|endpoint| !endpoint.is_empty()) {
            let address = address(endpoint, tls)?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }

        if addresses.is_empty() {
            return Err(Error::InvalidArgument(
                "no endpoints given; specify at least one host:port".into(),
            ));
        }
        Ok(addresses)
    }
}

/// Parses an endpoint into `host:port`, or fails with [`Error::InvalidArgument`]. Set `tls` if the
/// client uses TLS. The CLI calls this to validate an endpoint before creating a client. Not part
/// of the stable API.
#[doc(hidden)]
pub fn address(endpoint: &str, tls: bool) -> Result<String, Error> {
    // This error omits the endpoint, which may contain a password.
    if endpoint.contains('@') {
        let text = "endpoints must not contain credentials (@); use host:port";
        return Err(Error::InvalidArgument(text.to_owned()));
    }

    let rejected = |why: &str| Error::InvalidArgument(format!("endpoint {endpoint:?} {why}"));
    let wrong = |why: &str| rejected(&format!("{why}; expected host:port"));

    let (scheme, address) = endpoint.split_once("://").unwrap_or(("", endpoint));
    // Schemes are case-insensitive (RFC 3986, 3.1).
    match (scheme.to_ascii_lowercase().as_str(), tls) {
        ("", _) | ("http", false) | ("https", true) => {}
        ("http", true) => {
            return Err(rejected("uses http://, but the client is configured for TLS"));
        }
        ("https", false) => {
            return Err(rejected("requires TLS; set a certificate directory containing ca.crt"));
        }
        _ => return Err(wrong("is invalid")),
    }

    let address = address.trim_suffix('/');
    let authority: http::uri::Authority = address.parse().map_err(|_| wrong("is invalid"))?;
    if authority.host().is_empty() {
        return Err(wrong("is invalid"));
    }
    match authority.port_u16() {
        Some(1..) => Ok(address.to_owned()),
        _ => Err(wrong("has no valid port")),
    }
}

#[derive(Debug)]
pub(crate) struct ClientConfig {
    pub endpoints: Vec<String>,
    pub owner: String,
    pub default_ttl: Duration,
    pub default_max_hold: Option<Duration>,
    pub hook: Option<EventHook>,
    pub event_queues: Vec<EventSender>,
    pub connect_timeout: Duration,
    /// Whether the connect timeout starts only after the first DNS lookups have completed.
    pub waits_for_dns: bool,
    pub environment: ClientEnvironment,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed_from_strings_and_lists() {
        let addresses = |endpoints: Endpoints| endpoints.addresses(false).unwrap();
        assert_eq!(addresses("http://n1:50051, n2:50051,".into()), ["n1:50051", "n2:50051"]);
        assert_eq!(addresses(["n1:1", "http://n1:1/", "[::1]:2"].into()), ["n1:1", "[::1]:2"]);
        let list = vec!["127.0.0.1:50051".to_owned()];
        assert_eq!(addresses((&list).into()), ["127.0.0.1:50051"]);
        assert_eq!(addresses(list.into()), ["127.0.0.1:50051"]);
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        for wrong in [
            "",
            " , ",
            "n1",
            "https://n1:1",
            "n1:",
            "n1:0",
            "n1:99999",
            "n1:1/path",
            "u@n1:1",
            ":1",
        ] {
            let error = Endpoints::from(wrong).addresses(false).unwrap_err();
            assert!(matches!(error, Error::InvalidArgument(_)), "{wrong:?}: {error}");
        }
    }

    #[test]
    fn the_scheme_must_match_the_tls_setting() {
        assert_eq!(address("HTTPS://n1:1", true).unwrap(), "n1:1");
        assert_eq!(address("n1:1", true).unwrap(), "n1:1");
        assert!(address("https://n1:1", false).unwrap_err().to_string().contains("requires TLS"));
        assert!(address("http://n1:1", true).unwrap_err().to_string().contains("uses http://"));
    }
}
