//! Amounts, times and names in the messages of all programs.

use crate::text::visible;

const UNITS: [(&str, u64); 5] =
    [("PiB", 1 << 50), ("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Formats bytes in the largest unit, with at most one decimal place. Tables, totals and progress
/// use this, so that their numbers are easy to compare.
pub fn amount(bytes: u64) -> String {
    if bytes == 0 {
        return "0".to_owned();
    }
    #[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
    scaled(bytes as f64)
}

fn scaled(bytes: f64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "powers of two are exact")]
    // A value that would round to 1024.0 uses the next unit.
    let unit = UNITS.iter().find(|(_, value)| bytes >= *value as f64 * (1.0 - 0.05 / 1024.0));
    match unit {
        None => format!("{bytes:.0}B"),
        Some((name, value)) => {
            #[expect(clippy::cast_precision_loss, reason = "powers of two are exact")]
            let count = format!("{:.1}", bytes / *value as f64);
            format!("{}{name}", count.strip_suffix(".0").unwrap_or(&count))
        }
    }
}

/// Formats bytes per second.
pub fn bandwidth(bytes: f64) -> String {
    if bytes < 0.5 { "0".to_owned() } else { format!("{}/s", scaled(bytes)) }
}

/// Formats a duration as flags take it: `45s`, `3m7s`, `24h`, `7d`. Days begin at 48 hours.
pub fn time(seconds: u64) -> String {
    let hours = seconds / 3600;
    let (days, hours) = if hours < 48 { (0, hours) } else { (hours / 24, hours % 24) };
    let parts = [(days, 'd'), (hours, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
    let parts = parts.iter().filter(|(count, _)| *count > 0);
    let text = Vec::from_iter(parts.map(|(count, unit)| format!("{count}{unit}"))).concat();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// How [`age`] writes its unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// `5m`, for a table on a terminal.
    Short,
    /// `5 min` with a no-break space, for a web page.
    Spaced,
}

/// Formats a duration with a single unit, rounded down.
pub fn age(seconds: u64, style: Style) -> String {
    let (count, short, long) = match seconds {
        0..120 => (seconds, "s", "s"),
        120..7_200 => (seconds / 60, "m", "min"),
        7_200..172_800 => (seconds / 3600, "h", "h"),
        63_072_000.. if style == Style::Short => (seconds / 31_536_000, "y", "years"),
        _ => (seconds / 86_400, "d", "days"),
    };
    match style {
        Style::Short => format!("{count}{short}"),
        Style::Spaced => format!("{count}\u{a0}{long}"),
    }
}

/// Escapes a name, and quotes it if it is empty or contains whitespace or escapes.
pub fn name(name: &str) -> String {
    let shown = visible(name);
    let plain = !shown.is_empty() && !shown.contains(char::is_whitespace) && shown == name;
    if plain { shown } else { format!("\"{shown}\"") }
}

/// Joins up to five `names` of `count` things: `a`, `a and b`, `a, b and 3 more`.
pub fn listed(names: &[String], count: u64) -> String {
    let mut parts = Vec::from_iter(names.iter().take(5).cloned());
    let more = count.saturating_sub(parts.len() as u64);
    parts.extend((more > 0).then(|| format!("{more} more")));
    let last = parts.pop().unwrap_or_default();
    if parts.is_empty() { last } else { format!("{} and {last}", parts.join(", ")) }
}

/// Formats a count with its noun: `1 shard`, `2 shards`.
pub fn counted(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}
