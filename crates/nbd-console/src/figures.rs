//! The rates and latencies of a cluster or of a volume.

use nbd_api::{ClusterActivity, History, RecentIo, RecentRequests};

use crate::chart::{self, float};
use crate::format::{Number as _, UNKNOWN};

/// The line of a figure has at most this many samples, which cover 15 minutes.
const POINTS_MAX: usize = 90;

/// The figures of reads, or of writes.
pub(crate) struct Direction {
    pub(crate) title: &'static str,
    pub(crate) figures: [Figure; 3],
}

/// A number with a line of its recent history.
pub(crate) struct Figure {
    pub(crate) title: &'static str,
    pub(crate) value: String,
    pub(crate) remark: String,
    /// The path of the line, and the position of its last point.
    pub(crate) path: String,
    pub(crate) width: usize,
}

/// The figures of reads and of writes. All are unknown without `activity`.
pub(crate) fn of(activity: Option<&ClusterActivity>, history: Option<&History>) -> [Direction; 2] {
    let recent = activity.and_then(|activity| activity.recent);
    let points = history.map(chart::sampled).unwrap_or_default();
    let points = &points[points.len().saturating_sub(POINTS_MAX)..];
    let direction = |title, part: fn(RecentIo) -> RecentRequests| {
        let past = Vec::from_iter(points.iter().map(|point| point.io.map(part)));
        Direction { title, figures: figures(recent.map(part), &past) }
    };
    [direction("Reads", |io| io.reads), direction("Writes", |io| io.writes)]
}

fn figures(recent: Option<RecentRequests>, past: &[Option<RecentRequests>]) -> [Figure; 3] {
    let figure =
        |title, value: Option<String>, remark: &str, of: fn(RecentRequests) -> Option<f64>| {
            let values = Vec::from_iter(past.iter().map(|requests| requests.and_then(of)));
            let top = values.iter().flatten().copied().fold(1.0, f64::max);
            Figure {
                title,
                value: value.unwrap_or_else(|| UNKNOWN.to_owned()),
                remark: remark.to_owned(),
                path: chart::path(&values, top),
                width: past.len().max(2) - 1,
            }
        };
    let RecentRequests { p50_us, p99_us, .. } = recent.unwrap_or_default();
    let remark = match (recent, p50_us) {
        (None, _) => "not known".to_owned(),
        (Some(_), None) => "no requests".to_owned(),
        (Some(_), Some(_)) => format!("p50: {}", p50_us.microseconds()),
    };
    let requests = recent.map(|recent| frequency(recent.per_second));
    let data = recent.map(|recent| whole(recent.bytes_per_second).bytes());
    [
        figure("Requests", requests, "per second", |it| Some(it.per_second)),
        figure("Data", data, "per second", |it| Some(it.bytes_per_second)),
        figure("Latency p99", Some(p99_us.microseconds()), &remark, |it| it.p99_us.map(float)),
    ]
}

/// The bytes a second of reads and writes together.
pub(crate) fn throughput(io: Option<&RecentIo>) -> String {
    whole(io.map_or(0.0, |io| io.reads.bytes_per_second + io.writes.bytes_per_second)).bytes()
}

/// A low rate keeps a decimal place, so that a single request does not look like none.
pub(crate) fn frequency(per_second: f64) -> String {
    match per_second > 0.0 && per_second < 9.95 {
        true => format!("{per_second:.1}"),
        false => whole(per_second).grouped(),
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(crate) fn whole(rate: f64) -> u64 {
    rate.round() as u64
}
