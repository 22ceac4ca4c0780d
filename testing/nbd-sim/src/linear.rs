//! Checks that each sector behaves as a linearizable register.
//!
//! Every write has a unique value, so the zone test of Gibbons and Korach decides most sectors. If
//! a register held a value at two moments, it cannot have held another value in between. Zero is
//! not unique. If a read of zero can come from several writes, the checker searches all orders.

mod search;
mod zones;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{Action, End, Moment, Operation, OperationId, Value};

/// A write of one register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Write {
    /// `None` for the initial value.
    id: Option<OperationId>,
    value: Value,
    start: Moment,
    /// The write takes effect before this moment.
    end: Moment,
    /// Whether the write was answered, and so must have taken effect.
    certain: bool,
}

/// A read of one register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Read {
    id: OperationId,
    value: Value,
    start: Moment,
    end: Moment,
}

/// All operations on one sector.
#[derive(Debug, Clone, Default)]
struct Register {
    writes: Vec<Write>,
    reads: Vec<Read>,
}

/// The result of the linearizability check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Linearizability {
    Linearizable,
    Violation(Violation),
    /// The search exceeded its limits, so the result for this sector is unknown.
    Undecided {
        /// Index of the volume.
        volume: usize,
        sector: u64,
    },
}

/// A sector whose history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Index of the volume.
    pub volume: usize,
    pub sector: u64,
    pub reason: Reason,
    /// All operations on the sector, in order of invocation.
    pub operations: Vec<(OperationId, Operation)>,
}

/// Why a sector's history is not linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("read {0:?} found value {1:?}, which was never written there")]
    NeverWritten(OperationId, Value),
    #[error("read {0:?} found value {1:?} before it was written")]
    ReadBeforeWrite(OperationId, Value),
    /// The sector held the first value both before and after the second.
    #[error("value {0:?} reappeared after value {1:?}")]
    Reappeared(Value, Value),
    /// The search ran out of valid orders at this operation.
    #[error("no order explains operation {0:?}")]
    NoOrder(OperationId),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { volume, sector, reason, operations } = self;
        write!(f, "sector {sector} of volume {volume}: {reason}")?;
        for (id, operation) in operations {
            let (what, value) = match &operation.action {
                Action::Write(_) => ("write", id.value()),
                Action::Zero(_) => ("zero ", Value::ZERO),
                Action::Read(range, found) => {
                    let at = usize::try_from(sector - range.start).unwrap_or_default();
                    ("read ", found.get(at).copied().unwrap_or(Value::ZERO))
                }
            };
            let (client, from) = (operation.client, operation.asked.0);
            write!(f, "\n  {what} #{} = {} by client {client}: {from} to ", id.0, value.0)?;
            match operation.end {
                End::Answered(end) => write!(f, "{}", end.0)?,
                End::Unknown(Moment::END) => write!(f, "never")?,
                End::Unknown(end) => write!(f, "never, without effect from {}", end.0)?,
            }
        }
        Ok(())
    }
}

/// Checks every sector of every volume.
#[must_use]
pub fn check(operations: &[Operation]) -> Linearizability {
    let mut undecided = None;
    for ((volume, sector), register) in registers(operations) {
        match register.check() {
            Ok(true) => {}
            Ok(false) => {
                undecided.get_or_insert(Linearizability::Undecided { volume, sector });
            }
            Err(reason) => {
                let operations = of_sector(operations, volume, sector);
                return Linearizability::Violation(Violation {
                    volume,
                    sector,
                    reason,
                    operations,
                });
            }
        }
    }
    undecided.unwrap_or(Linearizability::Linearizable)
}

fn registers(operations: &[Operation]) -> BTreeMap<(usize, u64), Register> {
    let mut registers: BTreeMap<(usize, u64), Register> = BTreeMap::new();
    for (n, operation) in operations.iter().enumerate() {
        let (id, start) = (OperationId(n), operation.asked);
        let (end, certain) = match operation.end {
            End::Answered(end) => (end, true),
            End::Unknown(end) => (end, false),
        };
        let (range, value) = match &operation.action {
            Action::Write(range) => (range, id.value()),
            Action::Zero(range) => (range, Value::ZERO),
            Action::Read(range, found) => {
                for (sector, &value) in range.clone().zip(found) {
                    let register = registers.entry((operation.volume, sector)).or_default();
                    register.reads.push(Read { id, value, start, end });
                }
                continue;
            }
        };
        for sector in range.clone() {
            let register = registers.entry((operation.volume, sector)).or_default();
            register.writes.push(Write { id: Some(id), value, start, end, certain });
        }
    }
    registers
}

fn of_sector(
    operations: &[Operation],
    volume: usize,
    sector: u64,
) -> Vec<(OperationId, Operation)> {
    let touches = |operation: &Operation| match &operation.action {
        Action::Write(range) | Action::Zero(range) | Action::Read(range, _) => {
            operation.volume == volume && range.contains(&sector)
        }
    };
    let all = operations.iter().enumerate().filter(|(_, operation)| touches(operation));
    all.map(|(n, operation)| (OperationId(n), operation.clone())).collect()
}

impl Register {
    /// Returns `Ok(true)` if the register is linearizable, and `Ok(false)` if that is undecided.
    fn check(mut self) -> Result<bool, Reason> {
        let start = Moment::START;
        let id = None;
        let value = Value::ZERO;
        self.writes.insert(0, Write { id, value, start, end: start, certain: true });
        for read in &self.reads {
            let mut origins = self.writes.iter().filter(|write| write.value == read.value);
            let Some(first) = origins.clone().map(|write| write.start).min() else {
                return Err(Reason::NeverWritten(read.id, read.value));
            };
            if read.end < first {
                return Err(Reason::ReadBeforeWrite(read.id, read.value));
            }
            debug_assert!(origins.next().is_some());
        }
        // An unanswered write whose value was never read may never have taken effect.
        let reads = &self.reads;
        let seen = |value: Value| reads.iter().any(|read| read.value == value);
        self.writes.retain(|write| write.certain || seen(write.value));
        let zeroes = self.writes.iter().filter(|write| write.value == Value::ZERO).count();
        if zeroes > 1 && seen(Value::ZERO) {
            search::check(&self)
        } else {
            zones::check(&self).map(|()| true)
        }
    }
}

#[cfg(test)]
mod tests;
