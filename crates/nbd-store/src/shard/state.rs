//! The replicated state of a shard, and the effect of each command on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_log::log::LogPosition;
use nbd_model::command::{CreateVolumeBody, UpdateVolumeBody};
use nbd_model::limits::{
    LABELS_MAX, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, VOLUME_SIZE_MULTIPLE, VOLUMES_MAX,
};
use nbd_model::outcome::shared_labels;
use nbd_model::{
    Access, ByteRange, Command, CommandKind, Epoch, FormatLevel, Labels, LogIndex, Mutation,
    MutationKind, Outcome, Owner, Rejection, ReplicaId, SessionId, ShardId, Term, Timeline,
    VolumeId, VolumeInfo, VolumeResize, WriterMode, decode_all,
};
use nbd_planted::{Fault, is_planted};

use super::EntryContent;
use super::change_map::ChangeMap;
use super::naming::Consent;
use super::pins::Pin;
use super::split::Outgoing;
use crate::chunk::database::{DatabaseContents, MetadataError};
use crate::chunk::history::{KnownReferences, References};
use crate::chunk::record::ShardRecord;
use crate::chunk::{Base, Target};
use crate::members::Members;
use crate::overlay::{Overlay, ZeroKind};
use crate::tables::redirects::{RedirectChanges, Redirects};
use crate::tables::session::{SeqStatus, Session};
use crate::tables::sessions::{SessionChanges, Sessions};
use crate::tables::snapshots::{SnapshotChanges, Snapshots};
use crate::tables::volumes::{VolumeChanges, Volumes};
use crate::transfer::SourceIndexes;

/// The replicated state, except the contents of volumes.
#[derive(Debug)]
pub(crate) struct Metadata {
    /// The last entry applied.
    pub(crate) applied: LogIndex,
    /// The term of the last applied entry.
    pub(crate) applied_term: Term,
    /// The replicated counter.
    pub(crate) counter: i64,
    /// Number of volumes, snapshots and branches ever created.
    pub(crate) volumes_created: u32,
    /// See [`crate::ShardReader::last_flatten`]. Not stored, so it can differ between replicas.
    pub(crate) last_flatten: LogIndex,
    pub(crate) volumes: Volumes,
    pub(crate) snapshots: Snapshots,
    pub(crate) sessions: Sessions,
    pub(crate) redirects: Redirects,
    /// The shard's replicas. Shared with the frozen copy until the next change.
    pub(crate) members: Arc<Members>,
}

/// The metadata at a freeze. Has only the volumes, snapshots and sessions that changed since the
/// last checkpoint.
#[derive(Debug)]
pub(crate) struct FrozenMetadata {
    pub(crate) applied: LogIndex,
    pub(crate) applied_term: Term,
    pub(crate) counter: i64,
    pub(crate) volumes_created: u32,
    pub(crate) volumes: VolumeChanges,
    pub(crate) snapshots: SnapshotChanges,
    /// All referenced indexes as of `applied`.
    pub(crate) references: References,
    /// The deleted snapshots from which the frozen changes inherit. `references` includes them.
    pub(crate) deleted_parents: Vec<Target>,
    pub(crate) sessions: SessionChanges,
    pub(crate) redirects: RedirectChanges,
    /// The new shards that the checkpoint creates.
    pub(crate) outgoing: Vec<Arc<Outgoing>>,
    pub(crate) members: Arc<Members>,
}

/// The state at a freeze, which the checkpointer flushes.
#[derive(Debug)]
pub(crate) struct FrozenState {
    pub(crate) overlay: Overlay,
    pub(crate) metadata: FrozenMetadata,
}

/// The state behind the lock of a shard.
#[derive(Debug)]
pub(crate) struct ShardState {
    pub(crate) shard: ShardId,
    /// This replica's id, once the shard was formed.
    pub(crate) replica: Option<ReplicaId>,
    pub(crate) metadata: Metadata,
    /// Ends at the last entry applied. It is no replicated state, because its gaps differ.
    pub(crate) timeline: Timeline,
    /// The highest indexes of the replicas whose chunks a resync has taken.
    pub(crate) sources: SourceIndexes,
    /// The last entry of the newest checkpoint that may have committed only a part of its work.
    pub(crate) partly_flushed: LogIndex,
    /// The changes since the last freeze.
    pub(crate) active: Overlay,
    /// The older changes, from a freeze until its checkpoint is durable.
    pub(crate) frozen: Option<Arc<FrozenState>>,
    /// The flushed changes. Whoever replaces `metadata` must begin a new map.
    pub(crate) changes: Arc<ChangeMap>,
    /// The shards of the applied splits that no checkpoint has created yet, oldest first.
    pub(crate) outgoing: Vec<Arc<Outgoing>>,
    /// The pin that new read plans take.
    pub(crate) pin: Arc<Pin>,
    /// The highest format level that this program supports.
    pub(crate) level_max: FormatLevel,
}

impl FrozenMetadata {
    /// Adds the new shards. The frozen overlay has the last changes to their volumes.
    pub(crate) fn include(&mut self, outgoing: &[Arc<Outgoing>]) {
        outgoing.iter().for_each(|new| self.references.extend(new.metadata.snapshots.references()));
        self.outgoing = outgoing.to_vec();
    }

    /// Merges the changes of an older freeze whose checkpoint failed. Newer changes win.
    pub(crate) fn merge_older(&mut self, older: Self) {
        for (id, volume) in older.volumes {
            self.volumes.entry(id).or_insert(volume);
        }
        self.snapshots.merge_older(older.snapshots);
        for (name, volume) in older.redirects {
            self.redirects.entry(name).or_insert(volume);
        }
        for (id, session) in older.sessions {
            self.sessions.entry(id).or_insert(session);
        }
    }
}

impl ShardState {
    /// Applies an entry; see [`super::ShardWriter::apply`].
    pub(super) fn apply(
        &mut self,
        base: &Base,
        index: LogIndex,
        term: Term,
        entry: EntryContent<'_>,
        position: LogPosition,
    ) -> Vec<Outcome> {
        assert_eq!(index, self.metadata.applied.next(), "entries are applied in order");
        let mut outcomes = Vec::new();
        match entry {
            EntryContent::Command(data) => {
                outcomes.extend(decode_all(data).map(|decoded| {
                    let level = self.metadata.members.level;
                    if decoded.as_ref().is_ok_and(|it| !it.header.is_allowed_at(level)) {
                        return Outcome::Rejected(Rejection::LevelTooLow);
                    }
                    // No change may have the index of a snapshot or a split.
                    let decoded = decoded.ok().filter(|it| {
                        let kind = it.header.kind;
                        (!kind.may_take_snapshot() && kind != CommandKind::SplitShard)
                            || decode_all(data).count() == 1
                    });
                    let Some((header, command)) =
                        decoded.and_then(|it| Some((it.header, it.parse(data)?)))
                    else {
                        return Outcome::Rejected(Rejection::BadCommand);
                    };
                    if self.metadata.is_about_deleted(&header) {
                        return Outcome::Rejected(Rejection::UnknownVolume);
                    }
                    match self.execute(base, (index, term), command, position) {
                        Outcome::Rejected(_) if self.metadata.has_given_away(&header) => {
                            Outcome::Rejected(Rejection::Moved)
                        }
                        outcome => outcome,
                    }
                }));
            }
            EntryContent::Membership(change) => {
                Arc::make_mut(&mut self.metadata.members).change(change)
            }
            EntryContent::Empty => {}
        }
        self.metadata.applied = index;
        self.metadata.applied_term = term;
        self.timeline.push(term, entry.commands());
        outcomes
    }

    fn execute(
        &mut self,
        base: &Base,
        (index, term): (LogIndex, Term),
        command: Command<'_>,
        position: LogPosition,
    ) -> Outcome {
        let metadata = &mut self.metadata;
        match command {
            Command::Mutation(mutation) => self.mutate_once(base, index, &mutation, position),
            Command::OpenSession { session, epoch, volume, owner } => {
                metadata.open_session(session, epoch, volume, owner)
            }
            Command::OpenReader { session, volume, owner } => {
                metadata.open_reader(session, volume, owner)
            }
            Command::OpenWriter(claim) => {
                let mode = if claim.resumes { WriterMode::Resume } else { WriterMode::Plain };
                metadata.open_writer(&claim, mode)
            }
            Command::QueueWriter { claim, is_incoming } => {
                let mode = if is_incoming { WriterMode::Incoming } else { WriterMode::Migratable };
                metadata.open_writer(&claim, mode)
            }
            Command::TakeOver { session, volume } => metadata.take_over(session, volume),
            Command::DropWriter { session, volume } => metadata.drop_writer(session, volume),
            Command::HoldRight { session, volume, is_held } => {
                metadata.hold_right(session, volume, is_held)
            }
            Command::CloseSession { session, epoch } => metadata.close_session(session, epoch),
            Command::EndSessions { owner } => metadata.end_sessions(owner),
            Command::CreateVolume { size, body } => {
                metadata.create_volume(self.shard, size, body, false)
            }
            Command::CreateFilledVolume { size, body, fill } => {
                self.create_filled(size, body, fill)
            }
            Command::BeginFill(begin) => {
                self.begin_fill(index, &begin).unwrap_or_else(Outcome::Rejected)
            }
            Command::EndFill(end) => self.end_fill(index, &end).unwrap_or_else(Outcome::Rejected),
            Command::UpdateVolume { volume, now_ms, body } => {
                metadata.update_volume(volume, now_ms, body)
            }
            Command::ResizeVolume(resize) => self.resize_volume(base, index, resize),
            Command::DeleteVolume { volume, force, with_snapshots, when_unused } => {
                let consent = Consent { force, with_snapshots, when_unused };
                self.delete_volume(index, volume, consent).unwrap_or_else(Outcome::Rejected)
            }
            Command::GuardedDelete(delete) => {
                self.guarded_delete(index, &delete).unwrap_or_else(Outcome::Rejected)
            }
            Command::NameVolume(naming) => {
                self.name_volume(&naming).unwrap_or_else(Outcome::Rejected)
            }
            Command::LimitVolume { volume, change, setter, now_ms } => {
                metadata.limit_volume(volume, change, setter, now_ms)
            }
            Command::ConfigureVolume { volume, schedule, now_ms } => {
                metadata.configure_volume(volume, schedule, now_ms)
            }
            Command::UpdateSnapshot { snapshot, body } => metadata.update_snapshot(snapshot, body),
            Command::CreateSnapshot { now_ms, body } => self.create_snapshots(index, now_ms, body),
            Command::TakeCut(take) => self.take_cut(index, &take).unwrap_or_else(Outcome::Rejected),
            Command::CutStep(order) => self.cut_step(&order).unwrap_or_else(Outcome::Rejected),
            Command::DeleteSnapshot { snapshot, force, when_unused } => {
                self.delete_snapshot(snapshot, force, when_unused)
            }
            Command::CloneVolume { source, needs_redirect, body } => {
                self.clone_volume(index, source, needs_redirect, body)
            }
            Command::RollbackVolume(rollback) => self.roll_back(index, &rollback),
            Command::FlattenVolume { volume } => self.begin_flatten(volume),
            Command::CopyInherited(step) => self.copy_inherited(index, &step),
            Command::AddCounter { addend } => {
                metadata.counter = metadata.counter.wrapping_add(addend);
                Outcome::Counter(metadata.counter)
            }
            Command::Redirect { step, name, volume } => {
                self.redirect_step(index, step, name, volume)
            }
            Command::RegisterReplica { id, registration } => Arc::make_mut(&mut metadata.members)
                .register(id, registration)
                .map(Box::new)
                .map_or_else(Outcome::Rejected, Outcome::ReplicaRegistered),
            Command::BeginMove(order) => {
                done_or_rejected(Arc::make_mut(&mut metadata.members).begin_move(order))
            }
            Command::SplitShard(order) => self
                .split((index, term), &order)
                .map_or_else(Outcome::Rejected, |()| Outcome::ShardSplit),
            Command::FinishSplit { shard } => metadata.finish_split(shard),
            Command::CordonNode { node, cordoned } => {
                done_or_rejected(Arc::make_mut(&mut metadata.members).cordon(node, cordoned))
            }
            Command::SetReplacement { old, new } => {
                done_or_rejected(Arc::make_mut(&mut metadata.members).replace(old, new))
            }
            Command::SetFormatLevel { level, .. } if level > self.level_max => {
                Outcome::Rejected(Rejection::BadCommand)
            }
            Command::SetFormatLevel { level, prepared } => {
                done_or_rejected(Arc::make_mut(&mut metadata.members).raise_level(level, &prepared))
            }
            Command::SetClusterId { id, in_all_shards } => done_or_rejected(
                Arc::make_mut(&mut metadata.members).set_cluster_id(id, in_all_shards),
            ),
            Command::SetMap { expected, map } => {
                done_or_rejected(Arc::make_mut(&mut metadata.members).set_map(expected, map))
            }
            Command::BarNode { node, barred } => {
                Arc::make_mut(&mut metadata.members).bar(node, barred);
                Outcome::Done
            }
        }
    }

    /// Applies a mutation exactly once. A repeated mutation gets the outcome of the first attempt.
    fn mutate_once(
        &mut self,
        base: &Base,
        index: LogIndex,
        mutation: &Mutation<'_>,
        position: LogPosition,
    ) -> Outcome {
        let Some(session) = self.metadata.sessions.get_mut(mutation.session) else {
            return Outcome::Rejected(Rejection::UnknownSession);
        };
        if mutation.epoch < session.epoch && !is_planted(Fault::EpochAtAdmissionOnly) {
            return Outcome::Rejected(Rejection::StaleEpoch);
        }
        if mutation.epoch > session.epoch {
            return Outcome::Rejected(Rejection::BadCommand);
        }
        let seen = session.status(mutation.seq);
        let is_new = seen == SeqStatus::New;
        match seen {
            SeqStatus::Applied(Outcome::Done) if is_planted(Fault::NoResultWindow) => {}
            SeqStatus::Applied(outcome) => return outcome,
            SeqStatus::TooOld => return Outcome::Rejected(Rejection::BadCommand),
            SeqStatus::New => {}
        }
        let volume = self.metadata.volumes.get(mutation.volume);
        let volume = match volume {
            _ if session.volume != mutation.volume => Err(Rejection::BadCommand),
            _ if session.access == Access::ReadOnly => Err(Rejection::ReadOnly),
            None => Err(Rejection::UnknownVolume),
            Some(volume)
                if volume.queue.is_waiting(mutation.session)
                    && !is_planted(Fault::WaitingWrites) =>
            {
                Err(Rejection::ReadOnly)
            }
            Some(volume) if mutation.range.end() > volume.size => Err(Rejection::PastEnd),
            Some(volume) => Ok((volume.branch, volume.size)),
        };
        if is_new {
            session.record(mutation.seq, volume.err());
        }
        match volume {
            Ok((branch, size)) => {
                mutate(&mut self.active, index, mutation, position, branch, size);
                self.metadata.snapshots.note_change(mutation.volume);
                if !matches!(mutation.kind, MutationKind::Write { .. }) {
                    self.claim_hole_rows(base, branch);
                }
                Outcome::Done
            }
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    fn resize_volume(&mut self, base: &Base, index: LogIndex, resize: VolumeResize) -> Outcome {
        let VolumeResize { volume: id, expected_size, size, force, now_ms } = resize;
        let Some((branch, old)) = self.metadata.volumes.get(id).map(|it| (it.branch, it.size))
        else {
            return Outcome::Rejected(Rejection::UnknownVolume);
        };
        if !is_volume_size(size) {
            return Outcome::Rejected(Rejection::BadCommand);
        }
        if expected_size.is_some_and(|expected| expected != old) && size != old {
            return Outcome::Rejected(Rejection::SizeMismatch);
        }
        if size < old && !force {
            return Outcome::Rejected(Rejection::Shrinks);
        }
        if size != old {
            self.metadata.snapshots.note_change(id);
        }
        if size < old && !is_planted(Fault::ShrunkBytesKept) {
            // The removed range must read as zero if the volume grows again.
            let removed = ByteRange::between(size, old);
            self.active.write_zeroes(branch, index, removed, old, ZeroKind::Hole);
            self.claim_hole_rows(base, branch);
        }
        let change = |volume: &mut VolumeInfo| {
            if size != old {
                (volume.size, volume.modified_ms) = (size, now_ms);
            }
        };
        self.metadata
            .volumes
            .change(id, change)
            .map(Box::new)
            .map_or(Outcome::Rejected(Rejection::UnknownVolume), Outcome::VolumeChanged)
    }
}

fn done_or_rejected(result: Result<(), Rejection>) -> Outcome {
    result.map_or_else(Outcome::Rejected, |()| Outcome::Done)
}

/// Removes and then sets labels. Returns `None` if too many would remain.
pub(super) fn changed_labels(old: &Labels, set: Labels, remove: &[String]) -> Option<Arc<Labels>> {
    let mut labels = old.clone();
    remove.iter().for_each(|name| _ = labels.remove(name));
    labels.extend(set);
    (labels.len() <= LABELS_MAX).then(|| shared_labels(labels))
}

/// Whether a volume may have this size.
pub(crate) fn is_volume_size(size: u64) -> bool {
    (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size)
        && size.is_multiple_of(VOLUME_SIZE_MULTIPLE)
}

/// Records a validated mutation in the overlay. The entry's data starts at `position` in the log.
fn mutate(
    overlay: &mut Overlay,
    index: LogIndex,
    mutation: &Mutation<'_>,
    position: LogPosition,
    branch: VolumeId,
    volume_size: u64,
) {
    let Mutation { range, kind, .. } = *mutation;
    match kind {
        MutationKind::Write { payload_offset, checksums } => {
            overlay.write(branch, index, range, position.plus(payload_offset as u64), checksums);
        }
        MutationKind::Trim => overlay.trim(branch, index, range, volume_size),
        MutationKind::WriteZeroes { no_hole } => {
            let kind = if no_hole { ZeroKind::Zero } else { ZeroKind::Hole };
            overlay.write_zeroes(branch, index, range, volume_size, kind);
        }
    }
}

impl Metadata {
    /// The metadata in a shard record, without volumes, sessions and members.
    pub(crate) fn from_record(record: &ShardRecord) -> Self {
        Self {
            applied: record.applied,
            applied_term: record.applied_term,
            counter: record.counter,
            volumes_created: record.volumes_created,
            last_flatten: record.applied,
            volumes: Volumes::default(),
            snapshots: Snapshots::default(),
            sessions: Sessions::default(),
            redirects: Redirects::default(),
            members: Arc::default(),
        }
    }

    /// The referenced indexes as of the last entry applied.
    pub(crate) fn known_references(&self) -> KnownReferences {
        KnownReferences { references: self.snapshots.references().clone(), as_of: self.applied }
    }

    /// Takes the changes that the next checkpoint must store.
    pub(crate) fn freeze(&mut self) -> FrozenMetadata {
        FrozenMetadata {
            applied: self.applied,
            applied_term: self.applied_term,
            counter: self.counter,
            volumes_created: self.volumes_created,
            volumes: self.volumes.take_changes(),
            snapshots: self.snapshots.take_changes(),
            references: self.snapshots.references().clone(),
            deleted_parents: Vec::new(),
            sessions: self.sessions.take_changes(),
            redirects: self.redirects.take_changes(),
            outgoing: Vec::new(),
            members: Arc::clone(&self.members),
        }
    }

    /// Completes a freeze: finds the parents that the changes in `overlay` need.
    pub(crate) fn prepare_flush(&self, overlay: &mut Overlay, frozen: &mut FrozenMetadata) {
        let all = || std::iter::once(self).chain(frozen.outgoing.iter().map(|new| &new.metadata));
        let snapshot = |id| all().find_map(|it| it.parent(id));
        let target = |parent| snapshot(parent).map(Target::snapshot);
        let live =
            |branch| all().find_map(|it| it.volumes.by_branch(branch)).map(|it| target(it.parent));
        let recorded = |child: Target| target(snapshot(Some(child.id))?.parent);
        frozen.deleted_parents = overlay.prepare_flush(&mut frozen.references, live, recorded);
    }

    /// The metadata in the contents of one shard.
    pub(crate) fn of_shard(
        shard: ShardId,
        contents: DatabaseContents,
    ) -> Result<Self, MetadataError> {
        Self::by_shard(contents, |_| shard)?
            .remove(&shard)
            .ok_or(MetadataError::Damaged { table: "shards" })
    }

    /// Groups the database's contents by shard.
    pub(crate) fn by_shard(
        contents: DatabaseContents,
        shard_of: impl Fn(VolumeId) -> ShardId,
    ) -> Result<BTreeMap<ShardId, Self>, MetadataError> {
        let DatabaseContents { shards, members, volumes, snapshots, sessions, redirects } =
            contents;
        let mut all: BTreeMap<ShardId, Self> =
            shards.iter().map(|(id, record)| (*id, Self::from_record(record))).collect();
        let stray = |table| move || MetadataError::Damaged { table };
        for (shard, members) in members {
            let metadata = all.get_mut(&shard).ok_or_else(stray("members"))?;
            metadata.members = Arc::new(members);
        }
        for volume in volumes {
            let metadata = all.get_mut(&shard_of(volume.id)).ok_or_else(stray("volumes"))?;
            if !metadata.volumes.load(volume) {
                return Err(MetadataError::Damaged { table: "volumes" });
            }
        }
        for snapshot in snapshots {
            let metadata =
                all.get_mut(&shard_of(snapshot.info.id)).ok_or_else(stray("snapshots"))?;
            if !metadata.snapshots.load(snapshot) {
                return Err(MetadataError::Damaged { table: "snapshots" });
            }
        }
        for (shard, id, session) in sessions {
            let metadata = all.get_mut(&shard).ok_or_else(stray("sessions"))?;
            if !metadata.sessions.load(id, session) {
                return Err(MetadataError::Damaged { table: "sessions" });
            }
        }
        for (shard, redirect) in redirects {
            let metadata = all.get_mut(&shard).ok_or_else(stray("redirects"))?;
            let is_taken = metadata.volumes.by_name(&redirect.name).is_some();
            let is_own = metadata.members.lineage.owns_id(shard, redirect.volume);
            if is_taken || is_own || !metadata.redirects.load(redirect) {
                return Err(MetadataError::Damaged { table: "redirects" });
            }
        }
        Ok(all)
    }

    fn open_session(
        &mut self,
        id: SessionId,
        epoch: Epoch,
        volume: VolumeId,
        owner: Owner,
    ) -> Outcome {
        if id == SessionId::NONE || epoch < Epoch::FIRST {
            return Outcome::Rejected(Rejection::BadCommand);
        }
        if let Some(session) = self.sessions.get_mut(id) {
            // The same epoch is a retry, but only if it comes from the same owner.
            let is_taken = epoch == session.epoch && owner != session.owner;
            if epoch < session.epoch || is_taken {
                return Outcome::Rejected(Rejection::StaleEpoch);
            }
            if volume != session.volume {
                return Outcome::Rejected(Rejection::BadCommand);
            }
            (session.epoch, session.owner) = (epoch, owner);
            return Outcome::SessionOpened;
        }
        if epoch > Epoch::FIRST {
            // The session was closed. Its result window is gone, so reopening it could apply
            // mutations twice.
            return Outcome::Rejected(Rejection::UnknownSession);
        }
        self.open_shared(id, Session::new(epoch, volume, owner))
    }

    fn close_session(&mut self, id: SessionId, epoch: Epoch) -> Outcome {
        match self.sessions.get(id) {
            None => Outcome::Rejected(Rejection::UnknownSession),
            Some(session) if epoch < session.epoch => Outcome::Rejected(Rejection::StaleEpoch),
            Some(_) => {
                self.sessions.remove(id);
                Outcome::SessionClosed
            }
        }
    }

    fn end_sessions(&mut self, owner: Owner) -> Outcome {
        // Keep the sessions of later incarnations, because this command may have been delayed.
        let is_older = |of: Owner| of.node == owner.node && of.incarnation < owner.incarnation;
        let ended = self.sessions.remove_if(|session| is_older(session.owner));
        Outcome::SessionsEnded(u32::try_from(ended).expect("sessions are bounded"))
    }

    /// The outcome of a creation whose name or key is not free.
    pub(super) fn creation_conflict(
        &self,
        shard: ShardId,
        body: &CreateVolumeBody<'_>,
        needs_redirect: bool,
    ) -> Option<Outcome> {
        let CreateVolumeBody { name, key, fingerprint, .. } = *body;
        if let Some(volume) = self.volumes.by_name(name) {
            return Some(if key == 0 || volume.key != key {
                Outcome::VolumeExists(Box::new(volume.clone()))
            } else if volume.fingerprint == fingerprint {
                Outcome::VolumeRepeated(Box::new(volume.clone()))
            } else {
                Outcome::Rejected(Rejection::KeyReused)
            });
        }
        if !needs_redirect && !self.may_own_name(shard, name) {
            return Some(Outcome::Rejected(Rejection::Moved));
        }
        if self.redirects.get(name).is_some() || self.volumes.by_wanted(name).is_some() {
            return Some(Outcome::Rejected(Rejection::Redirected));
        }
        (key != 0 && self.volumes.has_key(key)).then_some(Outcome::Rejected(Rejection::KeyReused))
    }

    pub(super) fn create_volume(
        &mut self,
        shard: ShardId,
        size: u64,
        body: CreateVolumeBody<'_>,
        needs_redirect: bool,
    ) -> Outcome {
        if let Some(outcome) = self.creation_conflict(shard, &body, needs_redirect) {
            return outcome;
        }
        let CreateVolumeBody { name, description, labels, now_ms, key, fingerprint } = body;
        if !is_volume_size(size) {
            return Outcome::Rejected(Rejection::BadCommand);
        }
        if self.volumes.len() >= VOLUMES_MAX || self.volumes_created == u32::MAX {
            return Outcome::Rejected(Rejection::LimitReached);
        }
        self.volumes_created += 1;
        let info = VolumeInfo {
            labels: shared_labels(labels),
            created_ms: now_ms,
            modified_ms: now_ms,
            key,
            fingerprint,
            ..VolumeInfo::new(VolumeId::new(shard, self.volumes_created), name, size, description)
        };
        self.volumes.insert(info.clone());
        Outcome::VolumeCreated(Box::new(info))
    }

    fn update_volume(&mut self, id: VolumeId, now_ms: u64, body: UpdateVolumeBody<'_>) -> Outcome {
        let UpdateVolumeBody { description, set_labels, remove_labels } = body;
        let Some(old) = self.volumes.get(id) else {
            return Outcome::Rejected(Rejection::UnknownVolume);
        };
        let Some(labels) = changed_labels(&old.labels, set_labels, &remove_labels) else {
            return Outcome::Rejected(Rejection::LimitReached);
        };
        let change = |volume: &mut VolumeInfo| {
            if let Some(description) = description {
                volume.description = description.into();
            }
            volume.labels = labels;
            volume.modified_ms = now_ms;
        };
        self.volumes
            .change(id, change)
            .map(Box::new)
            .map_or(Outcome::Rejected(Rejection::UnknownVolume), Outcome::VolumeChanged)
    }
}
