//! Parses `host:port` addresses.

/// The host of `host:port`, without the brackets of an IPv6 address. Not part of the stable API.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}
