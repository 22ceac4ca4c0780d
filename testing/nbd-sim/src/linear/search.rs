//! Searches all orders, for registers in which several writes can produce zero.
//!
//! The search visits the starts and ends of operations in time order, and tracks all possible
//! states. A state is the register's value and the set of in-flight operations that have taken
//! effect. An operation takes effect as late as possible: only when an ending operation requires
//! it.

use std::collections::BTreeSet;

use super::{Reason, Register};
use crate::history::{Moment, OperationId, Value};

/// The search gives up if it must track more states than this.
const STATES_MAX: usize = 200_000;

/// Maximum number of concurrent operations, including unanswered ones that never end.
const SLOTS: usize = 128;

/// The register's value, and one bit for each in-flight operation that has taken effect.
type State = (Value, u128);

#[derive(Debug, Clone, Copy)]
enum Kind {
    Write,
    Read,
}

/// An in-flight operation, which occupies one slot.
#[derive(Debug, Clone, Copy)]
struct InFlight {
    kind: Kind,
    value: Value,
}

#[derive(Debug, Clone, Copy)]
struct Operation {
    id: OperationId,
    open: InFlight,
    start: Moment,
    end: Moment,
    certain: bool,
}

/// The start or the end of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    at: Moment,
    is_end: bool,
    operation: usize,
}

/// Returns `Ok(false)` if there are too many states or operations to decide.
pub(super) fn check(register: &Register) -> Result<bool, Reason> {
    let operations = operations(register);
    let mut steps = Vec::with_capacity(operations.len() * 2);
    for (n, operation) in operations.iter().enumerate() {
        steps.push(Step { at: operation.start, is_end: false, operation: n });
        if operation.end != Moment::END {
            steps.push(Step { at: operation.end, is_end: true, operation: n });
        }
    }
    steps.sort_unstable();
    let mut slots: [Option<InFlight>; SLOTS] = [None; SLOTS];
    let mut slot_of = vec![0; operations.len()];
    let mut states: BTreeSet<State> = BTreeSet::from([(Value::ZERO, 0)]);
    for step in steps {
        let operation = &operations[step.operation];
        if !step.is_end {
            let Some(slot) = slots.iter().position(Option::is_none) else { return Ok(false) };
            slots[slot] = Some(operation.open);
            slot_of[step.operation] = slot;
            states = states.into_iter().map(|state| linearize_reads(state, &slots)).collect();
            continue;
        }
        let slot = slot_of[step.operation];
        let Some(with) = with_effect(&states, slot, &slots) else { return Ok(false) };
        if operation.certain {
            states = with;
        } else {
            // An unanswered write may never take effect, so keep the states without it too.
            states.extend(with);
        }
        slots[slot] = None;
        states = states.into_iter().map(|(value, done)| (value, done & !(1 << slot))).collect();
        if states.is_empty() {
            return Err(Reason::NoOrder(operation.id));
        }
    }
    Ok(true)
}

fn operations(register: &Register) -> Vec<Operation> {
    let mut operations = Vec::with_capacity(register.writes.len() + register.reads.len());
    for write in &register.writes {
        // The register begins with zeroes.
        let Some(id) = write.id else { continue };
        let open = InFlight { kind: Kind::Write, value: write.value };
        let (start, end, certain) = (write.start, write.end, write.certain);
        operations.push(Operation { id, open, start, end, certain });
    }
    for read in &register.reads {
        let open = InFlight { kind: Kind::Read, value: read.value };
        let (id, start, end) = (read.id, read.start, read.end);
        operations.push(Operation { id, open, start, end, certain: true });
    }
    operations
}

/// Linearizes every in-flight read of the current value. Delaying such a read never helps.
fn linearize_reads((value, mut done): State, slots: &[Option<InFlight>; SLOTS]) -> State {
    for (slot, open) in slots.iter().enumerate() {
        if let Some(InFlight { kind: Kind::Read, value: wanted }) = open
            && *wanted == value
        {
            done |= 1 << slot;
        }
    }
    (value, done)
}

/// Returns all reachable states in which the operation in `slot` has taken effect. Other operations
/// may take effect first. Returns `None` if there are too many states.
fn with_effect(
    states: &BTreeSet<State>,
    slot: usize,
    slots: &[Option<InFlight>; SLOTS],
) -> Option<BTreeSet<State>> {
    let mut reached = BTreeSet::new();
    let mut seen = states.clone();
    let mut open: Vec<State> = states.iter().copied().collect();
    while let Some(state) = open.pop() {
        if state.1 & (1 << slot) != 0 {
            reached.insert(state);
            continue;
        }
        for (other, operation) in slots.iter().enumerate() {
            let Some(InFlight { kind: Kind::Write, value }) = operation else { continue };
            if state.1 & (1 << other) != 0 {
                continue;
            }
            let next = linearize_reads((*value, state.1 | (1 << other)), slots);
            if seen.insert(next) {
                open.push(next);
            }
        }
        if seen.len() > STATES_MAX {
            return None;
        }
    }
    Some(reached)
}
