//! Sizes and durations as people write them: a number and a unit.
//!
//! Only exact values are accepted, so that the service runs with the value that the operator wrote.
//! `1.5GiB` is a whole number of bytes, and `1.1GiB` is not. Both types print in the form they
//! parse.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use serde::de::{Deserializer, Error as _, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// A number of bytes. Units are case-insensitive, and a space before the unit is allowed.
///
/// | written | meaning | as in |
/// | --- | --- | --- |
/// | `4096`, `4096B`, `0x1000` | bytes | `qemu-img` |
/// | `1GiB`, `1Gi`, `1G`, `1.5g` | powers of 1024 | `qemu-img`, `lvcreate`, `kubectl` |
/// | `1GB` | powers of 1000 | |
/// | `2048s` | sectors of 512 bytes | `lvcreate` |
/// | `129e6` | a number with an exponent | `kubectl` |
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ByteSize(u64);

/// A length of time, as in Go, systemd and Prometheus: `250ms`, `1.5s`, `5min`, `1h30m`, `7d`.
/// Only `0` needs no unit. A day has 24 hours. At most `u64::MAX` nanoseconds, which is 584 years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct HumanDuration(Duration);

/// Why `text` is not a valid size or duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {}: {reason}; write {}", kind.noun(), kind.example())]
pub struct UnitError {
    text: String,
    kind: Kind,
    reason: Reason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Size,
    Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("it does not start with a whole number")]
    NoNumber,
    #[error("the units are w, d, h, m, s, ms, us and ns, in this order; w and d take no fraction")]
    Parts,
    #[error("months and years have no fixed length")]
    Calendar,
    #[error("it has a comma (use a point for fractions, and no separator for thousands)")]
    Comma,
    #[error("it is not a whole number of bytes")]
    PartOfByte,
    #[error("its unit is unknown")]
    UnknownUnit,
    #[error("it has no unit")]
    NoUnit,
    #[error("it does not fit 64 bits")]
    TooLarge,
}

impl Kind {
    const fn noun(self) -> &'static str {
        match self {
            Self::Size => "size",
            Self::Duration => "duration",
        }
    }

    const fn example(self) -> &'static str {
        match self {
            Self::Size => "bytes as in 4096, 64MiB, 10G, 1.5TiB, or 1000-based as in 64MB",
            Self::Duration => "numbers with units as in 250ms, 5s, 1h30m, 7d",
        }
    }
}

/// Unit names and their values, in the order of preference for printing (largest first).
type Units = &'static [(&'static str, u64)];

/// The units that sizes are printed in. `EiB` is not among them, so that files with sizes can be
/// read by earlier versions.
const BINARY: Units = &[
    ("PiB", 1 << 50),
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// The units that durations are printed in. Earlier versions read no others.
const NANOSECONDS: Units = &[
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// Parses the maximum age of a copy. Stored labels can have more days than a [`HumanDuration`].
#[must_use]
pub fn parse_age(text: &str) -> Option<Duration> {
    let days = || Duration::from_secs(86_400).checked_mul(text.strip_suffix('d')?.parse().ok()?);
    text.parse().ok().map(HumanDuration::get).or_else(days)
}

/// Parses a duration into nanoseconds.
fn nanoseconds(text: &str) -> Result<u64, Reason> {
    let text = text.trim();
    match digits(text) {
        ("", _) => return Err(Reason::NoNumber),
        (number, "") if number.parse() == Ok(0_u64) => return Ok(0),
        (_, "") => return Err(Reason::NoUnit),
        // jiff would read `1,000ms` as one millisecond.
        _ if text.contains(',') => return Err(Reason::Comma),
        _ => {}
    }
    let span = SpanParser::new().parse_span(text).map_err(|_| Reason::Parts)?;
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(Reason::Calendar);
    }
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let length = Duration::try_from(signed.map_err(|_| Reason::TooLarge)?);
    u64::try_from(length.map_err(|_| Reason::Parts)?.as_nanos()).map_err(|_| Reason::TooLarge)
}

/// Parses a size into bytes.
fn size(text: &str) -> Result<u64, Reason> {
    let text = text.trim();
    if let Some(text) = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        let digits = text.bytes().take_while(u8::is_ascii_hexdigit).count();
        let (number, unit) = text.split_at(digits);
        if number.is_empty() {
            return Err(Reason::NoNumber);
        }
        let number = u64::from_str_radix(number, 16).map_err(|_| Reason::TooLarge)?;
        return number.checked_mul(bytes_of(unit)?).ok_or(Reason::TooLarge);
    }
    let (whole, rest) = digits(text);
    let (part, rest) = rest.strip_prefix('.').map_or(("", rest), digits);
    if whole.is_empty() && part.is_empty() {
        return Err(Reason::NoNumber);
    }
    if rest.starts_with(',') {
        return Err(Reason::Comma);
    }
    let (exponent, unit) = exponent(rest).unwrap_or((0, rest));
    let part = part.trim_end_matches('0');
    let number = format!("{whole}{part}");
    let number = number.trim_start_matches('0');
    if number.is_empty() {
        return bytes_of(unit).map(|_| 0);
    }
    let number: u128 = number.parse().map_err(|_| Reason::TooLarge)?;
    let bytes = number.checked_mul(bytes_of(unit)?.into()).ok_or(Reason::TooLarge)?;
    let places = exponent - i64::try_from(part.len()).unwrap_or(i64::MAX);
    let power = u32::try_from(places.unsigned_abs()).ok().and_then(|n| 10_u128.checked_pow(n));
    let bytes = match power {
        Some(power) if places >= 0 => bytes.checked_mul(power).ok_or(Reason::TooLarge)?,
        Some(power) if bytes.is_multiple_of(power) => bytes / power,
        None if places >= 0 => return Err(Reason::TooLarge),
        _ => return Err(Reason::PartOfByte),
    };
    u64::try_from(bytes).map_err(|_| Reason::TooLarge)
}

/// Splits `text` into its leading decimal digits and the rest.
fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Splits `text` into its leading exponent and the rest. `E` without a number is a unit.
fn exponent(text: &str) -> Option<(i64, &str)> {
    let text = text.strip_prefix(['e', 'E'])?;
    let (sign, text) = match text.strip_prefix('-') {
        Some(text) => (-1, text),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let (number, rest) = digits(text);
    // Saturating an oversized exponent does not change the result.
    let value = i64::from(number.parse().unwrap_or(i32::MAX));
    (!number.is_empty()).then_some((sign * value, rest))
}

/// The number of bytes in a case-insensitive unit. The empty unit is 1 byte.
fn bytes_of(unit: &str) -> Result<u64, Reason> {
    let unit = unit.trim_start().to_ascii_uppercase();
    let (prefix, base) = match unit.as_bytes() {
        [] | [b'B'] => return Ok(1),
        [b'S'] => return Ok(512),
        [prefix] | [prefix, b'I'] | [prefix, b'I', b'B'] => (prefix, 1024_u64),
        [prefix, b'B'] => (prefix, 1000),
        _ => return Err(Reason::UnknownUnit),
    };
    let power = (1..).zip(b"KMGTPE").find(|(_, known)| *known == prefix);
    power.map(|(power, _)| base.pow(power)).ok_or(Reason::UnknownUnit)
}

/// Writes `number` in the largest unit that divides it, so that no digit is lost.
fn write_exact(f: &mut fmt::Formatter<'_>, number: u64, units: Units) -> fmt::Result {
    let (name, value) = units
        .iter()
        .find(|(_, value)| number != 0 && number.is_multiple_of(*value))
        .copied()
        .unwrap_or(("", 1));
    f.pad(&format!("{}{name}", number / value))
}

impl ByteSize {
    #[must_use]
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.0
    }
}

impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        size(text).map(Self).map_err(|reason| UnitError {
            text: text.to_owned(),
            kind: Kind::Size,
            reason,
        })
    }
}

/// The alternate form (`{:#}`) is easier to read: `1.5GiB` instead of `1536MiB`.
impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let largest = BINARY.iter().find(|(_, value)| self.0 >= *value);
        if let Some((unit, value)) = largest.filter(|(_, value)| f.alternate() && *value > 1)
            && self.0 % value == value / 2
        {
            return f.pad(&format!("{}.5{unit}", self.0 / value));
        }
        write_exact(f, self.0, BINARY)
    }
}

impl HumanDuration {
    #[must_use]
    pub const fn new(duration: Duration) -> Self {
        Self(duration)
    }

    #[must_use]
    pub const fn get(self) -> Duration {
        self.0
    }
}

impl From<Duration> for HumanDuration {
    fn from(duration: Duration) -> Self {
        Self(duration)
    }
}

impl FromStr for HumanDuration {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let nanoseconds = nanoseconds(text).map_err(|reason| UnitError {
            text: text.to_owned(),
            kind: Kind::Duration,
            reason,
        })?;
        Ok(Self(Duration::from_nanos(nanoseconds)))
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Only durations built in code can exceed 584 years, so saturating is acceptable.
        let nanoseconds = u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX);
        write_exact(f, nanoseconds, NANOSECONDS)
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for HumanDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    /// Accepts a string with a unit, or a plain number of bytes.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ByteSizeVisitor)
    }
}

struct ByteSizeVisitor;

impl Visitor<'_> for ByteSizeVisitor {
    type Value = ByteSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a size such as \"64MiB\", or a number of bytes")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<ByteSize, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_u64<E: serde::de::Error>(self, bytes: u64) -> Result<ByteSize, E> {
        Ok(ByteSize(bytes))
    }

    fn visit_i64<E: serde::de::Error>(self, bytes: i64) -> Result<ByteSize, E> {
        u64::try_from(bytes).map(ByteSize).map_err(|_| {
            E::invalid_value(serde::de::Unexpected::Signed(bytes), &"a size of 0 bytes or more")
        })
    }
}

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(text: &str) -> Result<u64, Reason> {
        text.parse::<ByteSize>().map(ByteSize::bytes).map_err(|error| error.reason)
    }

    fn duration(text: &str) -> Result<Duration, Reason> {
        text.parse::<HumanDuration>().map(HumanDuration::get).map_err(|error| error.reason)
    }

    #[test]
    fn sizes_parse_exactly() {
        assert_eq!(size("0"), Ok(0));
        assert_eq!(size("4096"), Ok(4096));
        assert_eq!(size("512B"), Ok(512));
        assert_eq!(size("64MiB"), Ok(64 << 20));
        assert_eq!(size("1 GiB"), Ok(1 << 30));
        assert_eq!(size("2TiB"), Ok(2 << 40));
        assert_eq!(size("3PiB"), Ok(3 << 50));
        assert_eq!(size("5KB"), Ok(5_000));
        assert_eq!(size("5kB"), Ok(5_000));
        assert_eq!(size("7TB"), Ok(7_000_000_000_000));
        assert_eq!(size("18446744073709551615"), Ok(u64::MAX));
    }

    #[test]
    fn sizes_of_other_tools_parse() {
        for (text, bytes) in [
            // qemu-img: its units are powers of 1024 in either case.
            ("10G", 10 << 30),
            ("512k", 512 << 10),
            ("512M", 512 << 20),
            ("1.5T", 3 << 39),
            (".5g", 1 << 29),
            ("2.G", 2 << 30),
            ("4096b", 4096),
            ("0x1000", 4096),
            ("0X10M", 16 << 20),
            ("1E", 1 << 60),
            // lvcreate: also sectors and longer unit names.
            ("54m", 54 << 20),
            ("2048s", 1 << 20),
            ("3p", 3 << 50),
            ("10gib", 10 << 30),
            ("0.50t", 1 << 39),
            // kubectl, except for its powers of 1000.
            ("10Gi", 10 << 30),
            ("1.5Ti", 3 << 39),
            ("8Ei", 8 << 60),
            ("128974848", 128_974_848),
            ("129e6", 129_000_000),
            ("1.29E+8", 129_000_000),
            ("4096000e-3", 4096),
            // Forms that earlier versions accepted.
            ("10GB", 10_000_000_000),
            ("10 gb", 10_000_000_000),
            ("0.0009765625MiB", 1024),
            ("000000000000000000000000000000000000000000001.50KiB", 1536),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text:?}");
        }
    }

    #[test]
    fn sizes_are_refused_with_the_reason() {
        for (text, reason) in [
            ("", Reason::NoNumber),
            ("GiB", Reason::NoNumber),
            ("-1", Reason::NoNumber),
            ("+1", Reason::NoNumber),
            (".", Reason::NoNumber),
            ("0x", Reason::NoNumber),
            ("1.1GiB", Reason::PartOfByte),
            ("0.5", Reason::PartOfByte),
            ("1e-1", Reason::PartOfByte),
            ("1e-999999999999999999999", Reason::PartOfByte),
            ("1e999999999999999999999", Reason::TooLarge),
            ("1e20", Reason::TooLarge),
            ("1,5TiB", Reason::Comma),
            ("1,000,000", Reason::Comma),
            ("1.5.5G", Reason::UnknownUnit),
            ("1Gig", Reason::UnknownUnit),
            ("1 GiB x", Reason::UnknownUnit),
            ("18446744073709551616", Reason::TooLarge),
            ("16384PiB", Reason::TooLarge),
        ] {
            assert_eq!(size(text), Err(reason), "{text:?}");
        }
    }

    #[test]
    fn an_error_names_the_value_and_what_is_allowed() {
        let message = "1.1TiB".parse::<ByteSize>().unwrap_err().to_string();
        assert!(message.starts_with("\"1.1TiB\" is not a size: it is not a whole"), "{message}");
        assert!(message.contains("64MiB"), "{message}");
        let message = "5".parse::<HumanDuration>().unwrap_err().to_string();
        assert!(message.starts_with("\"5\" is not a duration: it has no unit"), "{message}");
    }

    #[test]
    fn durations_parse_exactly() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("2 m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(duration("20us"), Ok(Duration::from_micros(20)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
    }

    #[test]
    fn durations_of_other_tools_parse() {
        for (text, same) in [
            ("7d", "168h"),
            ("1w2d", "216h"),
            ("1h30m", "90m"),
            ("1h0m0s", "1h"),
            ("1.5h", "90m"),
            ("0.5s", "500ms"),
            ("20µs", "20us"),
            ("5min 20s", "320s"),
            ("2 days", "48h"),
        ] {
            assert_eq!(text.parse::<HumanDuration>().unwrap().to_string(), same, "{text}");
            assert_eq!(parse_age(text), duration(same).ok(), "{text}");
        }
    }

    #[test]
    fn durations_are_refused_with_the_reason() {
        for (text, reason) in [
            ("", Reason::NoNumber),
            ("-5s", Reason::NoNumber),
            ("5", Reason::NoUnit),
            ("1,000ms", Reason::Comma),
            ("1h30", Reason::Parts),
            ("1M", Reason::Parts),
            ("5s ago", Reason::Parts),
            ("9999999999h", Reason::Parts),
            ("1y", Reason::Calendar),
            ("9999999h", Reason::TooLarge),
        ] {
            assert_eq!(duration(text), Err(reason), "{text:?}");
        }
    }

    #[test]
    fn both_print_as_they_parse() {
        for text in ["0", "1B", "1000B", "4KiB", "1536MiB", "1GiB", "16383PiB"] {
            assert_eq!(text.parse::<ByteSize>().unwrap().to_string(), text);
        }
        for text in ["0", "1B", "1000B", "1.5KiB", "1500MiB", "1.5GiB", "2GiB", "16383.5PiB"] {
            assert_eq!(format!("{:#}", text.parse::<ByteSize>().unwrap()), text);
        }
        for text in ["0", "7ns", "20us", "250ms", "1500ms", "90s", "2m", "1h"] {
            assert_eq!(text.parse::<HumanDuration>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn both_go_through_serde() {
        #[derive(Deserialize, Serialize)]
        struct Settings {
            size: ByteSize,
            wait: HumanDuration,
        }
        let settings: Settings = toml::from_str("size = 4096\nwait = \"5s\"").unwrap();
        assert_eq!(toml::to_string(&settings).unwrap(), "size = \"4KiB\"\nwait = \"5s\"\n");
        assert!(toml::from_str::<Settings>("size = -1\nwait = \"5s\"").is_err());
        assert!(toml::from_str::<Settings>("size = \"1GiB\"\nwait = 5").is_err());
    }
}
