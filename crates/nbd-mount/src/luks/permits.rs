//! Limits how many key derivations run at a time.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::limits::DERIVATIONS_MAX;

/// A permit expires, because its program may wait for a shard that other volumes do not need.
pub(super) struct Permits {
    lifetime: Duration,
    /// When each permit that still counts expires, the earliest first.
    deadlines: Mutex<Vec<Instant>>,
    released: Condvar,
}

pub(super) struct Permit<'a> {
    permits: &'a Permits,
    deadline: Instant,
}

impl Permits {
    pub(super) const fn new(lifetime: Duration) -> Self {
        Self { lifetime, deadlines: Mutex::new(Vec::new()), released: Condvar::new() }
    }

    pub(super) fn acquire(&self) -> Permit<'_> {
        let mut deadlines = self.deadlines.lock();
        while deadlines.len() >= DERIVATIONS_MAX {
            let earliest = deadlines[0];
            self.released.wait_until(&mut deadlines, earliest);
            deadlines.retain(|deadline| *deadline > Instant::now());
        }
        let deadline = Instant::now() + self.lifetime;
        deadlines.push(deadline);
        Permit { permits: self, deadline }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut deadlines = self.permits.deadlines.lock();
        if let Some(own) = deadlines.iter().position(|deadline| *deadline == self.deadline) {
            deadlines.remove(own);
        }
        self.permits.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_derivation_waits_but_not_for_ever() {
        let (permits, started_at) = (Permits::new(Duration::from_millis(50)), Instant::now());
        let held = [(); 3].map(|()| permits.acquire());
        assert!(started_at.elapsed() >= permits.lifetime);
        drop(held);
        assert!(permits.deadlines.lock().is_empty());
    }
}
