//! Reads the stores of all running nodes after each step, and checks how their replicas change.
//!
//! The replica with the highest applied index shows the committed members of its shard. Zones and
//! capacities come from the scenario, so no check relies on a report.

mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_model::{
    ClusterMap, Formation, Lineage, LogIndex, MapNode, Move, MoveReason, NodeName, ReplicaId,
    ShardId, Term,
};
use nbd_replica::ReplicaView;
use nbd_sim::time::{SECOND, SimTime};
use nbd_store::ShardReader;
use tokio::sync::oneshot;
use tracing::info;

use super::{BALLAST_MIB, REPLACE_AFTER, Site};
use crate::incidents::FILLED;
use crate::records::Records;
use crate::scenario::Profile;
use crate::world::STEP;

/// Interval at which a node lists its replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Faults can delay the commit of a leader's decision by this much.
const DECISION_AGE_MAX: u64 = 8 * SECOND;

/// The planner misses a node after this time.
const SILENT_AFTER: u64 = 12 * SECOND;

pub(crate) struct Census {
    sites: Vec<Site>,
    now: SimTime,
    /// The replicas of each running node.
    pub(crate) readers: BTreeMap<usize, Vec<ShardReader>>,
    /// The shards that each running node serves, with its terms.
    pub(crate) leaders: BTreeMap<usize, Vec<(ShardId, Term)>>,
    /// When each node last started or ended.
    switched_at: BTreeMap<usize, SimTime>,
    shards: BTreeMap<ShardId, Shard>,
    /// Each replica that has ever existed.
    copies: BTreeMap<(ShardId, ReplicaId), ReplicaCopy>,
    /// The replica that each disk had when its node last ran.
    stored: BTreeMap<(usize, ShardId), ReplicaId>,
    map: Option<Arc<ClusterMap>>,
    /// When a split last got its number, or a replica applied a split or was created by one.
    split_stepped_at: Option<SimTime>,
    has_ended: bool,
}

/// The committed state of a shard.
#[derive(Clone)]
struct Shard {
    applied: LogIndex,
    members: Members,
    lineage: Arc<Lineage>,
    /// The names of its volumes.
    names: BTreeSet<Arc<str>>,
    changed_at: SimTime,
    /// An index at which the present voters are in effect.
    voters_since: LogIndex,
    /// An index from before the running move.
    before_move: LogIndex,
    /// When the nodes of most voters last ran, and when they last did not.
    majority_at: SimTime,
    minority_at: SimTime,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Members {
    /// The machine of each voter and learner, and of the target of the move.
    nodes: BTreeMap<ReplicaId, usize>,
    voters: Vec<ReplicaId>,
    running: Option<Move>,
}

struct ReplicaCopy {
    node: usize,
    /// The highest index that the replica has ever applied.
    applied: LogIndex,
    advanced_at: SimTime,
    /// The end of the last pause that was long enough for a repair.
    returned_at: Option<SimTime>,
    is_lost: bool,
}

/// Shows a node to the census until it is dropped. A reader must not outlive its process, because
/// it keeps the database open.
pub(crate) struct Presence<'a> {
    pub(crate) records: &'a Records,
    pub(crate) node: usize,
}

impl Presence<'_> {
    /// Begins when the node's start has sent the view.
    pub(crate) async fn show(&self, view: oneshot::Receiver<ReplicaView>) -> Infallible {
        let view = view.await;
        let scenario = &self.records.scenario;
        while let Ok(view) = &view
            && (scenario.grows() || scenario.groups || scenario.profile == Profile::Jobs)
        {
            self.records.census.lock().set_readers(self.node, Some(view.readers()));
            self.records.census.lock().leaders.insert(self.node, view.led_shards());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }
}

impl Drop for Presence<'_> {
    fn drop(&mut self) {
        self.records.census.lock().set_readers(self.node, None);
        self.records.census.lock().leaders.remove(&self.node);
    }
}

impl Census {
    pub(crate) const fn new(sites: Vec<Site>) -> Self {
        Self {
            sites,
            now: SimTime(0),
            readers: BTreeMap::new(),
            leaders: BTreeMap::new(),
            switched_at: BTreeMap::new(),
            shards: BTreeMap::new(),
            copies: BTreeMap::new(),
            stored: BTreeMap::new(),
            map: None,
            split_stepped_at: None,
            has_ended: false,
        }
    }

    /// The entry of a node in the committed map.
    pub(crate) fn entry(&self, node: usize) -> Option<&MapNode> {
        self.map.as_ref()?.nodes.iter().find(|(name, _)| machine(name) == node).map(|it| it.1)
    }

    pub(crate) fn map_version(&self) -> u64 {
        self.map.as_ref().map_or(0, |map| map.version)
    }

    /// All shards in order, also those whose split has had no checkpoint yet.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        let splits = self.shards.values().flat_map(|shard| shard.lineage.splits());
        let all = splits.map(|split| split.origin.shard).chain(self.shards.keys().copied());
        all.collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(crate) fn is_splitting(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|it| it.lineage.running_split().is_some())
    }

    pub(crate) const fn split_stepped_at(&self) -> Option<SimTime> {
        self.split_stepped_at
    }

    /// The replica of a running node. Drop it before the next step.
    pub(crate) fn reader(&self, node: usize, shard: ShardId) -> anyhow::Result<ShardReader> {
        let found = self.readers.get(&node).into_iter().flatten().find(|it| it.shard() == shard);
        found.cloned().with_context(|| format!("node {node} runs no replica of shard {shard}"))
    }

    /// Ends all checks. They assume that committed entries stay, which a recovery does not keep.
    pub(crate) const fn end(&mut self) {
        self.has_ended = true;
    }

    /// The machine of each member of a shard.
    pub(crate) fn members(&self, shard: ShardId) -> BTreeMap<ReplicaId, usize> {
        self.shards.get(&shard).map(|it| it.members.nodes.clone()).unwrap_or_default()
    }

    pub(crate) fn has_replica(&self, node: usize, shard: ShardId) -> bool {
        self.stored.contains_key(&(node, shard))
    }

    /// Whether a shard has three voters and no other member, and the map lists them.
    pub(crate) fn is_steady(&self, id: ShardId) -> bool {
        let (Some(shard), Some(map)) = (self.shards.get(&id), &self.map) else { return false };
        let listed: BTreeSet<_> = map.shards.get(&id).into_iter().flatten().map(machine).collect();
        let Members { nodes, voters, .. } = &shard.members;
        voters.len() == 3 && nodes.len() == 3 && listed == nodes.values().copied().collect()
    }

    /// Whether each shard keeps a majority without the disk of `node`, also after its next change.
    pub(crate) fn can_spare(&self, node: usize) -> bool {
        self.shards.iter().all(|(&shard, Shard { members, lineage, voters_since, .. })| {
            // A voter that has not stored a split may pass it by a resync, and so lose its copy.
            let is_unborn = lineage
                .running_split()
                .is_some_and(|split| !self.shards.contains_key(&split.origin.shard));
            let mut others = members.voters.iter().filter(|id| members.nodes[id] != node);
            if is_unborn || others.any(|id| !self.copies.contains_key(&(shard, *id))) {
                return members.nodes.values().all(|other| *other != node);
            }
            let copies = members.nodes.keys().filter_map(|id| self.copies.get(&(shard, *id)));
            let mut lost = copies.filter(|copy| copy.is_lost);
            if members.voters.iter().any(|id| members.nodes[id] == node) {
                let copy = |id: &ReplicaId| &self.copies[&(shard, *id)];
                // The leader may remove such a voter before it misses the lost disk.
                let leaves = |id: &ReplicaId| {
                    members.running.is_some_and(|step| {
                        let is_silent = self.now >= copy(id).advanced_at.plus(SECOND);
                        step.old == *id && (members.voters.contains(&step.new) || is_silent)
                    })
                };
                // A voter without the last change needs a majority of the earlier voters.
                let others = members.voters.iter().filter(|id| members.nodes[id] != node);
                let staying = others.filter(|id| !leaves(id) && copy(id).applied >= *voters_since);
                return staying.count() >= 2 && lost.next().is_none();
            }
            // A learner may become a voter, so it must take the place of each lost replica.
            let replaced = members.running.map_or(node, |step| members.nodes[&step.old]);
            members.nodes.values().all(|other| *other != node)
                || lost.all(|it| it.node == replaced && self.now >= it.advanced_at.plus(2 * SECOND))
        })
    }

    pub(crate) fn lose_disk(&mut self, node: usize) {
        self.stored.retain(|(other, _), _| *other != node);
        self.copies.values_mut().for_each(|copy| copy.is_lost |= copy.node == node);
    }

    /// Whether more than a third of the map's nodes have been down for this long. Replaced and
    /// leaving nodes do not count.
    pub(crate) fn are_many_down_for(&self, duration: u64) -> bool {
        let Some(map) = &self.map else { return false };
        let (mut down, up): (Vec<_>, Vec<_>) =
            map.nodes.iter().partition(|(name, _)| self.is_down_for(machine(name), duration));
        down.retain(|(name, node)| !node.is_leaving && map.has_replica_on(name));
        2 * down.len() > up.len()
    }

    /// The nodes of the shards whose members have changed in the last step. The newest member
    /// appears twice, because most steps of a move depend on it.
    pub(crate) fn just_changed(&self) -> Vec<usize> {
        let changed = self.shards.values().filter(|shard| shard.changed_at == self.now);
        let nodes = changed.map(|shard| shard.members.nodes.values().copied());
        nodes.flat_map(|nodes| nodes.clone().chain(nodes.rev().take(1))).collect()
    }

    /// Whether no members have changed for this long.
    pub(crate) fn has_rested(&self, duration: u64) -> bool {
        self.shards.values().all(|shard| self.now >= shard.changed_at.plus(duration))
    }

    /// Checks that each shard has three zones, and that all splits and removals are complete.
    pub(crate) fn check_settled(&self) -> anyhow::Result<()> {
        self.check_splits_ended()?;
        for (&id, Shard { members, .. }) in &self.shards {
            let zones: BTreeSet<_> = members.nodes.values().map(|node| self.zone(*node)).collect();
            ensure!(self.is_steady(id) && zones.len() == 3, "shard {id} has {members:?}");
        }
        for (node, readers) in &self.readers {
            for shard in readers.iter().map(ShardReader::shard) {
                let is_member = self.members(shard).values().any(|other| other == node);
                ensure!(is_member, "node {node} keeps a removed replica of shard {shard}");
            }
        }
        for (name, node) in self.map.iter().flat_map(|map| &map.nodes) {
            ensure!(!node.is_leaving, "the removal of node {name} has not ended");
        }
        Ok(())
    }

    /// Checks all changes since the last call.
    pub(crate) fn take(&mut self, now: SimTime) -> anyhow::Result<()> {
        if self.has_ended || self.sites.is_empty() {
            return Ok(());
        }
        self.now = now;
        let mut ahead = Vec::new();
        for (&node, readers) in &self.readers {
            for reader in readers {
                let (shard, applied) = (reader.shard(), reader.applied());
                let known = self.stored.get(&(node, shard)).map(|id| &self.copies[&(shard, *id)]);
                if known.is_none_or(|copy| copy.applied != applied) {
                    ahead.extend(reader.formation().map(|it| (node, reader.clone(), it)));
                }
            }
        }
        for (node, reader, formation) in &ahead {
            self.check_apart(*node, reader)?;
            self.follow_copy(*node, reader, formation.replica)?;
        }
        for (_, reader, formation) in &ahead {
            self.follow_shard(reader, formation)
                .with_context(|| format!("shard {}", reader.shard()))?;
        }
        for Shard { members, majority_at, minority_at, .. } in self.shards.values_mut() {
            let runs = |id: &&ReplicaId| self.readers.contains_key(&members.nodes[id]);
            let has_majority =
                2 * members.voters.iter().filter(runs).count() > members.voters.len();
            *(if has_majority { majority_at } else { minority_at }) = now;
        }
        self.check_deletions()
    }

    fn set_readers(&mut self, node: usize, readers: Option<Vec<ShardReader>>) {
        if self.readers.remove(&node).is_some() != readers.is_some() {
            self.switched_at.insert(node, self.now);
        }
        self.readers.extend(readers.map(|readers| (node, readers)));
    }

    fn follow_copy(
        &mut self,
        node: usize,
        reader: &ShardReader,
        id: ReplicaId,
    ) -> anyhow::Result<()> {
        let (shard, applied, now) = (reader.shard(), reader.applied(), self.now);
        self.stored.insert((node, shard), id);
        let new =
            ReplicaCopy { node, applied, advanced_at: now, returned_at: None, is_lost: false };
        let is_born = reader.lineage().origin().is_some_and(|origin| {
            !self.copies.contains_key(&(shard, id)) && self.is_splitting(origin.parent)
        });
        if is_born || reader.has_unstored_split() {
            self.split_stepped_at = Some(now);
        }
        let copy = self.copies.entry((shard, id)).or_insert(new);
        ensure!(copy.node == node && !copy.is_lost, "node {node} has formed shard {shard} again");
        if applied > copy.applied {
            if now >= copy.advanced_at.plus(REPLACE_AFTER) {
                copy.returned_at = Some(now);
            }
            (copy.applied, copy.advanced_at) = (applied, now);
        }
        Ok(())
    }

    fn follow_shard(&mut self, reader: &ShardReader, formation: &Formation) -> anyhow::Result<()> {
        let (id, applied, now) = (reader.shard(), reader.applied(), self.now);
        if self.shards.get(&id).is_some_and(|shard| applied <= shard.applied) {
            return Ok(());
        }
        if let Some(map) = reader.cluster_map() {
            if self.map.as_ref().is_some_and(|old| old.next_shard != map.next_shard) {
                self.split_stepped_at = Some(now);
            }
            self.map = Some(map);
        }
        let (volumes, lineage) = (reader.volumes(), reader.lineage());
        self.check_catalogue(reader, &volumes)?;
        let replacements = reader.replacements();
        ensure!(replacements.len() <= 1, "two moves run at once: {replacements:?}");
        let members = Members::new(formation, reader.running_move());
        let shard = self.shards.entry(id).or_insert_with(|| Shard {
            applied,
            members: members.clone(),
            lineage: Arc::default(),
            names: BTreeSet::new(),
            changed_at: now,
            voters_since: applied,
            before_move: applied,
            majority_at: now,
            minority_at: now,
        });
        let applied_before = std::mem::replace(&mut shard.applied, applied);
        shard.names = volumes.into_iter().map(|volume| volume.name).collect();
        if shard.lineage.splits().len() != lineage.splits().len() {
            info!(shard = %id, split = ?lineage.splits().last(), %now, "split applied");
            self.split_stepped_at = Some(now);
        }
        let lineage_before = std::mem::replace(&mut shard.lineage, lineage);
        if shard.members == members {
            return Ok(());
        }
        info!(shard = %id, ?members, %now, "members changed");
        let before = shard.clone();
        let begun = members.running.filter(|step| before.members.running != Some(*step));
        if begun.is_some() {
            shard.before_move = applied_before;
        }
        if before.members.voters != members.voters {
            shard.voters_since = applied;
        }
        (shard.members, shard.changed_at) = (members.clone(), now);
        if let Some(split) = lineage_before.running_split() {
            let new = self.shards.get(&split.origin.shard);
            let has_committed = new.is_some_and(|new| new.applied > split.index);
            ensure!(has_committed, "the members have changed before the new shard had a leader");
        }
        if let Some(step) = begun {
            self.check_target(&members, step)?;
            self.check_cause(id, step)?;
        }
        if let Some(step) = before.members.running {
            self.check_swap(id, &before, &members, step)?;
        }
        // A shard that loses a member in another way than by a recovery would want fewer voters.
        let nodes: BTreeSet<_> = members.nodes.values().collect();
        ensure!(nodes.len() >= 3, "fewer than three nodes have a member: {members:?}");
        Ok(())
    }

    /// A move needs a free zone, and room beside the replicas that its target has or is getting.
    fn check_target(&self, members: &Members, step: Move) -> anyhow::Result<()> {
        let (from, to) = (members.nodes[&step.old], members.nodes[&step.new]);
        for other in members.nodes.values().filter(|node| ![from, to].contains(node)) {
            ensure!(self.zone(*other) != self.zone(to), "nodes {other} and {to} share a zone");
        }
        let shards = self.shards.values();
        let hosted = shards.filter(|it| it.members.nodes.values().any(|node| *node == to));
        let ballast = hosted.flat_map(|it| &it.names).filter(|it| it.starts_with(FILLED)).count();
        let percent = ballast as u64 * BALLAST_MIB * 100 / self.sites[to - 1].room.mebibytes();
        let is_urgent = matches!(step.reason, MoveReason::Repair | MoveReason::Removal);
        let limit = if is_urgent { 91 } else { 85 };
        ensure!(percent < limit, "a move overfills node {to}, to at least {percent} %");
        Ok(())
    }

    /// A repair needs a silent replica, and no move begins while many nodes are silent.
    fn check_cause(&self, shard: ShardId, step: Move) -> anyhow::Result<()> {
        let is_recent = |time: SimTime| self.now < time.plus(DECISION_AGE_MAX);
        let minority_at = self.shards[&shard].minority_at;
        if step.reason == MoveReason::Repair
            && let Some(old) = self.copies.get(&(shard, step.old))
        {
            let is_silent = self.now >= old.advanced_at.plus(REPLACE_AFTER);
            let was_silent = old.returned_at.is_some_and(|at| is_recent(at.max(minority_at)));
            ensure!(is_silent || was_silent, "a repair replaces the live node {}", old.node);
        }
        let is_halted = step.reason != MoveReason::Removal
            && self.are_many_down_for(SILENT_AFTER + DECISION_AGE_MAX);
        ensure!(!is_halted || is_recent(minority_at), "a move begins while many nodes are down");
        Ok(())
    }

    /// The old voter goes only after the copy. A dead one goes before the promotion.
    fn check_swap(
        &self,
        shard: ShardId,
        before: &Shard,
        after: &Members,
        Move { old, new, .. }: Move,
    ) -> anyhow::Result<()> {
        let (voted, votes) = (&before.members.voters, &after.voters);
        let (is_promoted, from) =
            (votes.contains(&new) && !voted.contains(&new), before.members.nodes[&old]);
        if is_promoted || voted.contains(&old) && !votes.contains(&old) {
            let copy = self.copies.get(&(shard, new));
            let has_copy = copy.is_some_and(|copy| copy.applied >= before.before_move);
            ensure!(has_copy, "the voters became {votes:?} before replica {new} had its copy");
        }
        if is_promoted && self.now >= before.minority_at.plus(DECISION_AGE_MAX) {
            let is_dead = votes.contains(&old) && self.is_down_for(from, DECISION_AGE_MAX);
            ensure!(!is_dead, "replica {new} was promoted beside the dead voter {old}");
        }
        Ok(())
    }

    /// A node deletes only a removed replica, and only if a majority could confirm the removal.
    fn check_deletions(&mut self) -> anyhow::Result<()> {
        let is_deleted = |(node, shard): &(usize, ShardId), _: &mut ReplicaId| {
            self.readers.get(node).is_some_and(|all| all.iter().all(|it| it.shard() != *shard))
        };
        for ((node, id), replica) in self.stored.extract_if(.., is_deleted) {
            info!(node, shard = %id, %replica, now = %self.now, "replica deleted");
            let (shard, started_at) = (&self.shards[&id], self.switched_at[&node]);
            // A replica that is missing at the start was deleted by the previous process.
            let had_majority = shard.majority_at >= started_at || self.now == started_at.plus(STEP);
            ensure!(
                !shard.members.nodes.contains_key(&replica) && had_majority,
                "node {node} deleted replica {replica} of shard {id} without a confirmed removal"
            );
        }
        Ok(())
    }

    pub(crate) fn is_down_for(&self, node: usize, duration: u64) -> bool {
        !self.readers.contains_key(&node)
            && self.switched_at.get(&node).is_some_and(|at| self.now >= at.plus(duration))
    }

    fn zone(&self, node: usize) -> char {
        self.sites[node - 1].zone
    }
}

impl Members {
    fn new(formation: &Formation, running: Option<Move>) -> Self {
        let Formation { membership, replicas, .. } = formation;
        let counts = |id| membership.contains(id) || running.is_some_and(|step| step.new == id);
        let members = replicas.iter().filter(|info| counts(info.id));
        let nodes = members.map(|info| (info.id, machine(&info.node))).collect();
        Self { nodes, voters: membership.voters().iter().copied().collect(), running }
    }
}

/// Later nodes on a machine have a suffix, as in `n2-9`.
pub(crate) fn machine(node: &NodeName) -> usize {
    node.as_str()[1..]
        .split('-')
        .next()
        .and_then(|it| it.parse().ok())
        .expect("a node is named after its machine")
}
