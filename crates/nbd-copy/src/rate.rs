//! Limits how fast a copy reads.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::engine::lock;

/// How much unused time a reader may catch up on. Timers are too coarse for single reads.
const BURST: Duration = Duration::from_millis(100);

/// The value of `--limit-rate`. Clones share one budget.
#[derive(Debug, Clone)]
pub struct RateLimit {
    bytes_per_second: NonZeroU64,
    /// When the bytes that were admitted so far have been paid for.
    free_at: Arc<Mutex<Instant>>,
}

impl RateLimit {
    pub fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second, free_at: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Parses bytes a second, such as `50MiB` or `50MiB/s`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let bytes_per_second = NonZeroU64::new(nbd_api_client::parse_bandwidth(text)?)
            .ok_or("the rate must be above 0; omit the option for no limit")?;
        Ok(Self::new(bytes_per_second))
    }

    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second.get()
    }

    /// Waits until `bytes` more may be read.
    pub(super) async fn admit(&self, bytes: u64) {
        let cost = bytes.saturating_mul(1_000_000_000) / self.bytes_per_second;
        let start = {
            let (mut free_at, now) = (lock(&self.free_at), Instant::now());
            let start = (*free_at).max(now.checked_sub(BURST).unwrap_or(now));
            *free_at = start + Duration::from_nanos(cost);
            start
        };
        sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn readers_share_the_rate() {
        let started_at = Instant::now();
        let limit = RateLimit::parse("10MiB/s").unwrap();
        let other = limit.clone();
        tokio::join!(limit.admit(1 << 20), other.admit(1 << 20), limit.admit(1));
        assert!(started_at.elapsed() >= Duration::from_millis(200));
        assert!(RateLimit::parse("0").is_err() && RateLimit::parse("fast").is_err());
    }
}
