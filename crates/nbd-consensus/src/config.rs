//! The settings and the recovered state from which a [`Group`](crate::Group) starts.

use std::time::Duration;

use nbd_model::{EntryDefect, LogIndex, Membership, ReplicaId, ShardId, Term};

use crate::effect::HardState;
use crate::error::GroupError;
use crate::input::Entry;
use crate::limits::{
    APPLY_BYTES_MAX, CACHE_BYTES_MAX, ENTRY_BYTES_MAX, INFLIGHT_MESSAGES_MAX, LEARNERS_MAX,
    MESSAGE_BYTES_MAX, TICK, TICK_MAX, UNCOMMITTED_BYTES_MAX, VOTERS_MAX,
};

/// How a leader knows that it still leads when it answers a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadMode {
    /// The leader holds a lease, during which no other leader can be elected. Followers grant no
    /// vote for an election timeout after a message from the leader. During a lease, the clock
    /// rates of the replicas must differ by at most 10 %.
    #[default]
    Lease,
    /// The leader asks a majority for each read, and relies on no clock. Followers may vote as soon
    /// as their connection to the leader breaks.
    Quorum,
}

/// Settings of a group. Validated by [`Group::new`](crate::Group::new).
#[derive(Debug, Clone)]
pub struct GroupConfig {
    /// The shard the group serves. For log lines only: messages do not carry it.
    pub shard: ShardId,
    /// This replica's id. A replica outside the membership accepts entries but never campaigns.
    pub replica: ReplicaId,
    /// The interval of [`Input::Tick`](crate::Input::Tick), above 0 and at most a minute. Must be
    /// equal on all replicas. Default: 25 ms.
    pub tick: Duration,
    /// The election timeout: ticks without a leader until a follower campaigns. Default: 12 (300 ms
    /// at 25 ms per tick).
    ///
    /// Must be equal on all replicas, because leases depend on it. A flush may take longer.
    ///
    /// After [`STEP_DOWN_ELECTIONS`](crate::limits::STEP_DOWN_ELECTIONS) timeouts without a
    /// majority, a leader steps down within one further timeout.
    pub election_ticks: u32,
    /// Ticks from one heartbeat to the next. Default: 2.
    pub heartbeat_ticks: u32,
    /// How this replica answers reads as the leader. Replicas may differ, for example during a
    /// rolling change of the setting. Default: [`ReadMode::Lease`].
    pub read_mode: ReadMode,
    /// Whether this replica may have voted or acknowledged anything before this start. If so, it
    /// neither votes nor campaigns for an election timeout, because a leader's lease may still
    /// depend on it. Default: true.
    pub restarted: bool,
    /// Whether the log may be an old copy. If so, the replica votes only once it has heard from all
    /// other voters, or a leader has confirmed the log. Default: false.
    pub is_copy: bool,
    /// An empty log must not take the first entries of the group, and waits for a snapshot.
    pub needs_first_resync: bool,
    /// Whether raft-rs draws each election timeout from `election_ticks..2 * election_ticks`, to
    /// avoid split votes. The generator is thread-local, so simulations disable jitter and give
    /// each replica a different `election_ticks_extra`. Default: true.
    pub election_ticks_jitter: bool,
    /// Ticks added to this replica's election timeout if jitter is off; at most 2^30. Default: 0.
    pub election_ticks_extra: u32,
    /// Maximum data size of an entry, whether proposed here or sent by a peer. Default: 2 MiB.
    pub entry_bytes_max: usize,
    /// Verifies the commands of an entry. A message with a damaged or unknown command is rejected
    /// before any part of it takes effect. Default: accepts everything.
    pub verify_payload: fn(&[u8]) -> Result<(), EntryDefect>,
    /// Maximum uncommitted bytes in a leader's log. Further proposals are rejected as
    /// [`Full`](crate::RejectReason::Full), but one proposal is always allowed. Default: 64 MiB. A
    /// higher limit uses more memory while the majority stalls; a lower one slows large sequential
    /// writes.
    pub uncommitted_bytes_max: usize,
    /// Bytes of applied entries cached for lagging followers. Unapplied entries always stay in
    /// memory. A group with a single member caches no applied entries. Default: 16 MiB.
    pub cache_bytes_max: usize,
}

impl GroupConfig {
    /// Default settings.
    #[must_use]
    pub const fn new(shard: ShardId, replica: ReplicaId) -> Self {
        Self {
            shard,
            replica,
            tick: TICK,
            election_ticks: 12,
            heartbeat_ticks: 2,
            read_mode: ReadMode::Lease,
            restarted: true,
            is_copy: false,
            needs_first_resync: false,
            election_ticks_jitter: true,
            election_ticks_extra: 0,
            entry_bytes_max: ENTRY_BYTES_MAX,
            verify_payload: |_| Ok(()),
            uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
            cache_bytes_max: CACHE_BYTES_MAX,
        }
    }

    /// Bytes of applied entries to keep in memory in a group with these members.
    pub(crate) fn cache_bytes(&self, members: &Membership) -> usize {
        if members.is_alone() { 0 } else { self.cache_bytes_max }
    }

    /// Checks every rule stated on the fields.
    pub(crate) fn validate(&self) -> Result<(), GroupError> {
        if self.tick.is_zero() || self.tick > TICK_MAX {
            return Err(GroupError::Tick { tick: self.tick });
        }
        let (heartbeat, election) = (self.heartbeat_ticks, self.election_ticks);
        let long = election.max(self.election_ticks_extra) > 1 << 30;
        if heartbeat == 0 || heartbeat >= election || long {
            return Err(GroupError::Ticks { heartbeat, election });
        }
        let (entry, uncommitted) = (self.entry_bytes_max, self.uncommitted_bytes_max);
        if entry == 0 || entry > uncommitted || (uncommitted as u64) < MESSAGE_BYTES_MAX {
            return Err(GroupError::Sizes { entry, uncommitted });
        }
        Ok(())
    }

    /// Builds the raft-rs configuration, overriding defaults that are off or unlimited. A leader
    /// without a majority must step down (`check_quorum`). A returning replica must not depose a
    /// working leader (`pre_vote`). All memory use must be bounded.
    pub(crate) fn to_raft(&self, applied: LogIndex) -> raft::Config {
        let election = self.election_ticks as usize;
        let (shortest, longest) = if self.election_ticks_jitter {
            (election, 2 * election)
        } else {
            let fixed = election + self.election_ticks_extra as usize;
            (fixed, fixed + 1)
        };
        raft::Config {
            id: self.replica.get(),
            election_tick: election,
            heartbeat_tick: self.heartbeat_ticks as usize,
            min_election_tick: shortest,
            max_election_tick: longest,
            applied: applied.0,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: raft::ReadOnlyOption::Safe,
            skip_bcast_commit: true,
            batch_append: true,
            priority: 0,
            max_uncommitted_size: self.uncommitted_bytes_max as u64,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
        }
    }
}

/// A group's state from the log and the last checkpoint. The default describes a new group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredGroup {
    /// The last hard state on stable storage.
    pub hard_state: HardState,
    /// The members as of `applied`: 1 to [`VOTERS_MAX`] voters, at most [`LEARNERS_MAX`] learners.
    /// This replica is missing if it was removed or not yet added. The empty default is invalid, so
    /// callers must always set this field.
    pub membership: Membership,
    /// Highest index in the state machine, as of a durable checkpoint.
    /// `compacted <= applied <= hard_state.commit <= last`.
    pub applied: LogIndex,
    /// Index and term of the entry before the start of the log. Log matching needs the term.
    pub compacted: (LogIndex, Term),
    /// The term of each entry after `compacted`.
    pub terms: Vec<Term>,
    /// All entries above `applied`, in index order. Entries up to `hard_state.commit` will be
    /// applied. Later entries may still be committed or replaced.
    pub tail: Vec<Entry>,
}

impl RecoveredGroup {
    /// The last entry's index, or the compacted one.
    pub(crate) fn last(&self) -> LogIndex {
        LogIndex(self.compacted.0.0 + self.terms.len() as u64)
    }

    /// Checks every rule stated on the fields.
    pub(crate) fn validate(&self) -> Result<(), GroupError> {
        let (voters, learners) = (self.membership.voters(), self.membership.learners());
        if voters.is_empty() || voters.len() > VOTERS_MAX || learners.len() > LEARNERS_MAX {
            let (voters, learners) = (voters.len(), learners.len());
            return Err(GroupError::Members { voters, learners });
        }
        let (compacted, applied, commit) = (self.compacted.0, self.applied, self.hard_state.commit);
        let last = self.last();
        if compacted > applied || applied > commit || commit > last {
            return Err(GroupError::Indexes { compacted, applied, commit, last });
        }
        let current = self.hard_state.term;
        let mut before = self.compacted.1;
        let mut index = compacted;
        for term in std::iter::once(before).chain(self.terms.iter().copied()) {
            if term < before || term > current {
                return Err(GroupError::Terms { index, term, current });
            }
            before = term;
            index = index.next();
        }
        let mut index = applied;
        for entry in &self.tail {
            index = index.next();
            let position = usize::try_from(index.0 - compacted.0 - 1).ok();
            let term = position.and_then(|position| self.terms.get(position));
            if entry.index != index || term != Some(&entry.term) {
                return Err(GroupError::Tail { applied, index });
            }
        }
        if index != last {
            return Err(GroupError::Tail { applied, index: index.next() });
        }
        Ok(())
    }
}
