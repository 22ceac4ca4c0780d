//! Searches all orders, for registers in which several writes can produce zero.
//!
//! The search visits the starts and ends of operations in time order, and tracks all possible
//! states. A state is the register's value and the set of in-flight operations that have taken
//! effect. An operation takes effect as late as possible: only when an ending operation requires
//! it.
//!
//! The search does not try each subset of the in-flight writes. It only notes that these writes may
//! have taken effect just before another write, where no read saw them.

use std::collections::BTreeSet;

use super::{Read, Reason, Register, Write};
use crate::history::{Moment, OperationId, Value};

/// The search gives up if it must track more states than this.
const STATES_MAX: usize = 200_000;

/// Maximum number of concurrent operations, including unanswered ones that never end.
const SLOTS: usize = 128;

/// The register's value and its in-flight operations. Each mask has one bit for each slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    value: Value,
    /// Operations that have taken effect.
    done: u128,
    /// Writes that were in flight during the last change of the value, and so may be overwritten.
    overwritable: u128,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Write,
    Read,
}

#[derive(Debug, Clone, Copy)]
struct Operation {
    id: OperationId,
    kind: Kind,
    value: Value,
    start: Moment,
    end: Moment,
    certain: bool,
}

/// The in-flight operations. Each occupies one slot.
struct InFlight([Option<Operation>; SLOTS]);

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
    let mut in_flight = InFlight([None; SLOTS]);
    let mut slot_of = vec![0; operations.len()];
    let mut states = BTreeSet::from([State { value: Value::ZERO, done: 0, overwritable: 0 }]);
    for step in steps {
        let operation = operations[step.operation];
        if !step.is_end {
            let Some(slot) = in_flight.0.iter().position(Option::is_none) else { return Ok(false) };
            in_flight.0[slot] = Some(operation);
            slot_of[step.operation] = slot;
            states = states.into_iter().map(|state| in_flight.linearize_reads(state)).collect();
            continue;
        }
        let slot = slot_of[step.operation];
        let bit = 1 << slot;
        let Some(mut next) = in_flight.with_effect(&states, slot) else { return Ok(false) };
        // An unanswered write may never take effect, and an overwritten write leaves no trace.
        next.extend(states.iter().filter(|s| !operation.certain || s.overwritable & bit != 0));
        in_flight.0[slot] = None;
        let free =
            |s: State| State { done: s.done & !bit, overwritable: s.overwritable & !bit, ..s };
        states = next.into_iter().map(free).collect();
        if states.is_empty() {
            return Err(Reason::NoOrder(operation.id));
        }
    }
    Ok(true)
}

fn operations(register: &Register) -> Vec<Operation> {
    let mut operations = Vec::with_capacity(register.writes.len() + register.reads.len());
    for &Write { id, value, start, end, certain } in &register.writes {
        // The register begins with zeroes.
        let Some(id) = id else { continue };
        operations.push(Operation { id, kind: Kind::Write, value, start, end, certain });
    }
    for &Read { id, value, start, end } in &register.reads {
        operations.push(Operation { id, kind: Kind::Read, value, start, end, certain: true });
    }
    operations
}

impl InFlight {
    /// The operations of one kind that have not taken effect in `state`, with their slots.
    fn pending(&self, kind: Kind, state: State) -> impl Iterator<Item = (usize, &Operation)> {
        let all = self.0.iter().enumerate().filter_map(|(slot, o)| Some((slot, o.as_ref()?)));
        all.filter(move |(slot, operation)| operation.kind == kind && state.done & (1 << slot) == 0)
    }

    /// Linearizes every in-flight read of the current value. Delaying such a read never helps.
    fn linearize_reads(&self, mut state: State) -> State {
        for (slot, read) in self.pending(Kind::Read, state) {
            if read.value == state.value {
                state.done |= 1 << slot;
            }
        }
        state
    }

    fn linearize_write(&self, state: State, slot: usize, value: Value) -> State {
        let overwritable = self.pending(Kind::Write, state).map(|(other, _)| 1 << other);
        let overwritable = overwritable.sum::<u128>() & !(1 << slot);
        self.linearize_reads(State { value, done: state.done | (1 << slot), overwritable })
    }

    /// The writes that must be tried when the operation in `ending` ends: that operation, and one
    /// write for each pending read. Of writes with one value, the first to end is the best choice,
    /// because the others can still serve later reads.
    fn candidates(&self, state: State, ending: usize) -> impl Iterator<Item = (usize, &Operation)> {
        let for_reads = self.pending(Kind::Read, state).filter_map(move |(_, read)| {
            let writes = self.pending(Kind::Write, state);
            writes.filter(|(_, write)| write.value == read.value).min_by_key(|(_, write)| write.end)
        });
        self.pending(Kind::Write, state).filter(move |&(slot, _)| slot == ending).chain(for_reads)
    }

    /// Returns the reachable states in which the operation in `slot` has taken effect. Other
    /// operations may take effect first. Returns `None` if there are too many states.
    fn with_effect(&self, states: &BTreeSet<State>, slot: usize) -> Option<BTreeSet<State>> {
        let mut reached = BTreeSet::new();
        let mut seen = states.clone();
        let mut open: Vec<State> = states.iter().copied().collect();
        while let Some(state) = open.pop() {
            if state.done & (1 << slot) != 0 {
                reached.insert(state);
                continue;
            }
            for (other, write) in self.candidates(state, slot) {
                let next = self.linearize_write(state, other, write.value);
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
}
