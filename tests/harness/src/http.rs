//! A minimal HTTP/1 client for testing the probe and metrics endpoints.

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Sends `GET path`, and returns the status code and the body.
pub async fn get(address: &str, path: &str) -> (u16, String) {
    ask(TcpStream::connect(address).await.expect("it listens"), "GET", path).await
}

/// Like [`get`], with any method and on an existing connection, which is closed afterwards.
pub async fn ask(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
) -> (u16, String) {
    let request = format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("it reads");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("it responds");
    let (head, text) = response.split_once("\r\n\r\n").expect("an HTTP/1 response");
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.expect("a status code"), text.to_owned())
}

/// The value of one series in `/metrics`.
pub async fn metric(address: &str, series: &str) -> u64 {
    let (_, page) = get(address, "/metrics").await;
    let value =
        page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {series} in {page}"))
}
