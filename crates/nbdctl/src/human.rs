//! Human-readable ages and rates. Sizes and names are the same as in the messages of a copy.

use nbd_api::Timestamp;
pub(crate) use nbd_api::text::visible;
pub(crate) use nbd_copy::human::*;

/// Formats events per second.
pub(crate) fn frequency(times: f64) -> String {
    match times {
        0.0 => "0".to_owned(),
        times if times < 9.95 => format!("{times:.1}"),
        times if times < 99_999.5 => format!("{times:.0}"),
        times if times < 9_999_500.0 => format!("{:.0}k", times / 1e3),
        times => format!("{:.0}M", times / 1e6),
    }
}

/// Formats a duration given in microseconds.
pub(crate) fn latency(us: f64) -> String {
    match us {
        us if us < 999.5 => format!("{us:.0}us"),
        us if us < 9_995.0 => format!("{:.2}ms", us / 1e3),
        us if us < 99_950.0 => format!("{:.1}ms", us / 1e3),
        us if us < 999_500.0 => format!("{:.0}ms", us / 1e3),
        us => format!("{:.1}s", us / 1e6),
    }
}

/// Formats the time since `then`. A future time, caused by clock skew, counts as zero.
pub(crate) fn age(now: Timestamp, then: Timestamp) -> String {
    seconds(u64::try_from(now.duration_since(then).as_secs()).unwrap_or(0))
}

/// Formats a duration with a single unit.
pub(crate) fn seconds(seconds: u64) -> String {
    nbd_api::human::age(seconds, nbd_api::human::Style::Short)
}

/// Formats a timestamp with its age.
pub(crate) fn moment(now: Timestamp, then: Option<Timestamp>) -> String {
    match then {
        // Omit fractions of a second.
        Some(then) => {
            let whole = Timestamp::from_second(then.as_second()).unwrap_or(then);
            format!("{whole} ({} ago)", age(now, then))
        }
        None => "not known".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_short() {
        assert_eq!(bandwidth(0.0), "0");
        assert_eq!(bandwidth(1.5 * 1024.0 * 1024.0), "1.5MiB/s");
        for (times, text) in
            [(0.0, "0"), (0.26, "0.3"), (9.96, "10"), (20_600.4, "20600"), (123_456.0, "123k")]
        {
            assert_eq!(frequency(times), text);
        }
        for (us, text) in
            [(0.4, "0us"), (999.6, "1.00ms"), (12_340.0, "12.3ms"), (2_500_000.0, "2.5s")]
        {
            assert_eq!(latency(us), text);
        }
    }

    #[test]
    fn ages_have_one_unit() {
        for (length, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (7_199, "119m"),
            (7_200, "2h"),
            (172_800, "2d"),
            (63_072_000, "2y"),
        ] {
            assert_eq!(seconds(length), text);
        }
        let then: Timestamp = "2026-01-31T12:00:00.25Z".parse().unwrap();
        let now: Timestamp = "2026-01-31T12:00:05Z".parse().unwrap();
        assert_eq!(moment(now, Some(then)), "2026-01-31T12:00:00Z (4s ago)");
        assert_eq!(age(then, now), "0s");
    }
}
