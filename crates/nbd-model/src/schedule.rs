//! The schedule of a volume: how often it gets an automatic snapshot, and how many it keeps.

use std::fmt;
use std::str::FromStr;

use crate::limits::SNAPSHOTS_PER_VOLUME_MAX;

/// The most snapshots that a schedule keeps. A new snapshot is taken before the oldest one is
/// deleted, so one place stays free.
pub const SCHEDULE_KEPT_MAX: usize = SNAPSHOTS_PER_VOLUME_MAX - 1;

/// The most characters of an invalid rule that an error repeats.
const QUOTED_CHARS_MAX: usize = 40;

/// A period of the UTC calendar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Period {
    /// Starts at each full hour.
    Hourly,
    /// Starts at midnight.
    Daily,
    /// Starts on Monday.
    Weekly,
    /// Starts on the first day of each month.
    Monthly,
}

impl Period {
    /// All periods, shortest first.
    pub const ALL: [Self; 4] = [Self::Hourly, Self::Daily, Self::Weekly, Self::Monthly];

    /// The word for this period in a schedule.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
        }
    }
}

/// The number of automatic snapshots to keep for each period.
///
/// ```
/// use nbd_model::Schedule;
///
/// let schedule: Schedule = "Daily:14, hourly:24".parse().unwrap();
/// assert_eq!(schedule.to_string(), "hourly:24 daily:14");
/// assert_eq!("none".parse(), Ok(Schedule::NONE));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Schedule([u8; 4]);

/// Why a text is not a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSchedule {
    /// A rule names no known period, or has no count.
    #[error(
        "{0:?} is not a rule of a schedule: use hourly:N, daily:N, weekly:N or monthly:N, as in \
         \"hourly:24 daily:14\", or only \"none\""
    )]
    Rule(String),
    /// The count of a rule is out of range, or not a number.
    #[error("{0:?} has an invalid count: keep 0 to {SCHEDULE_KEPT_MAX} snapshots")]
    Count(String),
    /// All counts are 0. Some tools read that as "no limit", so it must not remove a schedule.
    #[error("the schedule keeps no snapshot: give a count above 0, or \"none\" for no schedule")]
    KeepsNothing,
    /// Two rules have the same period.
    #[error("the schedule names {} twice: name each period once", .0.name())]
    Repeated(Period),
    /// The sum of all counts is too high.
    #[error(
        "the schedule keeps {0} snapshots: keep at most {SCHEDULE_KEPT_MAX}, because a volume has \
         at most {SNAPSHOTS_PER_VOLUME_MAX} and one place is needed for the next"
    )]
    TooMany(usize),
}

impl Schedule {
    /// Takes no snapshots, and deletes none.
    pub const NONE: Self = Self([0; 4]);

    /// Whether this is [`Self::NONE`].
    #[must_use]
    pub fn is_none(self) -> bool {
        self == Self::NONE
    }

    /// Each period of the schedule and its number of snapshots, shortest period first.
    pub fn rules(self) -> impl Iterator<Item = (Period, usize)> {
        Period::ALL.into_iter().zip(self.0.map(usize::from)).filter(|(_, kept)| *kept > 0)
    }

    /// The stored form: one count for each of [`Period::ALL`].
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 4] {
        self.0
    }

    /// Returns `None` if `bytes` is not the stored form of a valid schedule.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self(bytes.try_into().ok()?).checked().ok()
    }

    fn checked(self) -> Result<Self, InvalidSchedule> {
        let kept = self.rules().map(|(_, kept)| kept).sum();
        if kept <= SCHEDULE_KEPT_MAX { Ok(self) } else { Err(InvalidSchedule::TooMany(kept)) }
    }
}

fn parse_rule(rule: &str) -> Result<(Period, u8), InvalidSchedule> {
    let quoted = || rule.chars().take(QUOTED_CHARS_MAX).collect();
    let (name, count) = rule.split_once(':').ok_or_else(|| InvalidSchedule::Rule(quoted()))?;
    let period = Period::ALL.into_iter().find(|period| period.name().eq_ignore_ascii_case(name));
    let period = period.ok_or_else(|| InvalidSchedule::Rule(quoted()))?;
    Ok((period, count.parse().map_err(|_| InvalidSchedule::Count(quoted()))?))
}

impl FromStr for Schedule {
    type Err = InvalidSchedule;

    /// A rule is `PERIOD:N` or `PERIOD=N`. Spaces, commas or semicolons separate the rules. An
    /// empty text and `none` mean [`Self::NONE`].
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.trim().eq_ignore_ascii_case("none") {
            return Ok(Self::NONE);
        }
        let text = text.split([':', '=']).map(str::trim).collect::<Vec<_>>().join(":");
        let rules = text.split(|c: char| c == ',' || c == ';' || c.is_whitespace());
        let mut counts = [None; Period::ALL.len()];
        for rule in rules.filter(|rule| !rule.is_empty()) {
            let (period, count) = parse_rule(rule)?;
            if counts[period as usize].replace(count).is_some() {
                return Err(InvalidSchedule::Repeated(period));
            }
        }
        let schedule = Self(counts.map(Option::unwrap_or_default));
        if schedule.is_none() && counts.iter().any(Option::is_some) {
            return Err(InvalidSchedule::KeepsNothing);
        }
        schedule.checked()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_none() {
            return f.pad("none");
        }
        let rules = self.rules().map(|(period, kept)| format!("{}:{kept}", period.name()));
        f.pad(&rules.collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_has_one_text_and_one_stored_form() {
        for (text, shown, bytes) in [
            ("hourly:24 daily:14 weekly:8", "hourly:24 daily:14 weekly:8", [24, 14, 8, 0]),
            (" MONTHLY:12,Daily:7 ,\thourly:1,", "hourly:1 daily:7 monthly:12", [1, 7, 0, 12]),
            ("hourly:200 weekly:55", "hourly:200 weekly:55", [200, 0, 55, 0]),
            ("hourly: 24;daily = 7", "hourly:24 daily:7", [24, 7, 0, 0]),
            ("hourly:0 daily=7", "daily:7", [0, 7, 0, 0]),
            ("", "none", [0; 4]),
            (" None ", "none", [0; 4]),
        ] {
            let schedule: Schedule = text.parse().unwrap();
            assert_eq!((&*schedule.to_string(), schedule.to_bytes()), (shown, bytes));
            assert_eq!(shown.parse(), Ok(schedule));
            assert_eq!(Schedule::from_bytes(&bytes), Some(schedule));
        }
    }

    #[test]
    fn invalid_schedules_are_refused() {
        let error = |text: &str| text.parse::<Schedule>().unwrap_err();
        for rule in ["daily", "yearly:1", ":3", "24", "é"] {
            assert_eq!(error(rule), InvalidSchedule::Rule(rule.to_owned()));
        }
        for rule in ["daily:", "daily:-1", "daily:256", "daily:1:2", "daily:x"] {
            assert_eq!(error(rule), InvalidSchedule::Count(rule.to_owned()));
        }
        assert_eq!(error("none daily:1"), InvalidSchedule::Rule("none".to_owned()));
        assert_eq!(error("daily:0"), InvalidSchedule::KeepsNothing);
        assert_eq!(error("daily:0 daily:2"), InvalidSchedule::Repeated(Period::Daily));
        assert_eq!(error("daily:1 DAILY:2"), InvalidSchedule::Repeated(Period::Daily));
        assert_eq!(error("hourly:200 daily:56"), InvalidSchedule::TooMany(256));
        assert!(error(&"x".repeat(10_000)).to_string().len() < 200);
        for bytes in [&[1, 2, 3][..], &[1; 5], &[255, 1, 0, 0]] {
            assert_eq!(Schedule::from_bytes(bytes), None);
        }
    }
}
