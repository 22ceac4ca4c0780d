//! Forms a shard anew that has lost all its disks. This is a recovery without a survivor.
//!
//! The map has the shard's names. Its ids follow from the lineages of the shards around it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use nbd_consensus::limits::VOTERS_MAX;
use nbd_model::cluster_map::NODE_REPLICAS_MAX;
use nbd_model::{
    ClusterMap, FormatLevel, Formation, IdRanges, Lineage, LogIndex, Membership, ReplicaId,
    ShardId, ShardOrigin, Split, Term, VolumeId,
};
use nbd_replica_core::disk::checkpoint_thread::EmptyShard;
use nbd_rpc::{CallRefusal, v1, with_timeout};
use nbd_service::tasks::TaskSet;
use nbd_store::limits::{REPLICA_IDS_SKIPPED, VOLUME_IDS_SKIPPED};
use tokio::time::timeout;
use tonic::Status;

use super::{AdminService, CALL_TIMEOUT};
use crate::members::formation::with_id;
use crate::members::invitation::NewReplica;

/// What the cluster still knows about the splits around a lost shard.
struct Relatives<'a> {
    map: &'a ClusterMap,
    /// The shards from which the operator expects no answer.
    lost: BTreeSet<ShardId>,
    /// The ids that each shard has received, as far as any replica tells.
    received: BTreeMap<ShardId, IdRanges>,
}

impl AdminService {
    /// The caller has checked that no running node can recover the shard.
    pub(super) async fn form_anew(&self, request: v1::GiveUpRequest) -> Result<(), Status> {
        let to = request.to.ok_or(CallRefusal::Malformed("no address"))?;
        let (identity, shard) = (&self.parts.identity, ShardId(to.shard));
        identity.cluster.check_node(&to.cluster)?;
        let map = self.followed_map().filter(|map| map.shards.contains_key(&shard));
        let map = map.ok_or_else(|| Status::resource_exhausted("its map lacks the shard"))?;
        let lost = request.also_lost.into_iter().map(ShardId).chain([shard]).collect();
        let mut relatives = Relatives { map: &map, lost, received: BTreeMap::new() };
        if tokio::join!(self.reaches_leader(shard), self.ask_relatives(&mut relatives)).0 {
            return Err(Status::failed_precondition(format!(
                "node {} reaches a leader of shard {shard}: check the links of the control API",
                identity.node
            )));
        }
        let roots = self.parts.addresses.cluster().current().shard_count();
        let lineage = relatives.lineage(shard, roots).map_err(|silent| {
            Status::failed_precondition(format!(
                "shard {silent} shares a split with shard {shard}, and has not confirmed it: start \
                 one of its nodes and try again in 15 s, or give up both shards together"
            ))
        })?;
        if Lineage::decode(&lineage.encode()).is_none() {
            return Err(Status::failed_precondition(format!(
                "the map has conflicting splits of shard {shard}: restore into a new cluster"
            )));
        }

        // The reservation stops all old disks, so each refusal must come before it.
        self.check_place(shard, &lineage).map_err(Status::resource_exhausted)?;
        if self.parts.meter.measure(&self.parts.shards.all()).await?.free == 0 {
            return Err(Status::resource_exhausted("its disk is full"));
        }
        let first_ids = |recovery| {
            let ids = ids_used(shard, &lineage, recovery);
            let ids =
                ids.and_then(|ids| Some((ReplicaId::new(recovery * REPLICA_IDS_SKIPPED)?, ids)));
            ids.ok_or_else(|| {
                Status::failed_precondition(format!(
                    "recoveries have used up the ids of shard {shard}: restore into a new cluster"
                ))
            })
        };
        // The step exceeds that of a recovery which the map has missed.
        let at_least = u64::from(request.known_recovery) + VOTERS_MAX as u64 + 1;
        // For shard 0, the node adds its rank in the map.
        first_ids(at_least + map.nodes.len() as u64)?;
        let recovery = self.parts.editor.reserve_recovery(shard, at_least).await?;
        let (replica, volumes_created) = first_ids(recovery)?;
        let formation = Formation {
            replica,
            membership: Membership::of_voters([replica]),
            replicas: vec![with_id(replica, identity.registration())],
            next_replica: replica.get() + 1,
            level: FormatLevel::HEALING,
            cluster_id: map.cluster,
            lineage: lineage.into(),
        };
        let term = Term::ZERO.after_recovery(recovery);
        let empty = EmptyShard { shard, formation, term, volumes_created };
        self.start_replica(NewReplica::First(Box::new(empty))).await
    }

    fn check_place(&self, shard: ShardId, lineage: &Lineage) -> Result<(), String> {
        let mut others = self.parts.shards.groups();
        others.retain(|it| it.shard() != shard || may_have_data(it.reader()));
        if others.len() >= NODE_REPLICAS_MAX {
            return Err("it has its limit of replicas".to_owned());
        }
        let mut formed = others.iter().map(|it| it.reader()).filter(|it| it.formation().is_some());
        match formed.find(|it| it.lineage().hashes(it.shard()).overlaps(&lineage.hashes(shard))) {
            Some(old) => Err(format!("it keeps an old replica of shard {}", old.shard())),
            None => Ok(()),
        }
    }

    /// The caller may be the one that is cut off.
    async fn reaches_leader(&self, shard: ShardId) -> bool {
        let mut calls = TaskSet::new();
        for grpc in self.parts.addresses.cluster().current().grpc_addresses_of(shard) {
            let Ok(mut client) = self.parts.peers.client(None, &grpc) else { continue };
            let request = v1::MembersRequest { to: self.parts.identity.address(shard) };
            calls.spawn(async move {
                matches!(timeout(CALL_TIMEOUT, client.members(request)).await, Ok(Ok(_)))
            });
        }
        calls.join_all().await.contains(&true)
    }

    /// Asks the replicas on both sides of each split of a lost shard. It needs no leader.
    async fn ask_relatives(&self, relatives: &mut Relatives<'_>) {
        let (identity, config) = (&self.parts.identity, self.parts.addresses.cluster().current());
        let pairs = relatives.map.origins.values().map(|it| [it.parent, it.shard]);
        let near = pairs.filter(|pair| pair.iter().any(|it| relatives.lost.contains(it)));
        let mut calls = TaskSet::new();
        for shard in near.flatten().collect::<BTreeSet<_>>() {
            for grpc in config.grpc_addresses_of(shard) {
                let Ok(mut client) = self.parts.peers.client(None, &grpc) else { continue };
                let (to, node) = (identity.address(shard), identity.node.to_string());
                let request = v1::FormationRequest { to, node, nodes: Vec::new() };
                calls.spawn(async move {
                    let call = client.formation(with_timeout(CALL_TIMEOUT, request));
                    let reply = timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
                    Lineage::decode(&reply.into_inner().formed?.lineage)
                });
            }
        }
        for lineage in calls.join_all().await.into_iter().flatten() {
            let given = lineage.splits().iter().map(|split| (split.origin, &split.ids));
            for (origin, ids) in given.chain(lineage.origin().zip(lineage.received_ids())) {
                let known = relatives.received.entry(origin.shard).or_default();
                *known = known.union(ids);
            }
        }
    }
}

impl Relatives<'_> {
    /// The error is a shard that has exchanged ids with `shard`, and has not named them.
    fn lineage(&self, shard: ShardId, roots: NonZeroU32) -> Result<Lineage, ShardId> {
        let mut lineage = match self.map.origins.get(&shard) {
            // The parent would return, and send callers to a shard that disowns their ids.
            Some(ShardOrigin { parent, .. })
                if !self.received.contains_key(&shard) && !self.lost.contains(parent) =>
            {
                return Err(*parent);
            }
            Some(origin) => Lineage::of_new_shard(*origin, self.received_by(shard)?, roots),
            None => Lineage::default(),
        };
        for origin in self.splits_of(shard) {
            let ids = self.received_by(origin.shard)?;
            lineage.split(Split { origin, index: LogIndex::ZERO, ids }, roots);
        }
        lineage.finish_split();
        Ok(lineage)
    }

    /// Of the ids of a lost shard, only those matter that it has passed on.
    fn received_by(&self, shard: ShardId) -> Result<IdRanges, ShardId> {
        if let Some(ids) = self.received.get(&shard) {
            return Ok(ids.clone());
        }
        let mut ids = self.lost.contains(&shard).then(IdRanges::default).ok_or(shard)?;
        for origin in self.splits_of(shard) {
            ids = ids.union(&self.received_by(origin.shard)?);
        }
        Ok(ids.without(&IdRanges::created_by(shard)))
    }

    /// Oldest first.
    fn splits_of(&self, shard: ShardId) -> Vec<ShardOrigin> {
        let mut splits: Vec<_> =
            self.map.origins.values().filter(|it| it.parent == shard).copied().collect();
        splits.sort_unstable_by_key(|origin| std::cmp::Reverse(origin.first_hash));
        splits
    }
}

/// Whether a replica must not make way for a shard that is formed anew.
pub(crate) fn may_have_data(reader: &nbd_store::ShardReader) -> bool {
    reader.formation().is_some() && !reader.awaits_first_resync()
}

/// A number above the ids that the lost shard has given away, and those that recoveries skipped.
fn ids_used(shard: ShardId, lineage: &Lineage, recovery: u64) -> Option<u32> {
    let given = lineage.splits().iter().flat_map(|split| split.ids.ranges()).map(|it| *it.end());
    let own = given.filter(|id| id.creator() == shard).map(|id| id.0 - VolumeId::new(shard, 0).0);
    let skip = u64::from(VOLUME_IDS_SKIPPED);
    (own.fold(recovery * skip, u64::max) + skip).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lineage_keeps_the_way_to_volumes_beyond_a_second_lost_shard() {
        let [root, middle, last] = [0, 1, 2].map(ShardId);
        let mut map = ClusterMap::default();
        for (shard, parent, first_hash) in [(middle, root, 10), (last, middle, 20)] {
            map.origins.insert(
                shard,
                ShardOrigin { shard, parent, root, first_hash, last_hash: u64::MAX },
            );
        }
        let ids = [VolumeId::new(root, 1 << 30), VolumeId::new(middle, 1)];
        let received = BTreeMap::from([(last, IdRanges::from_iter(ids))]);
        let mut relatives = Relatives { map: &map, lost: [root].into(), received };
        assert_eq!(relatives.lineage(root, NonZeroU32::MIN), Err(middle));

        relatives.lost = [middle].into();
        assert_eq!(relatives.lineage(middle, NonZeroU32::MIN), Err(root));

        relatives.lost.insert(root);
        let [first, second] =
            [root, middle].map(|it| relatives.lineage(it, NonZeroU32::MIN).unwrap());
        let next = |lineage: &Lineage| ids.map(|id| Some(lineage.moved_id(id)?.shard));
        assert_eq!([next(&first), next(&second)], [[Some(middle), None], [Some(last); 2]]);
        assert_eq!((first.hashes(root).last, second.hashes(middle).last), (9, 19));
        assert_eq!(Lineage::decode(&second.encode()), Some(second));
        assert!(ids_used(root, &first, 8) > Some(1 << 30));
        assert_eq!(ids_used(root, &first, 4096), None);
    }
}
