//! When a job runs. Nothing here reads a clock.

use std::iter::successors;
use std::ops::RangeInclusive;

use jiff::civil::Time;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use nbd_api::job::JobSettings;

use crate::service::problem::ErrorResponse;

const EVERY_SECONDS: RangeInclusive<u64> = 5..=366 * 86_400;

/// A start that is further in the future comes from a wrong clock.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug)]
pub(super) enum Schedule {
    Daily(Time, TimeZone),
    Every(SignedDuration),
}

impl Schedule {
    pub(super) fn of(settings: &JobSettings) -> Result<Self, ErrorResponse> {
        let invalid = |field: &str, detail: &str| ErrorResponse::invalid(field, detail);
        match (&settings.at, settings.every_seconds, &settings.time_zone) {
            (Some(at), None, _) => {
                let time = parse_time(at)
                    .ok_or_else(|| invalid("/at", "must be a time from 00:00 to 23:59"))?;
                let unknown = "is no known time zone: use a name such as Europe/Berlin";
                let zone = time_zone(settings).ok_or_else(|| invalid("/time_zone", unknown))?;
                Ok(Self::Daily(time, zone))
            }
            (None, Some(_), Some(_)) => Err(invalid("/time_zone", "only applies to a time of day")),
            (None, Some(seconds), None) if EVERY_SECONDS.contains(&seconds) => {
                Ok(Self::Every(period(settings)))
            }
            (None, Some(_), None) => Err(invalid("/every_seconds", "must be from 5 s to 366 days")),
            _ => Err(invalid("/at", "give either a time of day or the time between two runs")),
        }
    }

    /// When the run after the one at `last` is due. Periods count from `added`.
    pub(super) fn next(&self, added: Timestamp, last: Timestamp, now: Timestamp) -> Timestamp {
        if last.duration_since(now) > CLOCK_SKEW_MAX {
            return now;
        }
        let next = match self {
            Self::Every(period) => {
                let period = period.as_secs() * 1000;
                let passed = (last.as_millisecond() - added.as_millisecond()).rem_euclid(period);
                Timestamp::from_millisecond(last.as_millisecond() - passed + period).ok()
            }
            Self::Daily(time, zone) => {
                // Each date has one instant. A skipped time moves forward, even into the next day.
                let today = zone.to_datetime(last).date();
                let dates = today.yesterday().unwrap_or(today).series(1.day());
                let mut all = dates.filter_map(|it| zone.to_timestamp(it.to_datetime(*time)).ok());
                all.find(|it| *it > last)
            }
        };
        next.unwrap_or(Timestamp::MAX)
    }

    /// The latest time after `last` at which a run was due, if there is one.
    pub(super) fn latest(
        &self,
        added: Timestamp,
        last: Timestamp,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let period = match self {
            Self::Every(period) => *period,
            Self::Daily(..) => SignedDuration::from_hours(24),
        };
        let from = now.checked_sub(period * 2).unwrap_or(last).max(last);
        let after = |time: &Timestamp| {
            Some(self.next(added, *time, now)).filter(|next| time < next && *next <= now)
        };
        successors(after(&from), after).last()
    }
}

/// The usual time between two runs.
pub(super) fn period(settings: &JobSettings) -> SignedDuration {
    SignedDuration::from_secs(settings.every_seconds.unwrap_or(86_400).cast_signed())
}

/// The zone of a job's start time and of its rules. `None` if this machine does not know it.
pub(super) fn time_zone(settings: &JobSettings) -> Option<TimeZone> {
    settings.time_zone.as_deref().map_or(Ok(TimeZone::UTC), TimeZone::get).ok()
}

fn parse_time(text: &str) -> Option<Time> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    let (hour, minute) = text.split_once(':').filter(|(_, it)| is_plain && it.len() == 2)?;
    Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
}
