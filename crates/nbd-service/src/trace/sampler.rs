//! Selects the requests to trace.

/// Selects which requests of a connection are traced: at random, or on an operator's demand.
#[derive(Debug, Clone)]
pub struct Sampler {
    /// Whether any request can be picked.
    is_active: bool,
    /// The sampling ratio, scaled so that `u64::MAX` samples every request.
    threshold: u64,
    /// State of the random number generator. Never 0.
    state: u64,
    /// Number of upcoming requests to trace on an operator's demand.
    forced: u32,
    is_on: bool,
}

/// Scales a ratio from 0 to 1 to the range of `u64`.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the ratio is from 0 to 1, and rounding does not affect sampling"
)]
pub(super) fn threshold(ratio: f64) -> u64 {
    (ratio * u64::MAX as f64) as u64
}

impl Sampler {
    /// `threshold` is `None` if tracing is off.
    pub(super) fn new(threshold: Option<u64>) -> Self {
        let is_on = threshold.is_some();
        let threshold = threshold.unwrap_or(0);
        let state = rand::random::<u64>() | 1;
        Self { is_active: threshold > 0, threshold, state, forced: 0, is_on }
    }

    /// Whether the next request is traced.
    pub const fn take(&mut self) -> bool {
        self.is_active && self.draw()
    }

    const fn draw(&mut self) -> bool {
        if self.forced > 0 {
            self.forced -= 1;
            self.is_active = self.forced > 0 || self.threshold > 0;
            return true;
        }
        // xorshift64 takes a few instructions and is random enough not to correlate with a
        // workload.
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state <= self.threshold
    }

    /// Traces the next `count` requests regardless of the ratio. Does nothing if tracing is off.
    pub fn force_next(&mut self, count: u32) {
        if self.is_on && count > 0 {
            self.forced = self.forced.max(count);
            self.is_active = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picked(sampler: &mut Sampler, of: u32) -> u32 {
        (0..of).map(|_| u32::from(sampler.take())).sum()
    }

    #[test]
    fn random_sampling_follows_the_ratio() {
        let mut all = Sampler::new(Some(threshold(1.0)));
        assert_eq!(picked(&mut all, 1000), 1000);
        let mut none = Sampler::new(Some(threshold(0.0)));
        assert_eq!(picked(&mut none, 100_000), 0);
        let mut few = Sampler::new(Some(threshold(0.01)));
        let count = picked(&mut few, 1_000_000);
        // Ten standard deviations.
        assert!((9_000..11_000).contains(&count), "{count}");
    }

    #[test]
    fn forced_samples_do_not_accumulate() {
        let mut sampler = Sampler::new(Some(threshold(0.0)));
        sampler.force_next(3);
        assert_eq!(picked(&mut sampler, 100), 3);
        // Overlapping demands do not add up.
        sampler.force_next(3);
        sampler.force_next(2);
        assert_eq!(picked(&mut sampler, 100), 3);
        let mut off = Sampler::new(None);
        off.force_next(3);
        assert_eq!(picked(&mut off, 100), 0);
    }
}
