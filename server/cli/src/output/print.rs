//! Prints results to stdout, as lines, tables or JSON.
//!
//! It is not an error if the reader closes stdout early (`raftlock list | head`).
//!
//! Names, metadata and messages come from other users. Control characters in them could manipulate
//! the terminal, so they are escaped: see [`visible`].

use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};

use comfy_table::{ColumnConstraint, Table, Width, presets};
use raftlock_proto::v1::Mode;
use raftlock_server::auth::TOKEN_PREFIX;
use serde_json::Value;

pub use crate::output::durations::{brief, brief_ms, in_utc, unix_ms};
use crate::output::failure::Failure;
use crate::output::stderr::Stderr;

/// Whether stdout still has a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    IsThere,
    HasLeft,
}

/// Prints one line.
pub fn line(text: impl Display) -> Result<(), Failure> {
    one_of_many(text).map(drop)
}

/// Like [`line()`], but returns whether stdout still has a reader, so that a long output can
/// stop early.
pub fn one_of_many(text: impl Display) -> Result<Reader, Failure> {
    lines(cell(text.to_string()))
}

/// Prints one line, or several.
pub fn lines(text: impl Display) -> Result<Reader, Failure> {
    match writeln!(std::io::stdout().lock(), "{}", visible(&text.to_string())) {
        Ok(()) => Ok(Reader::IsThere),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Reader::HasLeft),
        Err(error) => Err(Failure::Other(format!("cannot write to stdout: {error}"))),
    }
}

/// Completes when the reader closes stdout, as in `raftlock watch NAME | head -1`. Never completes
/// if stdout is not a pipe.
#[cfg(unix)]
pub async fn reader_leaves() {
    use rustix::event::{PollFd, PollFlags, poll};
    let (sender, left) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let stdout = std::io::stdout();
        // With an empty event mask, the kernel reports only errors and hangups.
        let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
        while polled[0].revents().is_empty() {
            let _ = poll(&mut polled, None);
        }
        let _ = sender.send(());
    });
    let _ = left.await;
}

/// Never completes, because Windows reports a closed pipe only on a write.
#[cfg(windows)]
pub use std::future::pending as reader_leaves;

/// Prints a line on stderr. Never waits for the reader of stderr.
pub fn aside(text: impl Display) {
    let text = without_tokens(&visible(&text.to_string())) + "\n";
    let _never_fails = Stderr.write_all(text.as_bytes());
}

/// Redacts auth tokens. Error messages quote invalid input, and a user may mistakenly pass an auth
/// token as a file name or as a fencing token (RAFTLOCK_TOKEN).
pub fn without_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN_PREFIX);
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        shown += TOKEN_PREFIX;
        shown += "…";
        shown += part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '…');
    }
    shown
}

/// Formats a lock name for display. On a terminal, invisible characters are shown as code points,
/// because `nightly[U+00A0]` and `nightly` are different locks.
pub fn name(name: &str) -> String {
    if std::io::stdout().is_terminal() { with_unseen(name) } else { name.to_owned() }
}

fn with_unseen(text: &str) -> String {
    let inner = text.trim_matches(' ');
    let from = text.len() - text.trim_start_matches(' ').len();

    let mut shown = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let is_at_edge = c == ' ' && !(from..from + inner.len()).contains(&at);
        // Unusual spaces, and the zero-width characters that get copied from web pages (Unicode's
        // Default_Ignorable_Code_Point).
        let is_unseen = (c.is_whitespace() && c != ' ' && !c.is_control())
            || matches!(
                c,
                '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{180b}'
                    ..='\u{180f}'
            )
            || matches!(
                c,
                '\u{200b}'..='\u{200f}'
                    | '\u{2060}'..='\u{2065}'
                    | '\u{206a}'..='\u{206f}'
                    | '\u{3164}'
            )
            || matches!(
                c,
                '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{e0000}'..='\u{e0fff}'
            );
        match is_at_edge || is_unseen {
            true => shown += &format!("[U+{:04X}]", u32::from(c)),
            false => shown.push(c),
        }
    }
    shown
}

/// Escapes control characters, except newlines, as JSON does: `\u001b`. Also escapes the characters
/// that change the writing direction, because they could make a name look like another one
/// (Unicode UAX #9).
pub fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_escaped(c) {
            true => shown += &format!("\\u{:04x}", u32::from(c)),
            false => shown.push(c),
        }
    }
    shown
}

/// Whether [`visible`] escapes this character.
pub fn is_escaped(c: char) -> bool {
    (c.is_control() && c != '\n') || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Prints a table with a heading over each column.
pub fn table<const N: usize>(
    headings: [&'static str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Result<(), Failure> {
    Rows::new(headings).print(rows).map(drop)
}

/// A table that is printed incrementally, as its rows arrive. A column can grow between calls, but
/// never shrinks.
pub struct Rows<const N: usize> {
    headings: Option<[&'static str; N]>,
    widths: [u16; N],
}

impl<const N: usize> Rows<N> {
    pub fn new(headings: [&'static str; N]) -> Self {
        Rows { headings: Some(headings), widths: [0; N] }
    }

    /// Prints the next rows.
    pub fn print(
        &mut self,
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Result<Reader, Failure> {
        let mut table = plain();
        if let Some(headings) = self.headings.take() {
            table.set_header(headings);
        }
        table.add_rows(rows.into_iter().map(|row| row.map(cell)));

        let now = table.column_max_content_widths();
        for (column, (width, now)) in table.column_iter_mut().zip(self.widths.iter_mut().zip(now)) {
            *width = now.max(*width);
            // The width includes the padding; see `trimmed`.
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(*width + 2)));
        }

        lines(trimmed(table))
    }
}

/// Escapes newlines, so that untrusted text cannot forge a line of output.
fn cell(text: String) -> String {
    text.replace('\n', "\\n")
}

/// Prints a table without headings, in which the first cell of each row is its label.
pub fn facts(rows: impl IntoIterator<Item = Vec<String>>) -> Result<(), Failure> {
    let mut table = plain();
    table.add_rows(rows.into_iter().map(|row| row.into_iter().map(cell)));
    lines(trimmed(table)).map(drop)
}

/// Prints JSON, indented as `jq` does.
pub fn json(value: &Value) -> Result<(), Failure> {
    lines(format_args!("{value:#}")).map(drop)
}

/// A JSON array that is printed incrementally, in the same format as [`json`].
#[derive(Default)]
pub struct JsonArray {
    /// The last value. It is printed later, because a comma must follow it if there is
    /// another value.
    last: Option<String>,
}

impl JsonArray {
    /// Prints the next values, except the last one.
    pub fn print(&mut self, values: impl IntoIterator<Item = Value>) -> Result<Reader, Failure> {
        let mut reader = Reader::IsThere;
        for value in values {
            let indented = format!("  {}", format!("{value:#}").replace('\n', "\n  "));
            reader = match self.last.replace(indented) {
                Some(before) => lines(before + ",")?,
                None => lines("[")?,
            };
        }
        Ok(reader)
    }

    /// Prints the last value and closes the array.
    pub fn end(self) -> Result<(), Failure> {
        lines(self.last.map_or("[]".to_owned(), |last| last + "\n]")).map(drop)
    }
}

fn plain() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table
}

/// Renders a table without the spaces at its edges.
fn trimmed(mut table: Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// The name of a lock mode.
pub fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "shared",
        Mode::Permits => "permits",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        let shown = visible("k=\x1b]0;pwned\x07\x1b[2Jx \u{9b}31m \u{202e}cba\ttab é\n");
        assert_eq!(
            shown,
            "k=\\u001b]0;pwned\\u0007\\u001b[2Jx \\u009b31m \\u202ecba\\u0009tab é\n"
        );
        assert_eq!(cell("a\nb".to_owned()), "a\\nb", "a newline must not start a new row");
    }

    #[test]
    fn invisible_characters_in_names_are_shown_as_code_points() {
        assert_eq!(with_unseen("nightly\u{a0}"), "nightly[U+00A0]");
        assert_eq!(with_unseen("nightly "), "nightly[U+0020]");
        assert_eq!(with_unseen("ni\u{200b}ghtly"), "ni[U+200B]ghtly");
        assert_eq!(with_unseen("  "), "[U+0020][U+0020]");
        assert_eq!(with_unseen("a b é 夜"), "a b é 夜");
    }

    #[test]
    fn auth_tokens_are_redacted() {
        assert_eq!(without_tokens("'rlk_0aF9' and rlk_b: no"), "'rlk_…' and rlk_…: no");
        assert_eq!(without_tokens("rlk_…"), "rlk_…");
        assert_eq!(without_tokens("nothing"), "nothing");
    }

    #[test]
    fn an_incrementally_printed_column_never_shrinks() {
        let mut rows = Rows::new(["NAME"]);
        rows.print([["long name".to_owned()]]).expect("stdout is writable");
        rows.print([["x".to_owned()]]).expect("stdout is writable");
        assert_eq!(rows.widths, [9]);
    }
}
