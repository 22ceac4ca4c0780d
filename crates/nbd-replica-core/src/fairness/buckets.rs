//! The two token buckets of a volume with limits. Each holds the tokens of one second.
//!
//! An empty bucket grants a small slice of future tokens, with the time to wait for them. A large
//! request collects many slices, so the volume's other connections get their turns in between.

use std::time::Duration;

use nbd_consensus::Timestamp;
use nbd_model::VolumeLimits;
use nbd_relay::{Credit, Grant};

use crate::limits::GRANTS_PER_SECOND;

const SECOND_NS: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub(crate) struct Buckets {
    limits: VolumeLimits,
    requests: Bucket,
    bytes: Bucket,
}

#[derive(Debug, Default)]
struct Bucket {
    /// When all granted tokens will have come back.
    full_at_ns: u64,
}

impl Buckets {
    pub(crate) fn grant(&mut self, limits: VolumeLimits, wanted: Credit, now: Timestamp) -> Grant {
        if self.limits != limits {
            // The grants under the old limits are revoked, so nobody has to wait behind them.
            *self = Self { limits, ..Self::default() };
        }
        let (requests, requests_ns) = self.requests.take(limits.iops, wanted.requests, now);
        let (bytes, bytes_ns) = self.bytes.take(limits.bandwidth, wanted.bytes, now);
        let wait = Duration::from_nanos(requests_ns.max(bytes_ns));
        Grant { credit: Credit { requests, bytes }, wait }
    }

    /// Whether new buckets would behave the same.
    pub(crate) fn are_full(&self, now: Timestamp) -> bool {
        self.requests.full_at_ns.max(self.bytes.full_at_ns) <= now.0
    }
}

impl Bucket {
    /// Returns tokens, and the nanoseconds until they are valid.
    fn take(&mut self, rate: u64, wanted: u64, now: Timestamp) -> (u64, u64) {
        if rate == 0 {
            return (u64::MAX, 0);
        }
        if wanted == 0 {
            return (0, 0);
        }
        let spent_ns = self.full_at_ns.saturating_sub(now.0);
        let available = scale(SECOND_NS.saturating_sub(spent_ns), rate, SECOND_NS);
        let tokens = wanted.min(available).max(rate.div_ceil(GRANTS_PER_SECOND));
        let spent_ns = spent_ns + scale(tokens, SECOND_NS, rate);
        self.full_at_ns = now.0 + spent_ns;
        (tokens, spent_ns.saturating_sub(SECOND_NS))
    }
}

fn scale(value: u64, times: u64, over: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(times) / u128::from(over)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn connections_share_the_rate_and_wait_briefly_for_any_size() {
        let (mut buckets, limits) = (Buckets::default(), VolumeLimits { iops: 0, bandwidth: MIB });
        // For each connection: the time of its next question, its request size, and its bytes.
        let mut connections = [4096, 4096, MIB, 32 * MIB].map(|size| (0, size, 0));
        while let Some((at, size, got)) =
            connections.iter_mut().filter(|it| it.0 < 30 * SECOND_NS).min()
        {
            let grant = buckets.grant(limits, Credit { requests: 1, bytes: *size }, Timestamp(*at));
            assert!(grant.wait.as_millis() <= 40 && grant.credit.requests == u64::MAX, "{grant:?}");
            *at += u64::try_from(grant.wait.as_nanos()).unwrap() + 200_000;
            *got += grant.credit.bytes;
        }
        let total: u64 = connections.iter().map(|it| it.2).sum();
        assert!(total.abs_diff(31 * MIB) < MIB / 10, "{total}");
        assert!(connections.iter().all(|it| it.2 > 7 * MIB), "{connections:?}");
    }

    #[test]
    fn a_pause_saves_one_second_and_a_new_limit_has_no_backlog() {
        let (mut buckets, now) = (Buckets::default(), Timestamp(3600 * SECOND_NS));
        let mut wait_ms = |iops| {
            let limits = VolumeLimits { iops, bandwidth: MIB };
            buckets.grant(limits, Credit { requests: 1, bytes: 0 }, now).wait.as_millis()
        };
        assert_eq!([10; 12].map(&mut wait_ms), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 100, 200]);
        assert_eq!(wait_ms(20), 0);
        assert!(!buckets.are_full(now) && buckets.are_full(Timestamp(now.0 + SECOND_NS)));
    }
}
