//! The interpreter for the scripts in `tests/scripts`.
//!
//! Each line is one batch: a command, its subject (a session S, an owner O or a lock name K), then
//! `key=value` pairs and flags. Times are in seconds. The indented lines below `batch` form a
//! single batch. A session is opened by its first `acquire`. Tickets, which number the requests of
//! a session, are assigned automatically.
//!
//! ```text
//! acquire S name=K,.. [shared | permits=1/3] [wait | wait=T] [ttl=T] [ticket=N] [acked=N] [meta=M]
//! retry S [ticket=N] [acked=N]                 the same acquire again
//! release S [ticket=N] [token=N] [acked=N] [keep=T]     cancel S [ticket=N] [acked=N]     annotate S [ticket=N] [token=N] meta=M
//! revoke K [token=N] [now] [by=O] [reason=R]   revokes the newest holder by default
//! open S [ttl=T] [owner=O] [number=N]          renew S [ttl=T] [number=N]          close S
//! lock O name=K [id=I] [ttl=T] [wait=T] [shared | permits=1/3] [meta=M]     keep O name=K [id=I]
//!      (also takes call=N, which defaults to 1)                     abandon O name=K [id=I] [call=N]
//! unlock O name=K [id=I] [token=N] [keep=T]    extend O name=K [token=N] [ttl=T | at_least=T] [version=N]
//! update O name=K token=N number=N [meta=M]    replaces the metadata of a unary lock
//! advance T [times=N]                          batch [dt=T] [incomplete]
//! crowd PREFIX count=N name=K [..as acquire]   N sessions, each with one acquire
//! get K        list [PREFIX] [after=K] [max=N]        resume S [stranger]        counts
//! fresh        configure [token=N] [voters=N]         settings FIELD=N..         snapshot         rules N        floor token=N
//! wall T       sets the leader's wall clock           acquire and lock also take [every=T [gap=T] [elapsed=T]]
//! ```
//!
//! - `lock`, `unlock` and `extend` are unary calls. The leader itself sends `keep`, to keep a
//!   waiting call queued, and `abandon`, when the caller has gone away.
//! - The argument `keep=T` is unrelated to that command: it marks the released lock as done for
//!   T seconds.
//! - `incomplete` means that the leader left some renewals out of the batch, so nothing may expire
//!   in it.
//! - `stranger` resumes the session with the wrong secret.
//! - `fresh` starts over with an unconfigured table.
//! - Scripts run under the newest state machine version. `start N` starts over with a configured
//!   table of version N, and `rules` upgrades it.
//! - `floor` makes all later fencing tokens higher than N.
//! - In a value, `x*600` expands to 600 `x` characters.

mod arguments;
mod parse;
mod render;

use std::collections::BTreeMap;

use crate::support::{apply, through_snapshot};
use arguments::{LineArguments, expand, ms};
use lock_table::*;

/// The state of a script: a table, and what its clients know.
pub struct Interpreter {
    table: LockTable,
    sessions: BTreeMap<String, Client>,
    /// The name under which each session appears in the output. Each unary lock is a session too,
    /// and is added here when its `lock` call is granted or queued.
    labels: BTreeMap<SessionId, String>,
    /// Every applied batch, for [`Self::replay`].
    batches: Vec<Batch>,
    outputs: Vec<Vec<Output>>,
    /// The state machine version of the next batch.
    rules: u32,
    /// The leader's wall clock. It is unknown until a script sets it, and `advance` does not
    /// move it.
    wall_ms: u64,
}

#[derive(Clone)]
struct Client {
    id: SessionId,
    ttl: Ttl,
    secret: Secret,
    number: u64,
    ticket: u64,
    acquires: BTreeMap<u64, Command>,
    tokens: BTreeMap<u64, Token>,
}

/// What one line adds to a batch.
enum Part {
    Command { command: Command, label: String },
    Renewal(Renewal),
}

impl Interpreter {
    /// Starts with a configured table without sessions. Fencing tokens begin at 1.
    pub fn new() -> Self {
        Self::configured(RULES_NEWEST)
    }

    fn unconfigured(rules: u32) -> Self {
        Self {
            table: LockTable::new(),
            sessions: BTreeMap::new(),
            labels: BTreeMap::new(),
            batches: Vec::new(),
            outputs: Vec::new(),
            rules,
            wall_ms: 0,
        }
    }

    fn configured(rules: u32) -> Self {
        let mut interpreter = Self::unconfigured(rules);
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let configure = Command::Configure { settings, token_start: Token::new(0) };
        interpreter.apply(Batch { rules, commands: vec![configure], ..Batch::new(0) });
        interpreter
    }

    /// Runs the lines of a block, and returns the output lines.
    pub fn run_block(&mut self, lines: &[&str]) -> Vec<String> {
        let mut rendered = Vec::new();
        let mut lines =
            lines.iter().filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
        while let Some(line) = lines.next() {
            let mut words: Vec<&str> = line.split_whitespace().collect();
            let verb = words.remove(0);
            if verb == "batch" {
                let words = LineArguments(words);
                let mut inner = Vec::new();
                while let Some(line) = lines.next_if(|line| line.starts_with(' ')) {
                    inner.push(*line);
                }
                rendered.extend(self.batch(&words, &inner));
                continue;
            }
            rendered.extend(
                self.line(verb, words)
                    .unwrap_or_else(|rejection| vec![format!("not built: {rejection}")]),
            );
        }
        rendered
    }

    /// All batches, encoded as in a log.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn log(&self) -> Vec<Vec<u8>> {
        self.batches.iter().map(Batch::encode).collect()
    }

    /// Returns the final table.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn table(self) -> LockTable {
        self.table
    }

    /// Encodes and decodes all batches, and applies them to a second table, pausing after every
    /// unit of work. Panics if the outputs or the tables differ.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn replay(&self) {
        let mut table = LockTable::new();
        for (batch, outputs) in self.batches.iter().zip(&self.outputs) {
            let bytes = batch.encode();
            let decoded = Batch::decode(&bytes).expect("bytes just written");
            assert_eq!(&decoded, batch);
            assert_eq!(
                &apply(&mut table, decoded, 1),
                outputs,
                "smaller steps changed the outputs"
            );
        }
        assert!(table == self.table, "the replay produced a different table");
    }

    fn line(&mut self, verb: &str, mut words: Vec<&str>) -> Result<Vec<String>, Rejection> {
        let has_subject =
            words.first().is_some_and(|word| verb == "settings" || !word.contains('='));
        let subject = if has_subject { words.remove(0) } else { "" };
        let words = LineArguments(words);
        Ok(match verb {
            "advance" => {
                let times = words.number("times").unwrap_or(1);
                (0..times).flat_map(|_| self.run(Batch::new(ms(subject)), &[])).collect()
            }
            "crowd" => self.crowd(subject, &words)?,
            "get" => render::lock(&self.table.get(&expand(subject), 5)),
            "list" => {
                let max = words.number("max").unwrap_or(100) as usize;
                render::list(&self.table.list(subject, words.text("after"), max))
            }
            "resume" => {
                let client = &self.sessions[subject];
                let secret =
                    if words.flag("stranger") { Secret::new([9; 16]) } else { client.secret };
                let view =
                    self.table.is_session(client.id, &secret).then(|| self.table.resume(client.id));
                vec![render::resumed(subject, view.flatten())]
            }
            "counts" => vec![render::counts(&self.table)],
            "start" => {
                *self = Self::configured(subject.parse().expect("a state machine version"));
                vec![]
            }
            "rules" => {
                self.rules = subject.parse().expect("a state machine version");
                self.run(Batch::new(0), &[])
            }
            "wall" => {
                self.wall_ms = ms(subject);
                vec![]
            }
            "fresh" => {
                *self = Self::unconfigured(RULES_NEWEST);
                vec![]
            }
            "snapshot" => {
                let restored = through_snapshot(&mut self.table, 1);
                assert!(restored == self.table, "the restored table differs");
                self.table = restored;
                vec![]
            }
            _ => {
                let part = self.part(verb, subject, &words)?;
                self.run_parts(Batch::new(0), vec![part])
            }
        })
    }

    fn batch(&mut self, words: &LineArguments<'_>, lines: &[&str]) -> Vec<String> {
        let mut parts = Vec::new();
        for line in lines {
            let mut inner: Vec<&str> = line.split_whitespace().collect();
            let (verb, subject) = (inner.remove(0), inner.remove(0));
            parts.push(
                self.part(verb, subject, &LineArguments(inner))
                    .expect("a command that can be built"),
            );
        }
        let dt_ms = words.ms("dt").unwrap_or(0);
        let batch = Batch { renewals_complete: !words.flag("incomplete"), ..Batch::new(dt_ms) };
        self.run_parts(batch, parts)
    }

    fn crowd(&mut self, prefix: &str, words: &LineArguments<'_>) -> Result<Vec<String>, Rejection> {
        let count = words.number("count").expect("a count");
        let labels: Vec<String> = (1..=count).map(|number| format!("{prefix}{number}")).collect();
        let ttl = Ttl::new(words.ms("ttl").expect("a lease"));
        let opens =
            labels.iter().map(|label| self.open(label, label, ttl, 1)).collect::<Result<_, _>>()?;
        self.run_parts(Batch::new(0), opens);
        let acquires = labels
            .iter()
            .map(|label| self.part("acquire", label, words))
            .collect::<Result<_, _>>()?;
        Ok(self.run_parts(Batch::new(0), acquires))
    }

    fn run_parts(&mut self, mut batch: Batch, parts: Vec<Part>) -> Vec<String> {
        let mut labels = Vec::new();
        for part in parts {
            match part {
                Part::Renewal(renewal) => batch.renewals.push(renewal),
                Part::Command { command, label } => {
                    batch.commands.push(command);
                    labels.push(label);
                }
            }
        }
        self.run(batch, &labels)
    }

    fn run(&mut self, mut batch: Batch, labels: &[String]) -> Vec<String> {
        batch.rules = self.rules;
        batch.wall_ms = self.wall_ms;
        let outputs = self.apply(batch);
        for output in &outputs {
            self.remember(output, labels);
        }
        let rendered = outputs
            .iter()
            .map(|output| render::output(output, labels, &self.labels, &|id| self.ttl(id)));
        render::shortened(rendered.collect())
    }

    fn apply(&mut self, batch: Batch) -> Vec<Output> {
        let outputs = apply(&mut self.table, batch.clone(), 7);
        self.batches.push(batch);
        self.outputs.push(outputs.clone());
        outputs
    }

    /// Stores what a client remembers: session IDs and tokens.
    fn remember(&mut self, output: &Output, labels: &[String]) {
        let label = |command: &usize| labels[*command].clone();
        match output {
            Output::Outcome { command, outcome: Outcome::Opened { session, .. } } => {
                self.labels.insert(*session, label(command));
                self.sessions.get_mut(&label(command)).expect("being opened").id = *session;
            }
            Output::Outcome {
                command,
                outcome: Outcome::Granted { session, .. } | Outcome::Queued { session, .. },
            } => {
                self.labels.entry(*session).or_insert_with(|| label(command));
            }
            _ => {}
        }
        if let Output::Outcome { outcome: Outcome::Granted { session, ticket, token, .. }, .. }
        | Output::Event(Event::Granted { session, ticket, token, .. }) = output
            && let Some(client) = self.sessions.get_mut(&self.labels[session])
        {
            client.tokens.insert(ticket.get(), *token);
        }
    }

    /// The TTL that a stream session asked for. An output shows the remaining lease only if it
    /// differs from the TTL.
    fn ttl(&self, session: SessionId) -> Option<u64> {
        let client = self.sessions.get(self.labels.get(&session)?)?;
        Some(client.ttl.get())
    }
}
