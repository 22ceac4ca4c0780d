//! The history of client requests and replies.

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_model::limits::to_usize;

/// Size of a sector. Each sector is checked as one register.
pub const SECTOR_BYTES: u64 = 512;

const BLOCK_SECTORS: u64 = 8;

/// The sectors that a trim of `range` clears: whole blocks only. A volume of `size` sectors can end
/// within a block; a trim up to that end clears this last part too.
#[must_use]
pub const fn trimmed(range: &Range<u64>, size: u64) -> Range<u64> {
    let start = range.start.next_multiple_of(BLOCK_SECTORS);
    let end = if range.end == size { size } else { range.end / BLOCK_SECTORS * BLOCK_SECTORS };
    start..if end > start { end } else { start }
}

/// A logical timestamp. All requests and replies have one total order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub u64);

impl Moment {
    /// Earlier than every operation.
    pub const START: Self = Self(0);
    /// Later than every operation.
    pub const END: Self = Self(u64::MAX);
}

/// The content of a sector: the number of the operation that wrote it, or zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(pub u64);

impl Value {
    /// The value of an unwritten, trimmed or zeroed sector.
    pub const ZERO: Self = Self(0);
}

/// A client's request. Ranges are in sectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Writes this operation's value to each sector.
    Write(Range<u64>),
    /// Trims or writes zeroes.
    Zero(Range<u64>),
    /// A read, and the returned values once it is answered.
    Read(Range<u64>, Vec<Value>),
}

/// How an operation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The reply arrived at this moment.
    Answered(Moment),
    /// No reply arrived. The operation can take effect only before this moment.
    Unknown(Moment),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// Index of the volume.
    pub volume: usize,
    pub client: u32,
    pub action: Action,
    /// When the client sent the request.
    pub asked: Moment,
    pub end: End,
}

/// All client operations, in order of invocation. Operation `n` writes the value `n + 1`.
#[derive(Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    moment: u64,
    /// The last restoration of each volume that is a clone or was rolled back.
    restorations: BTreeMap<usize, Restoration>,
}

/// Content that a volume got from a snapshot. Each value must have one write in the history, so the
/// restored values count as new ones.
#[derive(Debug)]
struct Restoration {
    at: Moment,
    /// For each sector: the value in the snapshot, and the value that stands for it.
    values: Vec<(Value, Value)>,
}

/// The index of an operation in its history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub usize);

impl OperationId {
    /// The value that the operation writes.
    #[must_use]
    pub const fn value(self) -> Value {
        Value(self.0 as u64 + 1)
    }

    /// The operation that writes this value. `None` for zero, which is not unique.
    #[must_use]
    pub fn of(value: Value) -> Option<Self> {
        Some(Self(usize::try_from(value.0.checked_sub(1)?).ok()?))
    }
}

impl History {
    /// Returns a new, unique timestamp.
    pub fn moment(&mut self) -> Moment {
        self.moment += 1;
        Moment(self.moment)
    }

    /// Records the start of an operation.
    pub fn invoke(&mut self, client: u32, volume: usize, action: Action) -> OperationId {
        let asked = self.moment();
        let end = End::Unknown(Moment::END);
        self.operations.push(Operation { volume, client, action, asked, end });
        OperationId(self.operations.len() - 1)
    }

    /// Records the reply to an operation. `found` holds the values that a read returned.
    ///
    /// # Panics
    /// If the operation was already answered.
    pub fn complete(&mut self, id: OperationId, mut found: Vec<Value>) {
        let now = self.moment();
        let operation = &mut self.operations[id.0];
        assert!(matches!(operation.end, End::Unknown(_)), "{id:?} is answered twice");
        if let Action::Read(range, _) = &operation.action
            && let Some(restoration) = self.restorations.get(&operation.volume)
        {
            if operation.asked < restoration.at {
                // The rollback has ended the session of this read, so it promises nothing.
                return;
            }
            let restored = &restoration.values[to_usize(range.start)..];
            for (value, (old, new)) in found.iter_mut().zip(restored) {
                if value == old {
                    *value = *new;
                }
            }
        }
        operation.end = End::Answered(now);
        if let Action::Read(_, values) = &mut operation.action {
            *values = found;
        }
    }

    /// Lets a read return older data, back to the last write that its client had completed.
    pub fn allow_stale(&mut self, read: OperationId) {
        let Operation { client, asked, .. } = self.operations[read.0];
        let own_writes = self.operations.iter().filter_map(|it| match (&it.action, it.end) {
            (Action::Write(_) | Action::Zero(_), End::Answered(end)) if it.client == client => {
                Some(end).filter(|end| *end < asked)
            }
            _ => None,
        });
        let last = own_writes.max().unwrap_or(Moment::START);
        self.operations[read.0].asked = Moment(last.0 + 1);
    }

    /// Records that a volume shrank. The removed sectors count as zeroes from now on.
    pub fn shrunk(&mut self, volume: usize, sectors: Range<u64>) {
        self.take_effect(volume, Action::Zero(sectors));
    }

    /// Records that a clone or a rollback gave a volume this content, and ended its sessions.
    /// `content` must cover every sector that clients read.
    pub fn restored(&mut self, volume: usize, content: &[Value]) {
        self.deleted(volume);
        let mut values = Vec::new();
        for run in content.chunk_by(|a, b| (*a == Value::ZERO) == (*b == Value::ZERO)) {
            let sectors = values.len() as u64..(values.len() + run.len()) as u64;
            let new = if run[0] == Value::ZERO {
                self.take_effect(volume, Action::Zero(sectors));
                Value::ZERO
            } else {
                self.take_effect(volume, Action::Write(sectors)).value()
            };
            values.extend(run.iter().map(|old| (*old, new)));
        }
        let at = self.moment();
        self.restorations.insert(volume, Restoration { at, values });
    }

    /// Records a change that no client sent, and that takes effect now.
    fn take_effect(&mut self, volume: usize, action: Action) -> OperationId {
        let id = self.invoke(u32::MAX, volume, action);
        self.complete(id, Vec::new());
        id
    }

    /// Corrects the sectors of a trim, once its entry is applied and the volume's size is known.
    pub fn trimmed(&mut self, id: OperationId, sectors: Range<u64>) {
        self.operations[id.0].action = Action::Zero(sectors);
    }

    /// Records that the log rejected a mutation, so that it can never take effect.
    pub fn refused(&mut self, id: OperationId) {
        if let Action::Write(range) | Action::Zero(range) = &mut self.operations[id.0].action {
            *range = 0..0;
        }
    }

    /// Records that a volume was deleted, which fences all its unanswered operations.
    pub fn deleted(&mut self, volume: usize) {
        let of = |(at, operation): (usize, &Operation)| {
            (operation.volume == volume).then_some(OperationId(at))
        };
        let all: Vec<_> = self.operations.iter().enumerate().filter_map(of).collect();
        all.into_iter().for_each(|id| self.fence(id));
    }

    /// Records that an unanswered operation can no longer take effect.
    pub fn fence(&mut self, id: OperationId) {
        let now = self.moment();
        if let End::Unknown(end) = &mut self.operations[id.0].end {
            *end = now.min(*end);
        }
    }

    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}
