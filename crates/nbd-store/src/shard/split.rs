//! Applies the split of a shard.
//!
//! The entry takes the moved families and names out of the state. Later entries thus have the same
//! effect on all replicas, whenever their checkpoints create the new shard.

use std::sync::Arc;

use nbd_model::command::SplitOrder;
use nbd_model::limits::REDIRECTS_MAX;
use nbd_model::lineage::LINEAGE_BYTES_MAX;
use nbd_model::{
    CommandHeader, CommandKind, HashRange, IdRanges, Lineage, LogIndex, Outcome, Redirect,
    Rejection, ShardId, ShardOrigin, Split, Term, VolumeId,
};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;
use super::state::{Metadata, ShardState};
use crate::chunk::record::ShardRecord;
use crate::members::Members;
use crate::tables::session::Session;

/// A new shard between the entry of its split and the checkpoint that creates it.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) origin: ShardOrigin,
    pub(crate) metadata: Metadata,
    /// See [`SplitOrder::lost_ids`].
    pub(crate) was_lost: bool,
}

impl ShardState {
    /// The metadata, and that of the new shards. A clone that was flattened just before a split
    /// inherits from them until a checkpoint has made its copies.
    pub(super) fn with_outgoing(&self) -> impl Iterator<Item = &Metadata> {
        std::iter::once(&self.metadata).chain(self.outgoing.iter().map(|new| &new.metadata))
    }

    pub(super) fn split(
        &mut self,
        (index, term): (LogIndex, Term),
        order: &SplitOrder,
    ) -> Result<(), Rejection> {
        let (parent, metadata) = (self.shard, &mut self.metadata);
        let range = metadata.members.lineage.hashes(parent);
        let SplitOrder { shard, first_hash, roots, .. } = *order;
        let was_lost = order.lost_ids.is_some();
        let origin =
            ShardOrigin { shard, parent, root: range.root, first_hash, last_hash: range.last };
        metadata.check_order(order, origin, range)?;

        let families = metadata.kinship().families().into_iter();
        // The lost entries may have changed a family's name, and have given it further ids.
        let given = order.lost_ids.clone().unwrap_or_default();
        let (moved, kept): (Vec<_>, Vec<_>) = families.partition(|family| {
            if given.is_empty() {
                family.hash_in(range) >= first_hash
            } else {
                family.ids.iter().any(|id| given.contains(*id))
            }
        });
        if !was_lost && (moved.is_empty() || kept.is_empty()) {
            return Err(Rejection::OneFamily);
        }
        let found: IdRanges = moved.into_iter().flat_map(|family| family.ids).collect();
        let ids = found.union(&given);
        let mut lineage = Lineage::clone(&metadata.members.lineage);
        let born = lineage.split(Split { origin, index, ids: ids.clone() }, roots);
        if was_lost {
            lineage.finish_split();
        }
        let upper = born.hashes(shard);
        let named = metadata.volumes.iter().filter(|it| !it.is_deleted());
        let strays = named.filter(|it| range.contains(&it.name, roots));
        let strays = strays.filter(|it| upper.contains(&it.name, roots) != ids.contains(it.id));
        let strays = strays.map(|it| {
            let shard = if ids.contains(it.id) { shard } else { parent };
            Redirect { name: Arc::clone(&it.name), volume: it.name_id, shard }
        });
        let redirects: Vec<_> = strays.chain(metadata.redirects.after("")).collect();
        let (given, staying): (Vec<_>, Vec<_>) =
            redirects.into_iter().partition(|redirect| upper.contains(&redirect.name, roots));
        if given.len().max(staying.len()) > REDIRECTS_MAX
            || lineage.encode().len() > LINEAGE_BYTES_MAX
        {
            return Err(Rejection::LimitReached);
        }

        let record = ShardRecord { applied: index, applied_term: term, ..ShardRecord::empty() };
        let mut new = Metadata::from_record(&record);
        new.members = Arc::new(metadata.members.of_new_shard(born));
        Arc::make_mut(&mut metadata.members).lineage = Arc::new(lineage);
        metadata.move_families(&found, &mut new);
        for redirect in given {
            metadata.redirects.remove(&redirect.name);
            new.redirects.insert(redirect);
        }
        staying.into_iter().for_each(|redirect| metadata.redirects.insert(redirect));
        // A running resync must begin again, because its source no longer lists the moved chunks.
        metadata.last_flatten = index;
        self.outgoing.push(Arc::new(Outgoing { origin, metadata: new, was_lost }));
        Ok(())
    }
}

impl Members {
    pub(crate) fn of_new_shard(&self, lineage: Lineage) -> Self {
        let mut members = Self { lineage: Arc::new(lineage), ..self.clone() };
        (members.map, members.id_in_all_shards, members.running_move) = (None, false, None);
        members.replacements.clear();
        members.replicas.retain(|id, _| self.membership.contains(*id));
        members
    }
}

impl Metadata {
    fn check_order(
        &self,
        order: &SplitOrder,
        origin: ShardOrigin,
        range: HashRange,
    ) -> Result<(), Rejection> {
        let lineage = &self.members.lineage;
        if order.last_hash != range.last {
            return Err(Rejection::Busy);
        }
        let is_valid = origin.is_valid()
            && range.first < origin.first_hash
            && range.root.0 < order.roots.get()
            && order.roots.get() <= origin.shard.0
            && lineage.roots().is_none_or(|roots| roots == order.roots)
            && lineage.splits().iter().all(|split| split.origin.shard != origin.shard);
        match () {
            () if !is_valid => Err(Rejection::BadCommand),
            () if order.lost_ids.is_some() => Ok(()),
            () if !self.members.membership.all().eq(order.members.iter().copied()) => {
                Err(Rejection::Busy)
            }
            () => self.check_settled(),
        }
    }

    fn check_settled(&self) -> Result<(), Rejection> {
        let Members { membership, replacements, lineage, .. } = &*self.members;
        if !membership.learners().is_empty()
            || !replacements.is_empty()
            || lineage.running_split().is_some()
        {
            return Err(Rejection::Busy);
        }
        let mut volumes = self.volumes.iter();
        if volumes.any(|it| it.needs_redirect || it.wanted.is_some() || it.flatten_next.is_some()) {
            return Err(Rejection::Unsettled);
        }
        Ok(())
    }

    /// Moves the volumes and snapshots with these ids to `new`, together with their sessions.
    fn move_families(&mut self, ids: &IdRanges, new: &mut Self) {
        let all = ids.ranges().iter().flat_map(|ids| ids.start().0..=ids.end().0);
        for id in all.map(VolumeId) {
            if let Some(volume) = self.volumes.remove(id) {
                new.volumes.insert(volume);
            }
            if let Some(record) = self.snapshots.take(id) {
                assert!(new.snapshots.load(record), "the snapshots of one shard are distinct");
            }
        }
        for (id, session) in self.sessions.iter().filter(|(_, it)| ids.contains(it.volume)) {
            let Session { epoch, volume, owner, access, .. } = *session;
            let forgetful = is_planted(Fault::WindowLeftBehind)
                .then(|| Session::new(epoch, volume, owner).with_access(access));
            new.sessions.insert(id, forgetful.unwrap_or_else(|| session.clone()));
        }
        self.sessions.remove_if(|session| ids.contains(session.volume));
    }

    /// A repeated or late command has no effect.
    pub(super) fn finish_split(&mut self, shard: ShardId) -> Outcome {
        if self.members.lineage.running_split().is_some_and(|split| split.origin.shard == shard) {
            Arc::make_mut(&mut Arc::make_mut(&mut self.members).lineage).finish_split();
        }
        Outcome::Done
    }

    /// Whether a split has given away the id that the command is about. A redirect only names an
    /// id, and belongs to the shard of its name.
    pub(super) fn has_given_away(&self, header: &CommandHeader) -> bool {
        !matches!(header.kind, CommandKind::SetRedirect | CommandKind::RemoveRedirect)
            && self.members.lineage.moved_id(header.volume).is_some()
    }

    /// Before the first split, the log does not know the number of shards. The leader checks then.
    pub(super) fn may_own_name(&self, shard: ShardId, name: &str) -> bool {
        let lineage = &self.members.lineage;
        lineage.roots().is_none_or(|roots| lineage.hashes(shard).contains(name, roots))
            || is_planted(Fault::StaleMapCreates)
    }
}

impl crate::ShardSnapshot {
    /// `None` also if the snapshot is malformed, which its installation reports.
    #[must_use]
    pub fn running_split(&self, shard: ShardId) -> Option<Split> {
        super::snapshot::decode(shard, self)?.members.lineage.running_split().cloned()
    }
}

impl ShardReader {
    /// The splits as of the last entry applied. An id or a name that has moved never returns.
    #[must_use]
    pub fn lineage(&self) -> Arc<Lineage> {
        Arc::clone(&self.shard.state.read().metadata.members.lineage)
    }

    /// Whether the stored rows of `id` belong to this replica. After a split, they do so until the
    /// new shard exists.
    #[must_use]
    pub fn owns_rows_of(&self, id: VolumeId) -> bool {
        self.shard.base.shard_of(id) == self.shard.id
    }

    /// Whether a checkpoint has yet to create the shard of an applied split.
    #[must_use]
    pub fn has_unstored_split(&self) -> bool {
        !self.shard.state.read().outgoing.is_empty()
    }

    /// Whether the replica has nothing yet, and can begin only with a resync. It may still vote.
    #[must_use]
    pub fn awaits_first_resync(&self) -> bool {
        let metadata = &self.shard.state.read().metadata;
        metadata.applied == LogIndex::ZERO && !metadata.members.lineage.is_empty()
    }

    /// Whether any rows of this empty replica are what a resync of its parent has left. The log may
    /// have put single blocks into removed chunks, under the version of the whole chunk.
    #[must_use]
    pub fn may_have_partial_rows(&self) -> bool {
        self.awaits_first_resync()
            && self.newest_source().index == LogIndex::ZERO
            && self.lineage().origin().is_some()
    }

    /// The shards that a checkpoint has yet to create.
    pub(crate) fn unstored_splits(&self) -> Vec<ShardId> {
        self.shard.state.read().outgoing.iter().map(|new| new.origin.shard).collect()
    }

    /// Checks what a split demands of the members and the volumes. Reads all volumes.
    ///
    /// # Errors
    /// [`Rejection::Busy`] or [`Rejection::Unsettled`].
    pub fn check_settled(&self) -> Result<(), Rejection> {
        self.shard.state.read().metadata.check_settled()
    }
}
