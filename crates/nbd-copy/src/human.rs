//! Human-readable sizes, times and names.

use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;
use nbd_access::{RULE_PREFIX, rule_labels};
use nbd_api::Volume;
pub use nbd_api::human::{amount, bandwidth, counted, name, time};
use nbd_api::text::visible;
use nbd_service::{ByteSize, HumanDuration};

/// Maximum number of digits with which an exact size is still easy to read.
const EXACT_DIGITS_MAX: usize = 5;

/// Formats a configured size exactly, so that it can be pasted into a command. Rounds only if there
/// are too many digits.
pub fn size(bytes: u64) -> String {
    let exact = format!("{:#}", ByteSize::new(bytes));
    let digits = exact.bytes().take_while(u8::is_ascii_digit).count();
    if digits <= EXACT_DIGITS_MAX { exact } else { amount(bytes) }
}

/// Like [`size`], but adds the exact value to a rounded one. Errors need this, because two sizes
/// that they compare may round to the same text.
pub fn exact_size(bytes: u64) -> String {
    let (short, exact) = (size(bytes), format!("{:#}", ByteSize::new(bytes)));
    if short == exact { short } else { format!("{short} ({exact})") }
}

/// Parses a date, a date with a time, or a duration before `now`. The default zone is UTC.
///
/// Returns the whole day or second that `text` names, because lists show no fractions of a second.
pub fn parse_time(text: &str, now: Timestamp) -> Option<RangeInclusive<Timestamp>> {
    let text = text.trim();
    if let Ok(age) = text.strip_suffix(" ago").unwrap_or(text).parse::<HumanDuration>() {
        let time = now.checked_sub(age.get()).ok()?.max(Timestamp::UNIX_EPOCH);
        return Some(time..=time);
    }
    let text = text.strip_suffix(" UTC").unwrap_or(text);
    let in_utc = |time: DateTime| Offset::UTC.to_timestamp(time).ok();
    let time = match text.parse::<Timestamp>() {
        Ok(time) => time,
        // The parser would ignore the name of a zone.
        Err(_) if text.contains('[') => return None,
        Err(_) if text.contains(['T', 't', ' ']) => in_utc(text.parse().ok()?)?,
        Err(_) => {
            let day = text.parse::<Date>().ok()?;
            return Some(in_utc(day.to_datetime(Time::MIN))?..=in_utc(day.to_datetime(Time::MAX))?);
        }
    };
    let last = if text.contains('.') {
        time
    } else {
        Timestamp::new(time.as_second(), 999_999_999).ok()?
    };
    Some(time..=last)
}

/// Replaces line breaks and other control characters with spaces, and removes OS error numbers.
/// Escapes other invisible characters, and keeps the indentation.
pub fn one_line(text: &str) -> String {
    visible(&nbd_rpc::strip_os_error_codes(text.trim_end()).replace(char::is_control, " "))
}

/// Formats the access rules of a volume.
pub fn rules_line(volume: &Volume) -> String {
    let rules = Vec::from_iter(rule_labels(&volume.labels).map(|(name, value)| {
        visible(&format!("{} may {value}", name.trim_start_matches(RULE_PREFIX)))
    }));
    let rules = if rules.is_empty() { "none".to_owned() } else { rules.join(", ") };
    format!("access rules of {}: {rules}", name(&volume.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_sizes_round_trip() {
        for text in ["0", "512B", "4KiB", "1500MiB", "1.5GiB", "10GiB", "64TiB"] {
            let bytes = text.parse::<ByteSize>().unwrap().bytes();
            assert_eq!(size(bytes), text);
        }
        assert_eq!(size(1_000_000_000), "953.7MiB");
    }

    #[test]
    fn amounts_have_four_digits_at_most() {
        for (bytes, text) in [
            (0, "0"),
            (1023, "1023B"),
            (1024, "1KiB"),
            (65_536 * 25, "1.6MiB"),
            ((1 << 30) - 1, "1GiB"),
            (1000 << 20, "1000MiB"),
            (u64::MAX, "16384PiB"),
        ] {
            assert_eq!(amount(bytes), text);
        }
    }

    #[test]
    fn names_are_escaped() {
        assert_eq!(name("vol/1.a"), "vol/1.a");
        assert_eq!(name("größe"), "größe");
        assert_eq!(name(""), "\"\"");
        assert_eq!(name("a b"), "\"a b\"");
        assert_eq!(name("a\x1b[2J\n"), r#""a\u{1b}[2J\n""#);
        assert_eq!(name("a\u{202e}b"), r#""a\u{202e}b""#);
    }

    #[test]
    fn a_time_is_a_date_an_instant_or_an_age() {
        let now: Timestamp = "2026-12-18T12:00:00Z".parse().unwrap();
        for (text, first) in [
            ("2026-12-17", "2026-12-17T00:00:00Z"),
            ("2026-12-17 UTC", "2026-12-17T00:00:00Z"),
            ("2026-12-17T04:30", "2026-12-17T04:30:00Z"),
            ("2026-12-17 04:30:07 UTC", "2026-12-17T04:30:07Z"),
            ("2026-12-17T04:30+01:00", "2026-12-17T03:30:00Z"),
            ("1h30m", "2026-12-18T10:30:00Z"),
            ("2 days ago", "2026-12-16T12:00:00Z"),
            ("36500d", "1970-01-01T00:00:00Z"),
        ] {
            assert_eq!(parse_time(text, now).unwrap().start().to_string(), first, "{text}");
        }
        assert_eq!(parse_time("2026-12-17 04:30 CET", now), None);
    }

    #[test]
    fn durations_round_trip() {
        for text in ["0s", "59s", "3m7s", "1h2m", "24h", "2d1h", "7d"] {
            assert_eq!(time(text.parse::<HumanDuration>().unwrap().get().as_secs()), text);
        }
    }
}
