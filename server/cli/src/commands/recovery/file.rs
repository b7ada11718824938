//! The backup file: one JSON object per line. A header comes first, then the done marks in the
//! order of their names, and then their count, which reveals a truncated file. Every later version
//! must be able to read this format.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};
use lock_table::{Name, Owner};
use raftlock_proto::limits::{
    KEEP_MAX, KEEP_MIN, METADATA_BYTES_MAX, NAME_BYTES_MAX, OWNER_BYTES_MAX,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::output::print;

pub const FORMAT: u64 = 1;

/// Well above the largest done mark, even if every character is escaped.
const LINE_BYTES_MAX: u64 = 128 * 1024;

/// All times are in Unix milliseconds.
#[derive(Serialize, Deserialize)]
pub struct BackupHeader {
    /// The format's version.
    pub raftlock_backup: u64,
    /// Missing in old files.
    pub cluster_id: Option<String>,
    pub time_ms: i64,
    pub last_token: u64,
    /// Only those that differ from their defaults.
    pub limits: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedMark {
    pub name: String,
    pub owner: String,
    pub expires_ms: i64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<SavedSchedule>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct SavedSchedule {
    pub period_ms: u64,
    pub min_gap_ms: u64,
    pub started_ms: u64,
}

impl SavedMark {
    /// Why no cluster would accept this mark.
    fn problem(&self) -> Option<String> {
        let metadata_bytes: usize =
            self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        let is_valid = |run: SavedSchedule| {
            (KEEP_MIN..=KEEP_MAX).contains(&Duration::from_millis(run.period_ms))
                && run.min_gap_ms < run.period_ms
        };

        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) {
            Some(format!("the name must have 1 to {NAME_BYTES_MAX} bytes"))
        } else if !(1..=OWNER_BYTES_MAX).contains(&self.owner.len()) {
            Some(format!("the owner must have 1 to {OWNER_BYTES_MAX} bytes"))
        } else if metadata_bytes > METADATA_BYTES_MAX {
            Some(format!("the metadata must have at most {METADATA_BYTES_MAX} bytes"))
        } else if !self.schedule.is_none_or(is_valid) {
            Some("the period must be between 1s and 366d, and longer than the minimum gap".into())
        } else {
            Name::new(&self.name).and(Owner::new(&self.owner)).err().map(|why| why.to_string())
        }
    }
}

/// Escapes more characters than JSON requires, because the output may be a terminal.
pub fn write_line(output: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
    writeln!(output, "{}", print::visible(&serde_json::to_string(line)?))
}

pub fn write_end(output: &mut impl Write, count: u64) -> io::Result<()> {
    write_line(output, &json!({ "done_marks": count }))?;
    output.flush()
}

/// Reads and validates a file in constant memory. Errors omit the file's name.
pub struct BackupReader<R> {
    input: BufReader<DecodeReaderBytes<R, Vec<u8>>>,
    line: u64,
    last_name: String,
    /// The number of marks read so far.
    pub count: u64,
}

impl<R: Read> BackupReader<R> {
    pub fn open(input: R) -> Result<(BackupHeader, BackupReader<R>), String> {
        // The JSON parser validates UTF-8.
        let decoded =
            DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        let mut input = BufReader::new(decoded);
        if input.fill_buf().map_err(|error| error.to_string())?.is_empty() {
            return Err("the file is empty".into());
        }

        let mut reader = BackupReader { input, line: 0, last_name: String::new(), count: 0 };
        let foreign = "not a file from `raftlock backup`";
        let header =
            reader.next_value().map_err(|why| format!("{foreign}: {why}"))?.unwrap_or_default();
        match header["raftlock_backup"].as_u64() {
            Some(FORMAT) => Ok((reader.parse(header)?, reader)),
            Some(format @ 1..) => Err(format!(
                "the file has format {format}, but this version reads only format {FORMAT}; use a newer raftlock"
            )),
            _ => Err(format!("{foreign}: the header is missing")),
        }
    }

    /// Returns `None` at the end of a complete file.
    pub fn next_mark(&mut self) -> Result<Option<SavedMark>, String> {
        let value = self
            .next_value()?
            .ok_or_else(|| format!("the file is truncated after line {}", self.line))?;
        if let Some(expected) = value.get("done_marks") {
            if *expected != self.count {
                return Err(self.at_line(format!(
                    "done_marks is {expected}, but the file has {}",
                    self.count
                )));
            }
            if self.next_value()?.is_some() {
                return Err(self.at_line("data after the end of the backup"));
            }
            return Ok(None);
        }

        let mark: SavedMark = self.parse(value)?;
        if let Some(problem) = mark.problem() {
            return Err(self.at_line(problem));
        }
        if mark.name <= self.last_name {
            return Err(self.at_line(format!(
                "the name is repeated or out of byte order: {:?} follows {:?}",
                mark.name, self.last_name
            )));
        }

        self.last_name.clone_from(&mark.name);
        self.count += 1;
        Ok(Some(mark))
    }

    /// The next line that is not blank.
    fn next_value(&mut self) -> Result<Option<Value>, String> {
        let mut line = Vec::new();
        while line.trim_ascii().is_empty() {
            line.clear();
            let read = (&mut self.input).take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line);
            if read.map_err(|error| error.to_string())? == 0 {
                return Ok(None);
            }
            self.line += 1;
            if line.len() as u64 > LINE_BYTES_MAX {
                return Err(self.at_line(format!("longer than {LINE_BYTES_MAX} bytes")));
            }
        }

        let value = serde_json::from_slice(&line).map_err(|error| match error.is_eof() {
            true => format!("line {} is truncated", self.line),
            false => self.at_line(format!("invalid JSON or UTF-8 at column {}", error.column())),
        });
        value.map(Some)
    }

    fn parse<T: DeserializeOwned>(&self, value: Value) -> Result<T, String> {
        serde_json::from_value(value).map_err(|error| self.at_line(error))
    }

    fn at_line(&self, problem: impl std::fmt::Display) -> String {
        format!("line {}: {problem}", self.line)
    }
}
