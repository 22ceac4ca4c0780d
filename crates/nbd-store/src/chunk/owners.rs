//! Which shard of this node owns the rows of each id.
//!
//! An id belongs to the shard that has created it, unless another shard has claimed it here. A
//! shard claims ids when a split creates it, and before its first resync. The claim stays until the
//! shard's last row is deleted. So it outlasts the shard's replicated state, and may be wider.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::{IdRanges, ShardId, VolumeId};

/// The claims of all shards. No two have a common id.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    claims: BTreeMap<ShardId, IdRanges>,
    /// The last id and the shard of each claimed range, by its first id.
    by_id: BTreeMap<VolumeId, (VolumeId, ShardId)>,
    /// All ids of each shard that has a claim, or whose ids are claimed.
    by_shard: BTreeMap<ShardId, Arc<IdRanges>>,
}

impl Owners {
    pub(crate) fn new(mut claims: BTreeMap<ShardId, IdRanges>) -> Self {
        claims.retain(|_, ids| !ids.is_empty());
        let (mut by_id, mut claimed) = (BTreeMap::new(), IdRanges::default());
        for (&shard, ids) in &claims {
            by_id.extend(ids.ranges().iter().map(|ids| (*ids.start(), (*ids.end(), shard))));
            claimed = claimed.union(ids);
        }
        let mut by_shard = BTreeMap::new();
        for shard in by_id.keys().map(|id| id.creator()).chain(claims.keys().copied()) {
            by_shard.entry(shard).or_insert_with(|| {
                let own = IdRanges::created_by(shard).without(&claimed);
                Arc::new(claims.get(&shard).map(|ids| own.union(ids)).unwrap_or(own))
            });
        }
        Self { claims, by_id, by_shard }
    }

    pub(crate) const fn claims(&self) -> &BTreeMap<ShardId, IdRanges> {
        &self.claims
    }

    /// The shard that owns the rows of `id`. The node need not host it.
    pub(crate) fn shard_of(&self, id: VolumeId) -> ShardId {
        let claim = self.by_id.range(..=id).next_back().filter(|(_, (last, _))| id <= *last);
        claim.map_or_else(|| id.creator(), |(_, (_, shard))| *shard)
    }

    /// The ids whose rows `shard` owns.
    pub(crate) fn ids_of(&self, shard: ShardId) -> Arc<IdRanges> {
        self.by_shard.get(&shard).cloned().unwrap_or_else(|| IdRanges::created_by(shard).into())
    }

    /// The owners after `shard` has taken `ids` from all others.
    pub(crate) fn with_claim(&self, shard: ShardId, ids: &IdRanges) -> Self {
        let mut claims: BTreeMap<_, _> =
            self.claims.iter().map(|(other, old)| (*other, old.without(ids))).collect();
        let claim = claims.entry(shard).or_default();
        *claim = claim.union(ids).without(&IdRanges::created_by(shard));
        Self::new(claims)
    }

    /// The owners after the deletion of `shard`.
    pub(crate) fn without_claim(&self, shard: ShardId) -> Self {
        let mut claims = self.claims.clone();
        claims.remove(&shard);
        Self::new(claims)
    }
}
