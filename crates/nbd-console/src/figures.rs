//! The rates and latencies of a cluster or of a volume.

use nbd_api::{ClusterActivity, RecentIo, RecentRequests};

use crate::format::{Number as _, UNKNOWN};

/// The figures of reads, or of writes.
pub(crate) struct Direction {
    pub(crate) title: &'static str,
    pub(crate) figures: [Figure; 3],
}

/// A number with a line of its recent history, which the script draws.
pub(crate) struct Figure {
    pub(crate) title: &'static str,
    pub(crate) value: String,
    pub(crate) remark: String,
    /// The newest value for the line.
    pub(crate) sample: u64,
    /// If not empty, `sample` is a counter from this origin, and the line shows its rate.
    pub(crate) origin: String,
}

/// The figures of reads and of writes. All are unknown without `activity`.
pub(crate) fn of(activity: Option<&ClusterActivity>) -> [Direction; 2] {
    let recent = activity.and_then(|activity| activity.recent);
    let total = activity.map(|activity| activity.total).unwrap_or_default();
    let origin = activity.map_or("none", |activity| &activity.origin);
    let reads = figures(recent.map(|io| io.reads), [total.reads, total.read_bytes], origin);
    let writes = figures(recent.map(|io| io.writes), [total.writes, total.write_bytes], origin);
    [Direction { title: "Reads", figures: reads }, Direction { title: "Writes", figures: writes }]
}

fn figures(recent: Option<RecentRequests>, [count, bytes]: [u64; 2], origin: &str) -> [Figure; 3] {
    let rate = |title, value: Option<String>, sample| Figure {
        title,
        value: value.unwrap_or_else(|| UNKNOWN.to_owned()),
        remark: "per second".to_owned(),
        sample,
        origin: origin.to_owned(),
    };
    let RecentRequests { p50_us, p99_us, .. } = recent.unwrap_or_default();
    let remark = match (recent, p50_us) {
        (None, _) => "not known".to_owned(),
        (Some(_), None) => "no requests".to_owned(),
        (Some(_), Some(_)) => format!("p50: {}", p50_us.microseconds()),
    };
    [
        rate("Requests", recent.map(|recent| frequency(recent.per_second)), count),
        rate("Data", recent.map(|recent| whole(recent.bytes_per_second).bytes()), bytes),
        Figure {
            title: "Latency p99",
            value: p99_us.microseconds(),
            remark,
            sample: p99_us.unwrap_or(0),
            origin: String::new(),
        },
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
