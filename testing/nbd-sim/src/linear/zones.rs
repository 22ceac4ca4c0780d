//! The zone test, for registers in which each value that is read comes from one write.

use super::{Reason, Register};
use crate::history::{Moment, Value};

/// The time span in which the register held a value, derived from its write and its reads.
struct Zone {
    value: Value,
    /// The earliest end of an operation on the value.
    first_end: Moment,
    /// The latest start of an operation on the value.
    last_start: Moment,
}

impl Zone {
    /// Whether the register must hold the value from `first_end` to `last_start`. Otherwise all
    /// operations on the value overlap, and one moment in between suffices.
    fn is_forward(&self) -> bool {
        self.first_end < self.last_start
    }
}

/// Checks for conflicting zones. Reads of zero belong to the initial value. If there are other
/// writes of zero, no read returned zero, and each such write counts as a distinct value.
pub(super) fn check(register: &Register) -> Result<(), Reason> {
    let mut zones: Vec<Zone> = Vec::with_capacity(register.writes.len());
    let one_zero = register.writes.iter().filter(|write| write.value == Value::ZERO).count() == 1;
    for write in &register.writes {
        let mut zone = Zone { value: write.value, first_end: write.end, last_start: write.start };
        if write.value != Value::ZERO || one_zero {
            for read in register.reads.iter().filter(|read| read.value == write.value) {
                zone.first_end = zone.first_end.min(read.end);
                zone.last_start = zone.last_start.max(read.start);
            }
        }
        zones.push(zone);
    }
    let (mut forward, backward): (Vec<_>, Vec<_>) = zones.into_iter().partition(Zone::is_forward);
    forward.sort_by_key(|zone| zone.first_end);
    for pair in forward.windows(2) {
        if pair[1].first_end < pair[0].last_start {
            return Err(Reason::Reappeared(pair[0].value, pair[1].value));
        }
    }
    for inner in &backward {
        // Only the last forward zone that starts before `inner` can contain it.
        let after = forward.partition_point(|zone| zone.first_end < inner.last_start);
        if let Some(outer) = after.checked_sub(1).map(|at| &forward[at])
            && inner.first_end < outer.last_start
        {
            return Err(Reason::Reappeared(outer.value, inner.value));
        }
    }
    Ok(())
}
