//! Parses the arguments on a line of a golden test script: flags and `key=value` pairs.

use lock_table::*;

/// The words after a line's command and subject, such as `name=k wait` in `acquire a name=k wait`.
pub(super) struct LineArguments<'a>(pub(super) Vec<&'a str>);

impl<'a> LineArguments<'a> {
    pub(super) fn flag(&self, flag: &str) -> bool {
        self.0.contains(&flag)
    }

    pub(super) fn text(&self, key: &str) -> Option<&'a str> {
        self.0.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.text(key)
            .map(|text| text.parse().unwrap_or_else(|_| panic!("{key}={text} is not a number")))
    }

    pub(super) fn ms(&self, key: &str) -> Option<u64> {
        self.text(key).map(ms)
    }

    pub(super) fn mode(&self) -> LockMode {
        match self.text("permits").and_then(|text| text.split_once('/')) {
            Some((permits, capacity)) => LockMode::Permits {
                permits: permits.parse().expect("a number of permits"),
                capacity: capacity.parse().expect("a capacity"),
            },
            None if self.flag("shared") => LockMode::Shared,
            None => LockMode::Exclusive,
        }
    }

    pub(super) fn schedule(&self) -> Option<Box<JobSchedule>> {
        let period_ms = self.ms("every")?;
        let min_gap_ms = self.ms("gap").unwrap_or(period_ms * 5 / 6);
        Some(Box::new(JobSchedule {
            period_ms,
            min_gap_ms,
            elapsed_ms: self.ms("elapsed").unwrap_or(0),
        }))
    }

    pub(super) fn metadata(&self) -> Metadata {
        Metadata::new(
            self.text("meta").map(|text| ("note".to_owned(), expand(text))).into_iter().collect(),
        )
    }
}

pub(super) fn ms(seconds: &str) -> u64 {
    let seconds: f64 = seconds.parse().unwrap_or_else(|_| panic!("invalid seconds: {seconds}"));
    (seconds * 1000.0).round() as u64
}

/// Expands a pattern such as `x*600` to 600 copies of `x`.
pub(super) fn expand(text: &str) -> String {
    match text.rsplit_once('*').and_then(|(text, count)| Some(text.repeat(count.parse().ok()?))) {
        Some(expanded) => expanded,
        None => text.to_owned(),
    }
}
