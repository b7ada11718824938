//! A minimal RESP2 client, and the scripts that lock libraries send.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Deletes `KEYS[1]` if its value is `ARGV[1]`.
pub const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end return redis.call('DEL', KEYS[1])";

/// Sets the TTL of `KEYS[1]` to `ARGV[2]` milliseconds if its value is `ARGV[1]`.
pub const EXTEND: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end return redis.call('PEXPIRE', KEYS[1], ARGV[2])";

/// `SET NX` as a script that reads first, with the same replies.
pub const ACQUIRE: &str = "if redis.call('EXISTS', KEYS[1]) == 1 then return false end \
                           return redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])";

/// Replies 1 if it acquires the lock, and 2 if it renews a hold that already has the
/// client's value.
pub const REENTER: &str = "local value = redis.call('GET', KEYS[1]) if value and value ~= ARGV[1] then return 0 end \
                       redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) return value and 2 or 1";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Okay,
    Nil,
    Integer(i64),
    Text(String),
    Error(String),
}

pub struct RedisConnection(BufReader<TcpStream>);

impl RedisConnection {
    pub async fn open(address: &str) -> io::Result<RedisConnection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(RedisConnection(BufReader::new(stream)))
    }

    pub async fn call(&mut self, words: &[&str]) -> io::Result<Reply> {
        self.send(words).await?;
        self.receive().await
    }

    pub async fn send(&mut self, words: &[&str]) -> io::Result<()> {
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            request += &format!("${}\r\n{word}\r\n", word.len());
        }
        self.0.write_all(request.as_bytes()).await
    }

    /// Closes the sending side. To the gateway, the client has left.
    pub async fn hang_up(&mut self) -> io::Result<()> {
        self.0.shutdown().await
    }

    /// Waits for the start of a reply. Unlike [`receive`](Self::receive), this is cancel safe.
    pub async fn readable(&mut self) {
        let _ = self.0.fill_buf().await;
    }

    pub async fn receive(&mut self) -> io::Result<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(match line.split_at(1) {
            ("+", "OK") => Reply::Okay,
            ("$" | "*", "-1") => Reply::Nil,
            ("-", message) => Reply::Error(message.to_owned()),
            (":", number) => Reply::Integer(number.parse().expect("an integer")),
            ("$", length) => {
                let length: usize = length.parse().expect("a length");
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).await?;
                Reply::Text(String::from_utf8_lossy(&text[..length]).into_owned())
            }
            _ => panic!("unexpected reply: {line}"),
        })
    }
}
