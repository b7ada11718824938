//! The Redis protocol: requests are arrays of bulk strings, and replies are RESP2 or RESP3.
//!
//! Inline commands (plain lines of text) are accepted only for health checks. Any other line closes
//! the connection. Otherwise a web page could make a browser send an HTTP request to this port,
//! with commands in its body.

use std::fmt::Display;
use std::io::Write;
use std::ops::Range;

use bytes::{Buf, BytesMut};

use crate::rejection::Rejection;

/// The largest request: room for the largest script and its arguments.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The maximum number of [`Word`]s in a request: enough for a script with 64 keys and a few
/// arguments for each.
pub const WORDS_MAX: usize = 256;

/// The maximum number of digits in a length: more than any valid length needs, but too few
/// to overflow.
const DIGITS_MAX: usize = 9;

/// The commands that load balancers and health check scripts send as a plain line of text.
const INLINE_COMMANDS: [&[u8]; 4] = [b"ping", b"auth", b"info", b"quit"];

/// A command or one of its arguments.
pub type Word = Vec<u8>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Nil,
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Array(Vec<Reply>),
    Map(Vec<(&'static str, Reply)>),
}

impl Reply {
    pub fn ok() -> Reply {
        Reply::Status("OK".to_owned())
    }

    pub fn text(text: impl Into<String>) -> Reply {
        Reply::Bulk(text.into().into_bytes())
    }

    /// Appends the reply to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let one_line = |text: &str| text.replace(['\r', '\n'], " ");
        match self {
            Reply::Nil if protocol == Protocol::Resp3 => write_line(out, '_', ""),
            Reply::Nil => write_line(out, '$', -1),
            Reply::Status(text) => write_line(out, '+', one_line(text)),
            Reply::Error(text) => write_line(out, '-', one_line(text)),
            Reply::Integer(number) => write_line(out, ':', number),
            Reply::Bulk(bytes) => {
                write_line(out, '$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            Reply::Array(items) => {
                write_line(out, '*', items.len());
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Reply::Map(fields) => {
                match protocol {
                    Protocol::Resp2 => write_line(out, '*', 2 * fields.len()),
                    Protocol::Resp3 => write_line(out, '%', fields.len()),
                }
                for (name, value) in fields {
                    Reply::text(*name).encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
        }
    }
}

fn write_line(out: &mut Vec<u8>, marker: char, value: impl Display) {
    write!(out, "{marker}{value}\r\n").expect("writing to a vector cannot fail");
}

/// Parses an integer as strictly as Redis does: no plus sign, spaces or leading zeros.
pub fn integer(word: &[u8]) -> Result<i64, Rejection> {
    let is_canonical = matches!(word, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if is_canonical
        && let Ok(text) = str::from_utf8(word)
        && let Ok(number) = text.parse()
    {
        return Ok(number);
    }
    Err(Rejection::Malformed("value is not an integer or out of range".to_owned()))
}

/// The name of a command or an option, in lowercase.
pub fn keyword(word: &[u8]) -> String {
    /// Longer than any name that the gateway knows.
    const BYTES_MAX: usize = 32;
    let printable = |byte: &u8| {
        if byte.is_ascii_graphic() { char::from(byte.to_ascii_lowercase()) } else { '?' }
    };
    word.iter().take(BYTES_MAX).map(printable).collect()
}

/// Splits a connection's input into requests. Remembers how far it has scanned, so its cost is
/// linear however the input arrives.
#[derive(Default)]
pub struct Framer {
    scanned: usize,
    /// How many words of the current request remain to be scanned. `None` until its `*COUNT` line
    /// has been read.
    missing: Option<usize>,
    /// The byte ranges of the words scanned so far.
    words: Vec<Range<usize>>,
}

impl Framer {
    /// Removes the first request from `input`, if it is complete. A request has at least one word.
    ///
    /// # Errors
    /// The input is malformed, or declares more than `bytes_max` bytes. The connection cannot be
    /// used any further.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Vec<Word>>, Rejection> {
        if input.first().is_some_and(|first| *first != b'*') {
            return self.next_inline(input, bytes_max);
        }

        while self.missing != Some(0) {
            let marker = if self.missing.is_none() { b'*' } else { b'$' };
            let Some((length, header_bytes)) = header(&input[self.scanned..], marker)? else {
                return Ok(None);
            };
            let Some(missing) = self.missing else {
                if !(1..=WORDS_MAX).contains(&length) {
                    let why = format!(
                        "a request must have 1 to {WORDS_MAX} arguments, including the command, got {length}"
                    );
                    return Err(Rejection::Refused(why));
                }
                self.scanned = header_bytes;
                self.missing = Some(length);
                continue;
            };

            let end = self.scanned + header_bytes + length + 2;
            if end > bytes_max {
                let why =
                    format!("a request may have at most {bytes_max} bytes, got at least {end}");
                return Err(Rejection::Refused(why));
            }
            match input.get(end - 2..end) {
                None => return Ok(None),
                Some(b"\r\n") => {
                    self.words.push(self.scanned + header_bytes..end - 2);
                    self.scanned = end;
                    self.missing = Some(missing - 1);
                }
                Some(_) => return Err(malformed()),
            }
        }

        let words = self.words.drain(..).map(|word| input[word].to_vec()).collect();
        input.advance(std::mem::take(&mut self.scanned));
        self.missing = None;
        Ok(Some(words))
    }

    fn next_inline(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Vec<Word>>, Rejection> {
        let may_be = |name: &&[u8]| {
            name.iter().zip(input.iter()).all(|(one, other)| one.eq_ignore_ascii_case(other))
        };
        if !INLINE_COMMANDS.iter().any(may_be) {
            return Err(malformed());
        }

        let unscanned = input.get(self.scanned..input.len().min(bytes_max)).unwrap_or_default();
        let Some(end) = unscanned.iter().position(|byte| *byte == b'\n') else {
            self.scanned += unscanned.len();
            return if self.scanned < bytes_max { Ok(None) } else { Err(malformed()) };
        };

        let line = input.split_to(std::mem::take(self).scanned + end + 1);
        let words = line[..].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        Ok(Some(words.take(WORDS_MAX).map(<[u8]>::to_vec).collect()))
    }
}

/// Reads a line such as `$12\r\n`. Returns the number in it and the line's size in bytes, or `None`
/// if it is incomplete.
fn header(input: &[u8], marker: u8) -> Result<Option<(usize, usize)>, Rejection> {
    let Some((first, rest)) = input.split_first() else { return Ok(None) };
    let digits = rest.iter().take(DIGITS_MAX).take_while(|byte| byte.is_ascii_digit()).count();
    match &rest[digits..] {
        _ if *first != marker => Err(malformed()),
        [] | [b'\r'] => Ok(None),
        [b'\r', b'\n', ..] if digits > 0 => {
            let number = rest[..digits]
                .iter()
                .fold(0, |number, digit| number * 10 + usize::from(digit - b'0'));
            Ok(Some((number, digits + 3)))
        }
        _ => Err(malformed()),
    }
}

fn malformed() -> Rejection {
    let why = "protocol error: a request must be a RESP array of bulk strings; use a Redis client, with TLS only if the gateway has --listen-tls";
    Rejection::Refused(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(reply: &Reply, protocol: Protocol) -> Vec<u8> {
        let mut out = Vec::new();
        reply.encode(protocol, &mut out);
        out
    }

    fn request(words: &[Word]) -> Vec<u8> {
        encoded(&Reply::Array(words.iter().cloned().map(Reply::Bulk).collect()), Protocol::Resp2)
    }

    /// Feeds the input in pieces. Returns the requests, and whether the rest was rejected.
    fn parse(input: &[u8], mut piece: impl FnMut() -> usize) -> (Vec<Vec<Word>>, bool) {
        let (mut framer, mut buffer, mut requests, mut rest) =
            (Framer::default(), BytesMut::new(), Vec::new(), input);
        loop {
            match framer.next(&mut buffer, 1_000) {
                Ok(Some(words)) => requests.push(words),
                Err(_) => return (requests, true),
                Ok(None) if rest.is_empty() => return (requests, false),
                Ok(None) => {
                    assert!(
                        buffer.len() <= 1_000 + DIGITS_MAX + 3,
                        "an incomplete request is bounded"
                    );
                    let (now, later) = rest.split_at(piece().min(rest.len()));
                    buffer.extend_from_slice(now);
                    rest = later;
                }
            }
        }
    }

    /// Takes one request from `input`, and panics unless it is well-formed.
    fn naive(input: &mut &[u8]) -> Vec<Word> {
        fn length(input: &mut &[u8], marker: char) -> usize {
            let mut line = String::new();
            std::io::BufRead::read_line(input, &mut line).unwrap();
            line.strip_prefix(marker).unwrap().strip_suffix("\r\n").unwrap().parse().unwrap()
        }

        let mut words = Vec::new();
        for _ in 0..length(input, '*') {
            let bytes = length(input, '$');
            words.push(input[..bytes].to_vec());
            *input = input[bytes..].strip_prefix(b"\r\n").unwrap();
        }
        words
    }

    #[test]
    fn parsing_fuzzed_input_is_independent_of_chunking_and_matches_a_naive_parser() {
        const BYTES: &[u8] = b"*$\r\n-+:_%0123456789a\0\xff";
        for seed in 0..5_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let word = |random: &mut fastrand::Rng| {
                (0..random.usize(..20)).map(|_| BYTES[random.usize(..BYTES.len())]).collect()
            };
            let sent: Vec<Vec<Word>> = (0..3)
                .map(|_| (0..random.usize(1..5)).map(|_| word(&mut random)).collect())
                .collect();
            let mut input: Vec<u8> = sent.iter().flat_map(|words| request(words)).collect();
            assert_eq!(parse(&input, || random.usize(1..9)), (sent, false), "seed {seed}");

            for _ in 0..random.usize(1..4) {
                let (at, byte) = (random.usize(..input.len()), BYTES[random.usize(..BYTES.len())]);
                match random.u8(..4) {
                    0 => input[at] = byte,
                    1 => input.insert(at, byte),
                    2 => drop(input.splice(at..at, vec![byte; random.usize(..2_000)])),
                    _ => drop(input.drain(at..=at)),
                }
            }
            let whole = parse(&input, || usize::MAX);
            assert_eq!(parse(&input, || random.usize(1..9)), whole, "seed {seed}");
            let mut rest = &input[..];
            for words in whole.0 {
                assert_eq!(words, naive(&mut rest), "seed {seed}");
            }
        }
    }

    #[test]
    fn nesting_and_large_lengths_are_rejected_from_their_header() {
        for input in [
            "*1\r\n*",
            "*257\r\n",
            "*0\r\n",
            "*-",
            "*1\r\n$-",
            "*1\r\n$999\r\n",
            "*1\r\n$9999999999",
            "PO",
            "GET /",
            "*\r\n",
        ] {
            assert_eq!(parse(input.as_bytes(), || 1), (Vec::new(), true), "{input:?}");
        }
    }

    #[test]
    fn only_health_checks_can_be_inline() {
        let input =
            [&b"PING\r\ninfo  replication\n"[..], &request(&[b"x".to_vec()]), b"SET k v\r\n"]
                .concat();
        let words = |line: &str| line.split(' ').map(Word::from).collect::<Vec<_>>();
        assert_eq!(
            parse(&input, || 1),
            (["PING", "info replication", "x"].map(words).to_vec(), true)
        );
        assert_eq!(parse(&b"ping".repeat(300), || 7), (Vec::new(), true));
    }

    #[test]
    fn replies_are_encoded_for_each_protocol() {
        let reply = Reply::Map(vec![(
            "a",
            Reply::Array(vec![Reply::Nil, Reply::Error("X a\r\n+OK".to_owned())]),
        )]);
        assert_eq!(
            encoded(&reply, Protocol::Resp2),
            b"*2\r\n$1\r\na\r\n*2\r\n$-1\r\n-X a  +OK\r\n"
        );
        assert_eq!(encoded(&reply, Protocol::Resp3), b"%1\r\n$1\r\na\r\n*2\r\n_\r\n-X a  +OK\r\n");
        for number in [0, -1, 999_999_999_999_999_999, i64::MAX, i64::MIN] {
            assert_eq!(
                encoded(&Reply::Integer(number), Protocol::Resp2),
                format!(":{number}\r\n").as_bytes()
            );
        }
    }
}
