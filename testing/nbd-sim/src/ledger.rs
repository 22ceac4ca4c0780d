//! The global record of committed entries, and the state that they must produce.
//!
//! The ledger observes each replica's log writes and commit index, and checks that replicas agree.
//! It also applies each committed entry to a simple reference model.

mod cuts;
mod naming;
mod snapshots;
mod timeline;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use nbd_consensus::{EntryKind, HardState, Role};
use nbd_model::command::CreateVolumeBody;
use nbd_model::limits::to_usize;
use nbd_model::{
    Access, Command, CommandHeader, CommandKind, Epoch, LogIndex, Owner, ReplicaId, SessionId,
    ShardId, Term, VolumeId,
};
use nbd_shard::{LogWrite, ShardReplica};
use nbd_store::RaftRecovered;

use self::cuts::Member;
use self::naming::Kept;
pub use self::naming::SPARE_PREFIX;
use self::snapshots::Snapshot;
use self::timeline::{Change, Timeline};
use self::writers::Writers;
use crate::content;
use crate::failure::FailureKind;
use crate::history::{self, SECTOR_BYTES, Value};

/// A committed entry.
#[derive(Debug, Clone)]
struct Entry {
    term: Term,
    kind: EntryKind,
    data: Bytes,
}

/// A copy of one replica's log, built from its log writes.
#[derive(Debug, Default)]
pub struct LogMirror {
    /// Entries by index. Recovered entries have data only if they were not known to be committed.
    entries: BTreeMap<u64, (Term, EntryKind, Option<Bytes>)>,
    /// The last index that was compared with the ledger.
    compared: u64,
    /// The newest hard state that is on stable storage.
    durable_state: HardState,
    /// Entries on stable storage: index and term.
    durable: BTreeMap<u64, Term>,
    /// Appends not yet on stable storage, oldest first.
    in_flight: Vec<InFlightAppend>,
}

/// An append: its ready number, its hard state, and the index and term of each entry.
type InFlightAppend = (u64, Option<HardState>, Vec<(u64, Term)>);

impl LogMirror {
    /// Builds the mirror from the state that a replica recovered at start-up.
    #[must_use]
    pub fn of(raft: &RaftRecovered) -> Self {
        let mut mirror = Self { compared: raft.compacted.0.0, ..Self::default() };
        for location in &raft.kept {
            let kind = nbd_shard::raft_kind(location.kind);
            mirror.entries.insert(location.index.0, (location.term, kind, None));
            mirror.durable.insert(location.index.0, location.term);
        }
        for entry in &raft.tail {
            let kind = nbd_shard::raft_kind(entry.kind);
            mirror.entries.insert(entry.index.0, (entry.term, kind, Some(entry.data.clone())));
        }
        mirror.durable_state = HardState {
            term: raft.hard_state.term,
            vote: ReplicaId::new(raft.hard_state.vote),
            commit: raft.hard_state.commit,
        };
        mirror
    }

    /// Records a log write that the replica has issued.
    pub fn write(&mut self, write: &LogWrite) {
        // Relocated copies of entries do not change the log's content.
        let Some(ready) = write.ready else { return };
        if let Some(first) = write.entries.first() {
            self.entries.split_off(&first.index.0);
        }
        let mut entry_ids = Vec::new();
        for entry in &write.entries {
            let known = (entry.term, entry.kind, Some(entry.data.clone()));
            self.entries.insert(entry.index.0, known);
            entry_ids.push((entry.index.0, entry.term));
        }
        self.in_flight.push((ready.0, write.hard_state, entry_ids));
    }

    /// Records that all log writes up to the number `ready` are durable.
    pub fn persisted(&mut self, ready: u64) {
        while self.in_flight.first().is_some_and(|(number, ..)| *number <= ready) {
            let (_, hard_state, entry_ids) = self.in_flight.remove(0);
            self.durable_state = hard_state.unwrap_or(self.durable_state);
            if let Some((first, _)) = entry_ids.first() {
                self.durable.split_off(first);
            }
            self.durable.extend(entry_ids);
        }
    }

    /// Records that a snapshot replaced the replica's log.
    pub fn installed(&mut self, index: LogIndex) {
        *self = Self { compared: index.0, durable_state: self.durable_state, ..Self::default() };
    }

    /// Compares the recovered state with the state that was durable before the replica stopped.
    ///
    /// # Errors
    /// If a durable vote or entry is missing.
    pub fn check_kept(&self, found: &RaftRecovered) -> Result<(), FailureKind> {
        let state = found.hard_state;
        let before = self.durable_state;
        if state.term < before.term
            || (state.term == before.term
                && before.vote.is_some()
                && ReplicaId::new(state.vote) != before.vote)
        {
            return Err(FailureKind::VoteLost { before, found: state.term });
        }
        let (compacted, _) = found.compacted;
        let last = compacted.0 + found.terms.len() as u64;
        for (&index, &term) in self.durable.range(compacted.0 + 1..) {
            let at = usize::try_from(index - compacted.0 - 1).unwrap_or(usize::MAX);
            // An in-flight append may have replaced the entry.
            let replaced = self.in_flight.iter().any(|(_, _, entry_ids)| {
                entry_ids.first().is_some_and(|(first, _)| *first <= index)
            });
            if !replaced && (index > last || found.terms.get(at) != Some(&term)) {
                return Err(FailureKind::EntryLost { index: LogIndex(index), term });
            }
        }
        Ok(())
    }
}

/// A session in the reference model.
#[derive(Debug, Clone)]
struct Session {
    epoch: Epoch,
    volume: VolumeId,
    owner: Owner,
    access: Access,
    /// Sequence numbers of the session's mutations, and whether each was accepted.
    applied: BTreeMap<u64, bool>,
}

/// A change to a volume that the client history must reflect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChange {
    /// The volume shrank.
    Shrunk {
        volume: VolumeId,
        /// The removed sectors.
        sectors: Range<u64>,
    },
    Deleted(VolumeId),
    /// A clone was created, or a volume was rolled back.
    Restored {
        volume: VolumeId,
        /// The new value of each sector.
        content: Vec<Value>,
    },
    /// A trim cleared these sectors. They depend on the volume's size when the entry is applied.
    Trimmed {
        /// The session that sent the trim.
        session: SessionId,
        /// The trim's sequence number.
        seq: u64,
        /// The cleared sectors.
        sectors: Range<u64>,
    },
}

/// The reference model: the result of applying every committed entry once.
#[derive(Debug, Default)]
struct Model {
    sessions: BTreeMap<SessionId, Session>,
    /// The single writers of each volume.
    writers: BTreeMap<VolumeId, Writers>,
    /// The mutations that were rejected because their session waited.
    early: BTreeSet<(SessionId, u64)>,
    /// The sessions that another writer, a fence, a rollback or a deletion has ended.
    replaced: BTreeSet<SessionId>,
    /// Every mutation that took effect, including those of closed sessions.
    effects: BTreeSet<(SessionId, u64)>,
    /// The content of each volume and snapshot, including deleted ones.
    timelines: BTreeMap<VolumeId, Timeline>,
    /// Name and size in sectors of each existing volume.
    volumes: BTreeMap<VolumeId, (String, u64)>,
    /// The deleted volumes that can still return.
    kept: BTreeMap<VolumeId, Kept>,
    /// The id of the name of each volume that was renamed or undeleted.
    name_ids: BTreeMap<VolumeId, VolumeId>,
    /// The existing snapshots.
    snapshots: BTreeMap<VolumeId, Snapshot>,
    /// Each snapshot that a cut has ever taken.
    members: BTreeMap<VolumeId, Member>,
    /// See [`Ledger::generation`].
    generations: BTreeMap<VolumeId, usize>,
    /// Number of ids that volumes, snapshots and branches have taken.
    created: u64,
    /// Changes that `take_changes` has not returned yet, each with the index of its entry.
    changes: Vec<(LogIndex, VolumeChange)>,
    /// Every accepted mutation, with the epoch in which it was sent.
    done: BTreeSet<(SessionId, Epoch, u64)>,
}

#[derive(Debug, Default)]
struct Shard {
    /// Highest index that a serving leader has applied. Clients see an entry's effect from then on,
    /// not from its commit.
    served: LogIndex,
    committed: Vec<Entry>,
    /// For each committed entry, [`Ledger::observations`] at its commit.
    moments: Vec<u64>,
    leaders: BTreeMap<Term, ReplicaId>,
    model: Model,
}

/// The committed entries and the reference model of each shard.
#[derive(Debug, Default)]
pub struct Ledger {
    shards: BTreeMap<ShardId, Shard>,
    /// The number of observed steps. It orders the commits of different shards.
    observations: u64,
}

impl Ledger {
    /// Checks a replica after a step, and records its newly committed entries.
    ///
    /// # Errors
    /// If a term has two leaders, or committed entries differ.
    pub fn observe<R>(
        &mut self,
        id: ReplicaId,
        replica: &ShardReplica<R>,
        mirror: &mut LogMirror,
    ) -> Result<(), FailureKind> {
        let brief = replica.summary();
        let number = replica.shard();
        let shard = self.shards.entry(number).or_default();
        if brief.role == Role::Leader {
            let leader = *shard.leaders.entry(brief.term).or_insert(id);
            if leader != id {
                return Err(FailureKind::TwoLeaders { term: brief.term, leaders: [leader, id] });
            }
        }
        while mirror.compared < brief.committed.0 {
            let index = mirror.compared + 1;
            shard.compare(number, id, index, mirror.entries.get(&index))?;
            mirror.compared = index;
        }
        self.observations += 1;
        shard.moments.resize(shard.committed.len(), self.observations);
        if brief.role == Role::Leader && brief.serving {
            shard.served = shard.served.max(brief.applied);
        }
        Ok(())
    }

    /// The term of a committed entry.
    #[must_use]
    pub fn term(&self, shard: ShardId, index: LogIndex) -> Term {
        let at = usize::try_from(index.0).ok().and_then(|index| index.checked_sub(1));
        let entries = self.shards.get(&shard).map(|shard| &shard.committed);
        at.zip(entries).and_then(|(at, entries)| entries.get(at)).map_or(Term::ZERO, |e| e.term)
    }

    /// The highest index that any replica has committed.
    #[must_use]
    pub fn last(&self, shard: ShardId) -> LogIndex {
        LogIndex(self.shards.get(&shard).map_or(0, |shard| shard.committed.len() as u64))
    }

    /// Whether a mutation has taken effect.
    #[must_use]
    pub fn has_effect(&self, shard: ShardId, session: SessionId, seq: u64) -> bool {
        let shard = self.shards.get(&shard);
        shard.is_some_and(|shard| shard.model.effects.contains(&(session, seq)))
    }

    /// Whether the log has ended the session against the will of its client.
    #[must_use]
    pub fn is_replaced(&self, shard: ShardId, session: SessionId) -> bool {
        self.shards.get(&shard).is_some_and(|shard| shard.model.replaced.contains(&session))
    }

    /// Whether the session is open. After a rollback, the delayed copy of an uncounted first claim
    /// opens a replaced session again. Older load balancers and the simulated ones send these.
    #[must_use]
    pub fn is_open(&self, session: SessionId) -> bool {
        self.shards.values().any(|shard| shard.model.sessions.contains_key(&session))
    }

    /// Whether the model accepted this mutation in this epoch.
    #[must_use]
    pub fn is_done(&self, shard: ShardId, session: SessionId, epoch: Epoch, seq: u64) -> bool {
        let shard = self.shards.get(&shard);
        shard.is_some_and(|shard| shard.model.done.contains(&(session, epoch, seq)))
    }

    /// Name and size in sectors of each volume that must exist once all committed entries are
    /// applied.
    #[must_use]
    pub fn volumes(&self, shard: ShardId) -> BTreeMap<VolumeId, (String, u64)> {
        self.shards.get(&shard).map(|shard| shard.model.volumes.clone()).unwrap_or_default()
    }

    /// Changes of volumes that became visible to clients since the last call.
    pub fn take_changes(&mut self) -> Vec<VolumeChange> {
        let seen = |shard: &mut Shard| {
            let served = shard.served;
            let changes = &mut shard.model.changes;
            let end = changes.partition_point(|(index, _)| *index <= served);
            changes.drain(..end).map(|(_, change)| change).collect::<Vec<_>>()
        };
        self.shards.values_mut().flat_map(seen).collect()
    }

    /// The sectors of a volume or snapshot after the entry at `index`, if it exists then.
    #[must_use]
    pub fn content(&self, id: VolumeId, index: LogIndex) -> Option<Vec<Value>> {
        self.timeline(id)?.at(index)
    }

    /// The sectors of each volume and snapshot that exists after the entry at `index`.
    #[must_use]
    pub fn contents(&self, shard: ShardId, index: LogIndex) -> Vec<(VolumeId, Vec<Value>)> {
        let timelines = self.shards.get(&shard).into_iter().flat_map(|of| &of.model.timelines);
        timelines.filter_map(|(id, timeline)| Some((*id, timeline.at(index)?))).collect()
    }

    /// The sectors with which a volume or snapshot was created.
    #[must_use]
    pub fn first_content(&self, id: VolumeId) -> Vec<Value> {
        self.timeline(id).and_then(|of| of.at(of.created())).unwrap_or_default()
    }

    /// The volume whose id is in the sectors of `id`. Snapshots and clones keep that of their
    /// source.
    #[must_use]
    pub fn origin(&self, id: VolumeId) -> VolumeId {
        self.timeline(id).map_or(id, |timeline| timeline.origin)
    }

    fn timeline(&self, id: VolumeId) -> Option<&Timeline> {
        self.shards.get(&id.creator())?.model.timelines.get(&id)
    }
}

impl Shard {
    fn compare(
        &mut self,
        number: ShardId,
        id: ReplicaId,
        index: u64,
        entry: Option<&(Term, EntryKind, Option<Bytes>)>,
    ) -> Result<(), FailureKind> {
        let differ = || FailureKind::CommittedDiffer { replica: id, index: LogIndex(index) };
        let (term, kind, data) = entry.ok_or_else(differ)?;
        let at = usize::try_from(index - 1).expect("the index fits in usize");
        match self.committed.get(at) {
            Some(known) => {
                let same_data = data.as_ref().is_none_or(|data| *data == known.data);
                if known.term != *term || known.kind != *kind || !same_data {
                    return Err(differ());
                }
            }
            None => {
                let data = data.clone().ok_or_else(differ)?;
                if at != self.committed.len() {
                    return Err(differ());
                }
                if *kind == EntryKind::Command {
                    self.model.apply(number, LogIndex(index), &data);
                }
                self.committed.push(Entry { term: *term, kind: *kind, data });
            }
        }
        Ok(())
    }
}

impl Model {
    fn apply(&mut self, shard: ShardId, index: LogIndex, data: &Bytes) {
        for command in nbd_model::decode_all(data) {
            let Ok(command) = command else { return };
            let header = command.header;
            let owner = Owner { node: header.offset, incarnation: header.length };
            match header.kind {
                CommandKind::Write | CommandKind::Trim | CommandKind::WriteZeroes => {
                    self.mutate(index, &header, &data[command.payload.clone()]);
                }
                CommandKind::OpenSession => self.open(&header, owner),
                CommandKind::OpenWriter
                | CommandKind::QueueWriter
                | CommandKind::HoldRight
                | CommandKind::TakeOver
                | CommandKind::DropWriter => {
                    self.apply_to_writers(
                        &command.parse(data).expect("clients send valid commands"),
                    );
                }
                CommandKind::CloseSession => self.close(&header),
                CommandKind::EndSessions => self.sessions.retain(|_, session| {
                    let of = session.owner;
                    of.node != owner.node || of.incarnation >= owner.incarnation
                }),
                CommandKind::CreateVolume | CommandKind::NewVolume => {
                    self.create(shard, index, &header, &data[command.payload.clone()]);
                }
                CommandKind::ResizeVolume => self.resize(index, &header),
                CommandKind::DeleteVolume => {
                    self.delete(index, header.volume, header.with_snapshots)
                }
                CommandKind::GuardedDelete | CommandKind::NameVolume => match command.parse(data) {
                    Some(Command::GuardedDelete(delete)) => self.guarded_delete(index, &delete),
                    Some(Command::NameVolume(naming)) => self.name_volume(shard, &naming),
                    _ => unreachable!("the user sends valid commands"),
                },
                CommandKind::CreateSnapshot
                | CommandKind::DeleteSnapshot
                | CommandKind::CloneVolume
                | CommandKind::RollbackVolume
                | CommandKind::TakeCut
                | CommandKind::CheckCut
                | CommandKind::ConfirmCut
                | CommandKind::DiscardCut
                | CommandKind::OpenReader => {
                    let command = command.parse(data).expect("the user sends valid commands");
                    self.apply_to_snapshots(shard, index, command);
                }
                CommandKind::AddCounter
                | CommandKind::RegisterReplica
                | CommandKind::UpdateVolume
                | CommandKind::CordonNode
                | CommandKind::SetReplacement
                | CommandKind::BeginMove
                | CommandKind::SplitShard
                | CommandKind::FinishSplit
                | CommandKind::SetFormatLevel
                | CommandKind::SetClusterId
                | CommandKind::CopyInherited
                | CommandKind::FlattenVolume
                | CommandKind::UpdateSnapshot
                | CommandKind::ConfigureVolume
                | CommandKind::LimitVolume
                | CommandKind::SetRedirect
                | CommandKind::RemoveRedirect
                | CommandKind::SetMap
                | CommandKind::ConfirmClone
                | CommandKind::DiscardClone
                | CommandKind::BeginFill
                | CommandKind::NewFilledVolume
                | CommandKind::EndFill
                | CommandKind::BarNode => {}
            }
        }
    }

    fn open(&mut self, header: &CommandHeader, owner: Owner) {
        if let Some(session) = self.sessions.get_mut(&header.session) {
            let taken = header.epoch == session.epoch && owner != session.owner;
            if header.epoch >= session.epoch && !taken && header.volume == session.volume {
                (session.epoch, session.owner) = (header.epoch, owner);
            }
        } else if header.epoch == Epoch::FIRST && self.admits_others(header.volume) {
            self.end_writers(header.volume, self.last_holder(header.volume));
            self.admit(header.session, header.volume, owner, Access::Shared);
        }
    }

    fn close(&mut self, header: &CommandHeader) {
        let Some(session) = self.sessions.get(&header.session) else { return };
        let is_fence = header.epoch == Epoch(u32::MAX) && session.access != Access::Shared;
        if is_fence {
            self.end_session(header.session);
        } else if header.epoch >= session.epoch {
            self.sessions.remove(&header.session);
        }
    }

    fn admit(&mut self, id: SessionId, volume: VolumeId, owner: Owner, access: Access) {
        let (epoch, applied) = (Epoch::FIRST, BTreeMap::new());
        self.sessions.insert(id, Session { epoch, volume, owner, access, applied });
    }

    fn end_sessions(&mut self, ends: impl Fn(&Session) -> bool) {
        let ended = self.sessions.extract_if(.., |_, session| ends(session));
        self.replaced.extend(ended.map(|(id, _)| id));
    }

    fn next_id(&mut self, shard: ShardId) -> VolumeId {
        self.created += 1;
        VolumeId(u64::from(shard.0) << 32 | self.created)
    }

    fn change(&mut self, id: VolumeId, index: LogIndex, change: Change) {
        self.timelines.get_mut(&id).expect("each id has a timeline").push(index, change);
    }

    /// Ignores limits and idempotency keys, because no run reaches a limit or reuses a key.
    fn create(&mut self, shard: ShardId, index: LogIndex, header: &CommandHeader, body: &[u8]) {
        let Ok(body) = CreateVolumeBody::decode(body) else { return };
        if self.volumes.values().any(|(name, _)| name == body.name) {
            return;
        }
        let (id, sectors) = (self.next_id(shard), header.length / SECTOR_BYTES);
        self.volumes.insert(id, (body.name.to_owned(), sectors));
        self.timelines.insert(id, Timeline::new(id, index, vec![Value::ZERO; to_usize(sectors)]));
    }

    fn resize(&mut self, index: LogIndex, header: &CommandHeader) {
        let volume = header.volume;
        let Some((_, size)) = self.volumes.get_mut(&volume) else { return };
        let new = header.length / SECTOR_BYTES;
        let old = std::mem::replace(size, new);
        self.change(volume, index, Change::Resize(new));
        if new != old {
            self.note_change(volume, index);
        }
        if new < old {
            self.changes.push((index, VolumeChange::Shrunk { volume, sectors: new..old }));
        }
    }

    fn delete(&mut self, index: LogIndex, id: VolumeId, with_snapshots: bool) {
        let is_allowed = with_snapshots || self.snapshots_of(id).is_empty();
        if is_allowed && self.volumes.remove(&id).is_some() {
            self.sessions.retain(|_, session| session.volume != id);
            self.writers.remove(&id);
            self.discard_pending(id);
            for snapshot in self.snapshots_of(id) {
                self.delete_snapshot(index, snapshot, true);
            }
            self.change(id, index, Change::Delete);
            self.changes.push((index, VolumeChange::Deleted(id)));
        }
    }

    fn mutate(&mut self, index: LogIndex, header: &CommandHeader, payload: &[u8]) {
        let waits = self.is_waiting(header.volume, header.session);
        let Some(session) = self.sessions.get_mut(&header.session) else { return };
        if header.epoch != session.epoch || header.volume != session.volume {
            return;
        }
        let before = session.applied.get(&header.seq).copied();
        let size =
            self.volumes.get(&header.volume).map_or(0, |(_, sectors)| sectors * SECTOR_BYTES);
        let is_done = before.unwrap_or(!waits && header.offset + header.length <= size);
        self.early.extend(waits.then_some((header.session, header.seq)));
        session.applied.insert(header.seq, is_done);
        if is_done {
            self.done.insert((header.session, header.epoch, header.seq));
        }
        if before.is_some() || !is_done {
            return;
        }
        self.effects.insert((header.session, header.seq));
        self.note_change(header.volume, index);
        let first = header.offset / SECTOR_BYTES;
        let end = (header.offset + header.length) / SECTOR_BYTES;
        let written = match header.kind {
            CommandKind::Write => {
                content::values(payload, self.timelines[&header.volume].origin, first)
            }
            _ => Ok(Vec::new()),
        };
        let mut values = written.unwrap_or_default();
        let range = match header.kind {
            CommandKind::Trim => {
                let sectors = history::trimmed(&(first..end), size / SECTOR_BYTES);
                let (session, seq) = (header.session, header.seq);
                let change = VolumeChange::Trimmed { session, seq, sectors: sectors.clone() };
                self.changes.push((index, change));
                sectors
            }
            _ => first..end,
        };
        if !range.is_empty() {
            values.resize(to_usize(range.end - range.start), Value::ZERO);
            self.change(header.volume, index, Change::Write { first: range.start, values });
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{encode_create_volume, encode_open_session, encode_resize_volume, encode_trim};

    use super::*;

    const SHARD: ShardId = ShardId(0);
    const VOLUME: VolumeId = VolumeId(1);

    fn commit(ledger: &mut Ledger, index: u64, data: Bytes) {
        let id = ReplicaId::new(1).expect("not 0");
        let entry = (Term(1), EntryKind::Command, Some(data));
        let shard = ledger.shards.entry(SHARD).or_default();
        shard.compare(SHARD, id, index, Some(&entry)).expect("nothing else was committed");
    }

    fn serve(ledger: &mut Ledger, index: u64) {
        ledger.shards.entry(SHARD).or_default().served = LogIndex(index);
    }

    fn volume(sectors: u64) -> Ledger {
        let mut ledger = Ledger::default();
        let created = encode_create_volume("v", 24 * SECTOR_BYTES, "").expect("a short name");
        commit(&mut ledger, 1, created);
        commit(&mut ledger, 2, encode_resize_volume(VOLUME, None, sectors * SECTOR_BYTES, true, 0));
        ledger
    }

    #[test]
    fn a_shrink_is_visible_once_a_serving_leader_has_applied_it() {
        let mut ledger = volume(16);
        serve(&mut ledger, 1);
        assert_eq!(ledger.take_changes(), []);
        serve(&mut ledger, 2);
        assert_eq!(
            ledger.take_changes(),
            [VolumeChange::Shrunk { volume: VOLUME, sectors: 16..24 }]
        );
        assert_eq!(ledger.take_changes(), []);
    }

    #[test]
    fn a_trim_clears_the_partial_last_block() {
        let mut ledger = volume(17);
        let (session, epoch) = (SessionId(1), Epoch::FIRST);
        let owner = Owner { node: 1, incarnation: 1 };
        commit(&mut ledger, 3, encode_open_session(session, epoch, VOLUME, owner));
        let (offset, len) = (15 * SECTOR_BYTES, 2 * SECTOR_BYTES);
        commit(&mut ledger, 4, encode_trim(session, epoch, 1, VOLUME, offset, len));
        serve(&mut ledger, 4);
        let sectors = 16..17;
        let trimmed = VolumeChange::Trimmed { session, seq: 1, sectors };
        assert_eq!(ledger.take_changes().last(), Some(&trimmed));
    }
}
