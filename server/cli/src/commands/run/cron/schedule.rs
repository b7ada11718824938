//! Parses the value of `once --cron`, and finds its scheduled times. Nothing here reads a clock.

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

const ZONE_PREFIX: &str = "CRON_TZ=";

const QUOTING: &str = "put the whole schedule in quotes, as in --cron '0 2 * * *'";

const ZONE_FIRST: &str = "write the time zone first, as in 'CRON_TZ=Europe/Berlin 0 2 * * *'";

/// The name of each field, and its values.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of month", "1-31"),
    ("month", "1-12 or jan-dec"),
    ("day of week", "0-7 or sun-sat"),
];

/// A crontab schedule: five fields or a nickname, with an optional `CRON_TZ=Zone` before them.
#[derive(Clone, Debug)]
pub struct CronSchedule {
    /// The fields or the nickname, separated by single spaces.
    pub fields: String,
    /// The zone of the prefix.
    pub zone: Option<TimeZone>,
    cron: Box<Cron>,
}

impl CronSchedule {
    pub fn parse(text: &str) -> Result<CronSchedule, String> {
        if text.contains(['‘', '’', '“', '”']) {
            return Err("replace the curly quotes with straight ones".to_owned());
        }
        let mut words: Vec<&str> = text.split_whitespace().collect();

        let mut zone = None;
        if let Some(prefix) = words.first().filter(|word| word.contains('=')) {
            zone = Some(parse_zone(prefix)?);
            words.remove(0);
        }

        if words.iter().any(|word| word.contains('=') || TimeZone::get(word).is_ok()) {
            return Err(ZONE_FIRST.to_owned());
        }

        let rule = fixed_time_rule(&words)?;
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .sloppy_ranges(true)
            .fixed_time_rule(rule)
            .build();

        let fields = words.join(" ");
        let cron = parser
            .parse(&fields)
            .map_err(|error| invalid_field(&parser, &words).unwrap_or_else(|| explain(error)))?;
        Ok(CronSchedule { fields, zone, cron: Box::new(cron) })
    }

    /// The last scheduled time at or before `time`.
    pub fn latest(&self, time: &ZonedDateTime) -> Result<ZonedDateTime, String> {
        let whole_second = Timestamp::constant(time.timestamp().as_second(), 0);
        let time = whole_second.to_zoned_datetime(time.time_zone().clone());
        self.cron.find_previous_occurrence(&time, true).map_err(explain)
    }

    pub fn before(&self, scheduled: &ZonedDateTime) -> Result<ZonedDateTime, String> {
        self.cron.find_previous_occurrence(scheduled, false).map_err(explain)
    }

    pub fn after(&self, scheduled: &ZonedDateTime) -> Result<ZonedDateTime, String> {
        self.cron.find_next_occurrence(scheduled, false).map_err(explain)
    }
}

fn parse_zone(prefix: &str) -> Result<TimeZone, String> {
    let name = prefix.strip_prefix(ZONE_PREFIX).ok_or(ZONE_FIRST)?;
    // A crontab may quote the value of a variable.
    let name = name.trim_matches(['"', '\'']);
    TimeZone::get(name)
        .map_err(|_| format!("unknown time zone {name:?}; use a name such as Europe/Berlin or UTC"))
}

/// Checks the number of fields, and treats daylight saving time as Debian's cron does. A job at a
/// fixed time runs once, even if that time is skipped or repeated. A job whose minute or hour starts
/// with `*` follows the clock.
fn fixed_time_rule(fields: &[&str]) -> Result<FixedTimeRule, String> {
    const NICKNAMES: [&str; 7] =
        ["@hourly", "@daily", "@midnight", "@weekly", "@monthly", "@yearly", "@annually"];

    match fields {
        [word] if NICKNAMES.contains(&word.to_lowercase().as_str()) => {
            Ok(FixedTimeRule::NoWildcard)
        }
        [word] if word.eq_ignore_ascii_case("@reboot") => Err(
            "@reboot has no scheduled time; pass the job's regular schedule, so that a reboot makes up for a missed run"
                .to_owned(),
        ),
        [word, ..] if word.starts_with('@') => {
            Err(format!("expected five fields, or only one of {}", NICKNAMES.join(", ")))
        }
        [minute, hour, _, _, _] if minute.starts_with('*') || hour.starts_with('*') => {
            Ok(FixedTimeRule::NoWildcard)
        }
        [_, _, _, _, _] => Ok(FixedTimeRule::All),
        _ => {
            let count = fields.len();
            let has_split_list = fields.iter().any(|field| field.ends_with(','));
            let advice = match count {
                _ if has_split_list => "remove the spaces after the commas",
                // A shell splits a schedule without quotes, and only its first word arrives here.
                0 | 1 => QUOTING,
                2..5 => "write * for each field that you left out",
                _ => "omit the seconds, the year and the user",
            };
            Err(format!(
                "expected five fields (minute, hour, day of month, month, day of week), got {count}; {advice}"
            ))
        }
    }
}

/// Describes the first field that is invalid by itself. croner's errors do not name the field.
fn invalid_field(parser: &CronParser, fields: &[&str]) -> Option<String> {
    fields.iter().zip(FIELDS).enumerate().find_map(|(at, (field, (name, values)))| {
        let mut alone = ["*"; FIELDS.len()];
        alone[at] = field;
        let is_invalid = parser.parse(&alone.join(" ")).is_err();
        is_invalid.then(|| format!("invalid {name} {field:?}; expected {values}"))
    })
}

fn explain(error: CronError) -> String {
    match error {
        CronError::TimeSearchLimitExceeded | CronError::InvalidDate | CronError::InvalidTime => {
            "no date matches this schedule; check the day of month and the month".to_owned()
        }
        CronError::InvalidPattern(cause)
        | CronError::IllegalCharacters(cause)
        | CronError::ComponentError(cause) => cause,
        CronError::EmptyPattern => QUOTING.to_owned(),
    }
}
