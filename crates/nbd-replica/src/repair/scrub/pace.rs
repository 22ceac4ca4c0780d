//! How fast the scrub reads, and how far it has come.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use nbd_model::ShardId;
use nbd_replica_core::group::throttle::Throttle;
use nbd_service::ByteSize;
use nbd_service::workers::run_blocking;
use nbd_store::{ChunkKey, ScrubFile};
use tracing::debug;

use crate::registry::Replicas;

/// A pass should take at most 14 days. One of them is left for comparisons, repairs and restarts.
const READ_TIME: Duration = Duration::from_secs(13 * 24 * 3600);

/// Clients do not notice this rate, so a small node need not take two weeks.
const AUTO_RATE_MIN: u64 = 8 << 20;

/// What a page counts at least. Allocated zeroes have no bytes to read, but take CPU time.
const PAGE_BYTES_MIN: u64 = 256 << 10;

/// How often the scrub stores its position and adapts its rate. A restart repeats this much work.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// Values of `--scrub-bytes-per-second`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubRate {
    /// Fast enough for one pass in 14 days.
    Auto,
    /// 0 disables the scrub.
    Fixed(ByteSize),
}

/// Paces one pass over all replicas of the node.
#[derive(Debug)]
pub(super) struct Pace {
    rate: ScrubRate,
    file: ScrubFile,
    throttle: Throttle,
    updated_at: Option<Instant>,
}

impl ScrubRate {
    pub(super) fn bytes_per_second(self, stored_bytes: u64) -> u64 {
        match self {
            Self::Auto => stored_bytes.div_ceil(READ_TIME.as_secs()).max(AUTO_RATE_MIN),
            Self::Fixed(rate) => rate.bytes(),
        }
    }
}

impl FromStr for ScrubRate {
    type Err = <ByteSize as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "auto" { Ok(Self::Auto) } else { text.parse().map(Self::Fixed) }
    }
}

impl fmt::Display for ScrubRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Fixed(rate) => rate.fmt(f),
        }
    }
}

impl Pace {
    pub(super) fn new(rate: ScrubRate, file: ScrubFile) -> Self {
        Self { rate, file, throttle: Throttle::new(rate.bytes_per_second(0)), updated_at: None }
    }

    /// Waits as long as the rate demands for `bytes`. `position` is `None` at the end of a shard.
    pub(super) async fn advance(
        &mut self,
        bytes: u64,
        position: Option<(ShardId, ChunkKey)>,
        replicas: &Replicas,
    ) {
        if position.is_some() && self.updated_at.is_none_or(|at| at.elapsed() >= UPDATE_INTERVAL) {
            self.updated_at = Some(Instant::now());
            self.store(position).await;
            let groups = replicas.groups();
            // The scrub itself reports a shard that it cannot read.
            let count =
                move || groups.iter().flat_map(|it| it.reader().stored().allocated_total()).sum();
            self.throttle.set_rate(self.rate.bytes_per_second(run_blocking(count).await));
        }
        self.throttle.take(page_cost(bytes, position.is_none())).await;
    }

    pub(super) async fn finish(self) {
        self.store(None).await;
    }

    async fn store(&self, position: Option<(ShardId, ChunkKey)>) {
        let file = self.file.clone();
        if let Err(error) = run_blocking(move || file.write(position)).await {
            debug!(%error, "cannot store the position of the scrub");
        }
    }
}

/// What a page of the scrub takes from its rate.
fn page_cost(bytes: u64, is_last: bool) -> u64 {
    if is_last { bytes } else { bytes.max(PAGE_BYTES_MIN) }
}

#[cfg(test)]
mod tests {
    use nbd_model::limits::CHUNK_BYTES;

    use super::*;
    use crate::repair::scrub::PAGE_CHUNKS;

    // Bug: a preallocated volume had no bytes to read, so its scrub took a whole core.
    #[test]
    fn allocated_zeroes_are_paced_too_and_delay_no_pass() {
        let chunks_per_second = AUTO_RATE_MIN / page_cost(0, false) * PAGE_CHUNKS as u64;
        assert!(chunks_per_second <= 4096, "{chunks_per_second}");
        assert!(page_cost(0, false) <= PAGE_CHUNKS as u64 * CHUNK_BYTES);
    }

    #[test]
    fn a_pass_takes_at_most_14_days_unless_the_rate_is_set() {
        let rate = |text: &str, stored| text.parse::<ScrubRate>().unwrap().bytes_per_second(stored);
        let large = 100 << 40;
        assert!((12..14).contains(&(large / rate("auto", large) / (24 * 3600))));
        assert_eq!([rate("auto", 1 << 40), rate("8MiB", large)], [8 << 20; 2]);
        assert_eq!(rate("0", large), 0);
    }
}
