//! The time in which a certificate is valid.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use crate::limits::{DAY, DAYS_DEFAULT, DAYS_MAX};

/// Start and end of a certificate. Certificates store whole seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Validity {
    /// From now on, for `days` days.
    #[must_use]
    pub fn days(days: u16) -> Self {
        Self::starting(now(), DAY * i32::from(days))
    }

    /// From now on, for `lifetime`.
    #[must_use]
    pub fn lasting(lifetime: Duration) -> Self {
        Self::starting(now(), lifetime.try_into().unwrap_or(SignedDuration::MAX))
    }

    /// A time that ended a day ago.
    #[must_use]
    pub fn expired() -> Self {
        Self::starting(now() - DAY * 2, DAY)
    }

    /// A certificate begins a tenth of its lifetime early, in case this clock is ahead. It cannot
    /// begin much earlier, because processes renew by the share of the time that has passed.
    pub(crate) fn starting(start: Timestamp, lifetime: SignedDuration) -> Self {
        let lifetime = lifetime.min(DAY * i32::from(DAYS_MAX));
        let backdating = SignedDuration::from_secs(lifetime.as_secs() / 10);
        Self { not_before: start - backdating, not_after: start + lifetime }
    }
}

impl Default for Validity {
    fn default() -> Self {
        Self::days(DAYS_DEFAULT)
    }
}

/// The current time in whole seconds.
pub(crate) fn now() -> Timestamp {
    let now = Timestamp::now();
    now - SignedDuration::from_nanos(now.subsec_nanosecond().into())
}
