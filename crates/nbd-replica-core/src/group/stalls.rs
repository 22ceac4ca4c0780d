//! Lets a node log each stall once, although all its groups notice it.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The end of the last stall that the node has logged.
#[derive(Debug, Clone, Default)]
pub struct Stalls(Arc<Mutex<Option<Instant>>>);

impl Stalls {
    /// Whether the stall from `due` to `now` began after the last logged one. If so, records it.
    pub(crate) fn is_new(&self, due: Instant, now: Instant) -> bool {
        let mut logged = self.0.lock();
        let is_new = logged.is_none_or(|end| end < due);
        if is_new {
            *logged = Some(now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn overlapping_stalls_count_once() {
        let (stalls, start) = (Stalls::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let ticks = [(10, 900), (0, 901), (20, 950), (925, 2000)];
        let logged = ticks.map(|(due, now)| stalls.clone().is_new(at(due), at(now)));
        assert_eq!(logged, [true, false, false, true]);
    }
}
