//! Finds clocks that differ from the others.
//!
//! A node reads its clock at an unknown moment between request and reply. Its offset is therefore
//! a range, and two clocks differ only by the gap between their ranges. A slow reply can thus hide
//! a small difference, but cannot invent one.

use std::time::Instant;

use nbd_api::{HealthWarning, WarningKind};

use super::{Overview, duration, warning};
use crate::limits::CLOCK_SKEW_MS_MAX;

/// How far a clock is ahead of the control API's clock, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    least: i128,
    most: i128,
}

/// A call whose reply contains the time of a node.
pub(crate) struct RoundTrip {
    sent: Instant,
    sent_ms: i64,
}

impl RoundTrip {
    pub(crate) fn begin() -> Self {
        Self { sent: Instant::now(), sent_ms: jiff::Timestamp::now().as_millisecond() }
    }

    pub(crate) fn end(self, node_ms: u64) -> ClockOffset {
        let most = i128::from(node_ms) - i128::from(self.sent_ms);
        ClockOffset { least: most - self.sent.elapsed().as_millis().cast_signed(), most }
    }
}

impl ClockOffset {
    const fn agrees_with(self, other: Self) -> bool {
        self.least - other.most <= CLOCK_SKEW_MS_MAX && other.least - self.most <= CLOCK_SKEW_MS_MAX
    }

    const fn middle(self) -> i128 {
        self.least.midpoint(self.most)
    }
}

/// Compares each clock with the one that most clocks agree with. The control API's clock takes
/// part, because it stamps the times of volumes.
pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let nodes = overview.nodes.iter();
    let nodes = nodes.filter_map(|(name, node)| Some((Some(name.as_str()), node.clock?)));
    let clocks: Vec<_> = nodes.chain([(None, ClockOffset { least: 0, most: 0 })]).collect();
    // Among equals, the most precise clock wins, and then the last one.
    let rank = |(_, clock): &&(_, ClockOffset)| {
        let agreeing = clocks.iter().filter(|(_, other)| clock.agrees_with(*other)).count();
        (agreeing, clock.least - clock.most)
    };
    let Some(&(reference, usual)) = clocks.iter().max_by_key(rank) else { return Vec::new() };
    let reference = reference.unwrap_or("the control API");
    let describe = |&(node, clock): &(Option<&str>, ClockOffset)| {
        let (name, ahead) = (node.unwrap_or("the control API"), clock.middle() - usual.middle());
        let time = duration(u64::try_from(ahead.unsigned_abs()).unwrap_or(u64::MAX));
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        let message = format!("the clock of {name} is {time} {side} the clock of {reference}");
        let advice = "synchronize the clocks with NTP, so that the times in logs agree".to_owned();
        warning(WarningKind::ClockSkew, node, message, advice)
    };
    clocks.iter().filter(|(_, clock)| !clock.agrees_with(usual)).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};
    use super::*;

    fn judged(ranges: &[(i128, i128)]) -> Vec<String> {
        let mut overview = overview(ranges.iter().map(|_| None));
        for (node, &(least, most)) in overview.nodes.values_mut().zip(ranges) {
            node.clock = Some(ClockOffset { least, most });
        }
        messages(&overview)
    }

    #[test]
    fn the_clock_that_differs_from_most_is_named() {
        let (right, ahead, behind) = ((-1, 1), (1_200_000, 1_200_002), (-5002, -5000));
        let expected = [
            "the clock of n2 is 20 min ahead of the clock of the control API",
            "the clock of n3 is 5 s behind the clock of the control API",
        ];
        assert_eq!(judged(&[right, ahead, behind]), expected);
        let expected = ["the clock of the control API is 20 min behind the clock of n3"];
        assert_eq!(judged(&[ahead, ahead, ahead]), expected);
        assert_eq!(
            judged(&[ahead]),
            ["the clock of n1 is 20 min ahead of the clock of the control API"]
        );
    }

    #[test]
    fn a_slow_reply_is_no_skew() {
        assert_eq!(judged(&[(0, 9000), (-9000, 0), (1900, 1901)]), [""; 0]);
    }

    #[test]
    fn the_range_covers_the_round_trip() {
        let sent = Instant::now().checked_sub(std::time::Duration::from_millis(800)).unwrap();
        let offset = RoundTrip { sent, sent_ms: 10_000 }.end(10_700);
        assert!(offset.most == 700 && offset.least <= -100, "{offset:?}");
    }
}
