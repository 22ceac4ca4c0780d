//! Converts between the stored Raft state and the types of `nbd_consensus`.

use nbd_consensus::{Entry, EntryKind as RaftKind, HardState, RecoveredGroup};
use nbd_log::log::EntryKind;
use nbd_model::ReplicaId;
use nbd_store::{BacklogEntry, RaftRecovered, TailEntry};

/// Converts a stored entry kind to its consensus equivalent.
#[must_use]
pub const fn raft_kind(kind: EntryKind) -> RaftKind {
    match kind {
        EntryKind::Command => RaftKind::Command,
        EntryKind::ConfChange => RaftKind::ConfChange,
        EntryKind::ConfChangeV2 => RaftKind::ConfChangeV2,
    }
}

/// Converts the entries of a backlog to their consensus equivalents.
#[must_use]
pub fn from_backlog(entries: Vec<BacklogEntry>) -> Vec<Entry> {
    let convert = |BacklogEntry { index, term, kind, data }| Entry {
        index,
        term,
        kind: raft_kind(kind),
        data,
    };
    entries.into_iter().map(convert).collect()
}

/// Converts a consensus entry kind to its stored equivalent.
#[must_use]
pub const fn log_kind(kind: RaftKind) -> EntryKind {
    match kind {
        RaftKind::Command => EntryKind::Command,
        RaftKind::ConfChange => EntryKind::ConfChange,
        RaftKind::ConfChangeV2 => EntryKind::ConfChangeV2,
    }
}

/// Converts a consensus hard state to its stored equivalent.
pub(crate) fn log_hard_state(state: HardState) -> nbd_log::log::HardState {
    let HardState { term, vote, commit } = state;
    nbd_log::log::HardState { term, vote: vote.map_or(0, ReplicaId::get), commit }
}

/// Moves the recovered Raft state out of `raft`, except for the entry locations.
pub(crate) fn recovered(raft: &mut RaftRecovered) -> RecoveredGroup {
    let entry = |entry: TailEntry| Entry {
        index: entry.index,
        term: entry.term,
        kind: raft_kind(entry.kind),
        data: entry.data,
    };
    RecoveredGroup {
        hard_state: HardState {
            term: raft.hard_state.term,
            vote: ReplicaId::new(raft.hard_state.vote),
            commit: raft.hard_state.commit,
        },
        membership: raft.membership.clone(),
        applied: raft.applied,
        compacted: raft.compacted,
        terms: std::mem::take(&mut raft.terms),
        tail: std::mem::take(&mut raft.tail).into_iter().map(entry).collect(),
    }
}
