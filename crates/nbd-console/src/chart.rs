//! Turns a history into the lines, axes and marks of its charts.
//!
//! A line has one unit of width for each point, and is [`HEIGHT`] units high. The browser stretches
//! it. Labels have positions in percent instead, so that they keep their size on a phone.

use std::collections::BTreeMap;

use nbd_api::{Event, History, HistoryPoint, RecentIo};

use crate::figures::{frequency, whole};
use crate::format::{Number as _, Text as _, UNKNOWN};

pub(crate) const HEIGHT: u64 = 99;

/// Only a warning gets a line of the full height, so that other events do not hide the values.
const NOTE_HEIGHT: u64 = 6;

/// A phone has space for this many labels on the time axis.
const TICKS_MAX: i64 = 4;

/// The possible times between two labels, in minutes.
const TICK_MINUTES: [i64; 12] = [1, 2, 5, 10, 15, 30, 60, 120, 360, 1440, 2 * 1440, 4 * 1440];
const WEEK_MINUTES: i64 = 7 * 1440;

/// What all charts of a history share.
pub(crate) struct Timeline {
    /// The number of points.
    pub(crate) width: usize,
    /// The position in percent, and the label.
    pub(crate) ticks: Vec<(String, String)>,
    /// Paths with a vertical line for each warning, and for each other event.
    pub(crate) warnings: String,
    pub(crate) notes: String,
    /// One line of text for each point, with its time and its most important event.
    pub(crate) labels: String,
}

pub(crate) struct Chart {
    pub(crate) title: &'static str,
    /// The labels at the top and in the middle of the axis.
    pub(crate) scale: [String; 2],
    pub(crate) lines: Vec<Line>,
    /// A path that covers the steps without samples.
    pub(crate) gaps: String,
}

pub(crate) struct Line {
    pub(crate) title: &'static str,
    pub(crate) path: String,
    pub(crate) peak: String,
    /// One line of text for each point. The script shows the one under the pointer.
    pub(crate) values: String,
}

#[derive(Clone, Copy)]
enum Unit {
    PerSecond,
    Bytes,
    BytesPerSecond,
    Microseconds,
}

impl Unit {
    fn show(self, value: f64) -> String {
        match self {
            Self::PerSecond => frequency(value) + "/s",
            Self::Bytes => whole(value).bytes(),
            Self::BytesPerSecond => whole(value).bytes() + "/s",
            Self::Microseconds => whole(value).microseconds(),
        }
    }

    /// The lowest round number that is at least `peak`, and whose half is round too.
    fn top(self, peak: f64) -> f64 {
        let (mut base, factors, step): (f64, &[f64], f64) = match self {
            Self::Bytes | Self::BytesPerSecond => {
                (1024.0, &[2.0, 4.0, 10.0, 20.0, 40.0, 100.0, 200.0, 400.0, 1024.0], 1024.0)
            }
            Self::PerSecond | Self::Microseconds => (1.0, &[2.0, 4.0, 6.0, 10.0], 10.0),
        };
        while base * step < peak.min(f64::MAX / step) {
            base *= step;
        }
        factors.iter().map(|factor| base * factor).find(|top| *top >= peak).unwrap_or(peak)
    }
}

#[expect(clippy::cast_precision_loss, reason = "a chart needs few digits")]
pub(crate) const fn float(number: u64) -> f64 {
    number as f64
}

/// Connects neighbours only, so that a gap stays one. A lone point becomes a dot.
pub(crate) fn path(values: &[Option<f64>], top: f64) -> String {
    let height = |at: usize| {
        let value = (*values.get(at)?)?;
        Some(HEIGHT - whole(value / top * float(HEIGHT)).min(HEIGHT))
    };
    let step = |at: usize| {
        let (before, y) = (at.checked_sub(1).and_then(height), height(at)?);
        match before {
            None => Some(format!("M{at} {y}h0L{at} {y}")),
            Some(before) if before == y && height(at + 1) == Some(y) => None,
            Some(_) => Some(format!(" {at} {y}")),
        }
    };
    (0..values.len()).filter_map(step).collect()
}

type Value<'a> = (&'static str, &'a dyn Fn(&HistoryPoint) -> Option<f64>);

fn chart(
    title: &'static str,
    unit: Unit,
    points: &[HistoryPoint],
    is_gap: fn(&HistoryPoint) -> bool,
    values: &[Value<'_>],
) -> Chart {
    let series = Vec::from_iter(
        values.iter().map(|(title, of)| (*title, Vec::from_iter(points.iter().map(of)))),
    );
    let peak = |values: &[Option<f64>]| values.iter().flatten().copied().reduce(f64::max);
    let top = unit.top(series.iter().filter_map(|(_, values)| peak(values)).fold(0.0, f64::max));
    let show = |value: Option<f64>| value.map_or_else(|| UNKNOWN.to_owned(), |it| unit.show(it));
    let line = |(title, values): &(&'static str, Vec<Option<f64>>)| Line {
        title,
        path: path(values, top),
        peak: show(peak(values)),
        values: Vec::from_iter(values.iter().copied().map(show)).join("\n"),
    };
    let (mut gaps, mut at) = (String::new(), 0);
    for run in points.chunk_by(|a, b| is_gap(a) == is_gap(b)) {
        if is_gap(&run[0]) {
            gaps += &format!("M{at} 0m-.5 0h{}v{HEIGHT}h-{0}z", run.len());
        }
        at += run.len();
    }
    Chart {
        title,
        scale: [top, top / 2.0].map(|it| unit.show(it)),
        lines: series.iter().map(line).collect(),
        gaps,
    }
}

/// The points from the first sample on. The time before it would look like an outage.
pub(crate) fn sampled(history: &History) -> &[HistoryPoint] {
    let first = history.points.iter().position(|it| it.io.is_some() || it.used.is_some());
    &history.points[first.unwrap_or(0)..]
}

/// The charts of a history. A volume has no samples of its space.
pub(crate) fn charts(history: &History, with_space: bool) -> Vec<Chart> {
    let points = sampled(history);
    let io = |title, unit, names: [&'static str; 2], values: fn(RecentIo) -> [Option<f64>; 2]| {
        let [first, second] = [0, 1].map(|at| move |point: &HistoryPoint| values(point.io?)[at]);
        chart(title, unit, points, |it| it.io.is_none(), &[(names[0], &first), (names[1], &second)])
    };
    let (both, percentiles) = (["Reads", "Writes"], ["p50", "p99"]);
    let mut charts = vec![
        io("Requests", Unit::PerSecond, both, |io| {
            [io.reads, io.writes].map(|it| Some(it.per_second))
        }),
        io("Throughput", Unit::BytesPerSecond, both, |io| {
            [io.reads, io.writes].map(|it| Some(it.bytes_per_second))
        }),
        io("Read latency", Unit::Microseconds, percentiles, |io| {
            [io.reads.p50_us, io.reads.p99_us].map(|it| it.map(float))
        }),
        io("Write latency", Unit::Microseconds, percentiles, |io| {
            [io.writes.p50_us, io.writes.p99_us].map(|it| it.map(float))
        }),
    ];
    if with_space {
        let single =
            |title, unit, value| chart(title, unit, points, |it| it.used.is_none(), &[value]);
        charts.push(single(
            "Used space",
            Unit::Bytes,
            ("Volumes and snapshots", &|it| it.used.map(float)),
        ));
        charts.push(single(
            "Resync traffic",
            Unit::BytesPerSecond,
            ("Copied", &|it| it.resync_bytes_per_second),
        ));
    }
    charts
}

impl Timeline {
    pub(crate) fn of(history: &History, events: &[Event]) -> Self {
        let (points, step) = (sampled(history), i64::from(history.step_seconds.max(1)));
        let (width, start) = (points.len(), points.first().map_or(0, |it| it.time.as_second()));
        let mut marked = BTreeMap::<usize, Vec<&Event>>::new();
        for event in events.iter().rev() {
            if let Ok(at) = usize::try_from((event.time.as_second() - start).div_euclid(step)) {
                marked.entry(at.min(width.saturating_sub(1))).or_default().push(event);
            }
        }
        marked.values_mut().for_each(|events| events.sort_by_key(|event| !event.warning));
        let marks = |is_warning: bool, height: u64| -> String {
            let steps = marked.iter().filter(|(_, events)| events[0].warning == is_warning);
            steps.map(|(at, _)| format!("M{at} 0V{height}")).collect()
        };
        let label = |(at, point): (usize, &HistoryPoint)| {
            let time = point.time.strftime(if step < 60 { "%H:%M:%S" } else { "%b %-d, %H:%M" });
            match marked.get(&at).and_then(|events| events.split_first()) {
                None => time.to_string(),
                Some((event, [])) => format!("{time} · {}", event.message.sentence()),
                Some((event, more)) => {
                    format!("{time} · {} (+{})", event.message.sentence(), more.len())
                }
            }
        };
        Self {
            width,
            ticks: ticks(points),
            warnings: marks(true, HEIGHT),
            notes: marks(false, NOTE_HEIGHT),
            labels: Vec::from_iter(points.iter().enumerate().map(label)).join("\n"),
        }
    }
}

/// Labels the round times, each in the middle of its point.
fn ticks(points: &[HistoryPoint]) -> Vec<(String, String)> {
    let ends = points.first().zip(points.last());
    let span = ends.map_or(0, |(first, last)| last.time.duration_since(first.time).as_mins());
    let every = TICK_MINUTES.into_iter().find(|it| it * TICKS_MAX > span).unwrap_or(WEEK_MINUTES);
    let format = if every < 1440 { "%H:%M" } else { "%b %-d" };
    let round = points.iter().enumerate().filter(|(_, it)| it.time.as_second() % (every * 60) == 0);
    let tick = |(at, point): (usize, &HistoryPoint)| {
        let percent = float(at as u64 * 100 + 50) / float(points.len() as u64);
        (format!("{percent:.1}"), point.time.strftime(format).to_string())
    };
    round.map(tick).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_stops_at_a_gap_and_a_flat_part_needs_only_its_ends() {
        let values = [Some(0.0), Some(0.0), Some(0.0), Some(10.0), None, Some(5.0)];
        assert_eq!(path(&values, 10.0), "M0 99h0L0 99 2 99 3 0M5 49h0L5 49");
    }

    #[test]
    fn an_axis_ends_at_a_round_number() {
        let top = |unit: Unit, peak| unit.show(unit.top(peak)).replace('\u{a0}', " ");
        assert_eq!(
            [0.0, 410.0, 6001.0].map(|it| top(Unit::PerSecond, it)),
            ["2.0/s", "600/s", "10,000/s"]
        );
        assert_eq!([0.0, 3e6, 5e8].map(|it| top(Unit::Bytes, it)), ["2 KiB", "4 MiB", "1 GiB"]);
        assert_eq!(top(Unit::Microseconds, 2500.0), "4.0 ms");
    }
}
