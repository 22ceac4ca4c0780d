//! Compares the time of a follower's reads with that of the leader's.
//!
//! The reads of the follower form windows. A window is slow if they took much longer than the
//! leader would have needed. After a slow window, a few reads go to the leader as *samples*, so
//! that both are timed under the same load. Only a series of slow windows counts.

use std::time::Duration;

use crate::session::QueryId;

/// The shortest window. A stall that delays many reads at once thus falls into one or two.
const WINDOW: Duration = Duration::from_millis(100);

/// A read may always take this long. A busy machine delays a thread by as much.
const NOISE: Duration = Duration::from_millis(2);

/// A follower is much slower if it needs this many times the leader's time.
const SLOW_FACTOR: u32 = 4;

/// The slow windows in a row that make a follower slow. All but the first have samples.
const SLOW_WINDOWS_MIN: u32 = 4;

/// These windows must also have cost this much time, so that a few late reads do not count.
const LOST_MIN: Duration = Duration::from_millis(500);

/// The samples of one window.
const SAMPLES_MAX: u32 = 8;

/// How long the leader's time holds. After that, it could hide a follower that has become slow.
const LEADER_TIME_AGE_MAX: Duration = Duration::from_secs(10);

/// It holds at least this many times as long as its samples took, so that a slow link gets few.
const SAMPLE_PAUSE_FACTOR: u32 = 100;

/// A read counts as one unit for each of this many bytes, so that all lengths are comparable.
const UNIT_BYTES: u64 = 128 << 10;

/// The state of the comparison. It lasts for one link to a follower.
#[derive(Debug, Default)]
pub struct ReadSpeed {
    /// When the first read of the window was sent.
    window_began: Option<Duration>,
    at_follower: Total,
    at_leader: Total,
    /// The most reads that the follower has had at once in this window.
    depth: u32,
    /// The sample in flight, when it was sent, and its length.
    sample: Option<(QueryId, Duration, u64)>,
    /// The last read was a sample, so the follower gets the next one.
    has_just_sampled: bool,
    /// The leader's time for one unit, and until when it holds.
    leader_time: (Duration, Duration),
    slow_windows: u32,
    /// The time that the slow windows took beyond their allowance.
    lost: Duration,
}

#[derive(Debug, Default, Clone, Copy)]
struct Total {
    reads: u32,
    units: u32,
    took: Duration,
}

impl ReadSpeed {
    /// Call this for each read that the follower could get. `depth` counts its reads, with this
    /// one. If the result is `true`, the leader must get the read instead.
    pub fn takes_sample(&mut self, now: Duration, id: QueryId, len: u64, depth: usize) -> bool {
        self.depth = self.depth.max(u32::try_from(depth).unwrap_or(u32::MAX));
        self.has_just_sampled = self.slow_windows > 0
            && self.sample.is_none()
            && self.at_leader.reads < SAMPLES_MAX
            && !self.has_just_sampled;
        if self.has_just_sampled {
            self.sample = Some((id, now, len));
        }
        self.has_just_sampled
    }

    /// The sample that the leader has not answered yet.
    #[must_use]
    pub fn sample(&self) -> Option<QueryId> {
        self.sample.map(|(id, ..)| id)
    }

    /// Records the end of [`Self::sample`].
    pub fn sample_ended(&mut self, now: Duration) {
        if let Some((_, began, len)) = self.sample.take() {
            self.at_leader.add(len, now.saturating_sub(began));
        }
    }

    /// Records a read that the follower has answered or refused.
    pub fn follower_answered(&mut self, now: Duration, began: Duration, len: u64) {
        self.at_follower.add(len, now.saturating_sub(began));
        let is_over = now >= *self.window_began.get_or_insert(began) + WINDOW;
        if is_over && (self.slow_windows == 0 || self.at_leader.reads > 0) {
            self.end_window(now);
        }
    }

    /// Whether the follower is much slower than the leader.
    #[must_use]
    pub fn is_follower_slow(&self) -> bool {
        self.slow_windows >= SLOW_WINDOWS_MIN && self.lost >= LOST_MIN
    }

    fn end_window(&mut self, now: Duration) {
        let (local, samples) = (self.at_follower, self.at_leader);
        if let Some(unit_time) = samples.took.checked_div(samples.units) {
            let pause = (samples.took / samples.reads).saturating_mul(SAMPLE_PAUSE_FACTOR);
            self.leader_time = (unit_time, now + pause.max(LEADER_TIME_AGE_MAX));
        }
        let (unit_time, holds_until) = self.leader_time;
        let unit_time = if now < holds_until { unit_time } else { Duration::ZERO };
        // A sample meets no queue. With all reads, the leader might answer one after the other.
        let factor = SLOW_FACTOR.saturating_add(self.depth.saturating_sub(1));
        let allowed = unit_time.saturating_mul(local.units).saturating_mul(factor);
        let lost = local.took.saturating_sub(allowed).saturating_sub(NOISE * local.reads);
        (self.slow_windows, self.lost) = if lost.is_zero() {
            (0, Duration::ZERO)
        } else {
            (self.slow_windows.saturating_add(1), self.lost + lost)
        };
        (self.at_follower, self.at_leader) = Default::default();
        (self.window_began, self.depth) = (None, 0);
    }
}

impl Total {
    fn add(&mut self, len: u64, took: Duration) {
        let units = u32::try_from(len.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
        self.reads = self.reads.saturating_add(1);
        self.units = self.units.saturating_add(units);
        self.took += took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READS: u64 = 20_000;

    /// Runs reads, whose times in microseconds depend on their numbers. Returns how many reads
    /// the follower and the leader have got until the follower was found slow.
    fn run(depth: usize, follower: fn(u64) -> u64, leader: fn(u64) -> u64) -> (u64, u64) {
        let (mut speed, mut now, mut samples) = (ReadSpeed::default(), Duration::ZERO, 0);
        for number in 0..READS {
            let began = now;
            if speed.is_follower_slow() {
                return (number - samples, samples);
            } else if speed.takes_sample(now, QueryId(number), 4096, depth) {
                now += Duration::from_micros(leader(number));
                speed.sample_ended(now);
                samples += 1;
            } else {
                now += Duration::from_micros(follower(number));
                speed.follower_answered(now, began, 4096);
            }
        }
        (READS - samples, samples)
    }

    #[test]
    fn a_much_slower_follower_is_found_after_few_reads() {
        assert_eq!(run(1, |_| 150_000, |_| 400), (4, 3));
        assert!(run(1, |_| 10_000, |_| 400).0 < 100);
        assert!(run(32, |_| 20_000, |_| 400).0 < 200);
        let mostly_cached = |number| if number % 11 == 0 { 150_000 } else { 100 };
        assert!(run(1, mostly_cached, |_| 400).0 < 100);
    }

    #[test]
    fn an_old_time_of_the_leader_hides_no_slow_follower() {
        assert!(run(1, |_| 150_000, |number| if number < 10 { 100_000 } else { 400 }).0 < 100);
    }

    #[test]
    fn a_healthy_follower_keeps_nearly_all_reads() {
        assert_eq!(run(1, |_| 1_500, |_| 100), (READS, 0));
        let stalls = |number| if number % 500 < 2 { 240_000 } else { 200 };
        let cases = [
            ("equally slow disks", run(1, |_| 12_000, |_| 8_000)),
            ("a deep queue", run(64, |_| 30_000, |_| 500)),
            ("stalls", run(1, stalls, |_| 400)),
        ];
        for (case, (local, samples)) in cases {
            assert!(local + samples == READS && samples < READS / 20, "{case}: {local}, {samples}");
        }
    }
}
