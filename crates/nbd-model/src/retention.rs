//! Decides which snapshots or backups a schedule keeps.
//!
//! A rule such as `daily:14` keeps the first copy of each of the last 14 days that have one. The
//! present time plays no part. A copy therefore expires only because newer ones exist, and a wrong
//! clock cannot delete them all.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::tz::Offset;

use crate::{Period, Schedule};

const HOUR_MS: i64 = 3_600_000;
const DAY_HOURS: i64 = 24;

/// The start of a time slot or a period, in hours since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeSlot(i64);

/// The start of each period that contains some instant.
#[derive(Debug, Clone, Copy)]
pub struct Periods([TimeSlot; Period::ALL.len()]);

impl Periods {
    /// `unix_ms` may have any value. Times beyond the calendar count as its last day.
    #[must_use]
    pub fn at(unix_ms: u64) -> Self {
        let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let time = time.unwrap_or(Timestamp::MAX);
        let (hour, date) = (time.as_millisecond() / HOUR_MS, Offset::UTC.to_datetime(time).date());
        let days_ago = |days: i8| hour - hour % DAY_HOURS - i64::from(days) * DAY_HOURS;
        let start = |period| match period {
            Period::Hourly => hour,
            Period::Daily => days_ago(0),
            Period::Weekly => days_ago(date.weekday().to_monday_zero_offset()),
            Period::Monthly => days_ago(date.day() - 1),
        };
        Self(Period::ALL.map(start).map(TimeSlot))
    }

    const fn start(self, period: Period) -> TimeSlot {
        self.0[period as usize]
    }

    /// The slot of this instant. Returns `None` for [`Schedule::NONE`].
    #[must_use]
    pub fn slot(self, schedule: Schedule) -> Option<TimeSlot> {
        schedule.rules().map(|(period, _)| self.start(period)).max()
    }
}

impl TimeSlot {
    /// The name of the slot's snapshot, such as `auto-2026-12-18T04`.
    #[must_use]
    pub fn name(self) -> String {
        let start = Timestamp::from_millisecond(self.0 * HOUR_MS).unwrap_or(Timestamp::MAX);
        start.strftime("auto-%Y-%m-%dT%H").to_string()
    }
}

impl Schedule {
    /// The copies that no rule keeps. `copies` are ordered oldest first, and the last one never
    /// expires. [`Self::NONE`] keeps all.
    #[must_use]
    pub fn expired<T>(self, copies: Vec<T>, unix_ms: impl Fn(&T) -> u64) -> Vec<T> {
        if self.is_none() || copies.is_empty() {
            return Vec::new();
        }
        let periods: Vec<_> = copies.iter().map(|copy| Periods::at(unix_ms(copy))).collect();
        let mut kept = BTreeSet::from([copies.len() - 1]);
        for (period, count) in self.rules() {
            let mut seen = BTreeSet::new();
            let is_first = |at: &usize| seen.insert(periods[*at].start(period));
            let firsts: Vec<_> = (0..copies.len()).filter(is_first).collect();
            kept.extend(firsts.into_iter().rev().take(count));
        }
        let numbered = copies.into_iter().enumerate();
        numbered.filter(|(at, _)| !kept.contains(at)).map(|(_, copy)| copy).collect()
    }
}
