//! Makes a node with a new disk a voter again.

use nbd_model::{
    Formation, Membership, MembershipChange, Outcome, ReplicaAddresses, ReplicaId, ReplicaInfo,
    ReplicaRegistration, ShardId, encode_register_replica,
};
use nbd_shard::{ReplicaEvent, ReplicaReply};

use super::node::initial_id;
use super::{ReplyTo, ScheduledEvent, World, operator};
use crate::time::{MILLISECOND, Nanos};

/// Interval at which a joining node checks its progress.
const JOIN_INTERVAL: Nanos = 60 * MILLISECOND;

impl World {
    /// Whether a node runs, and all its replicas are voters that are not about to be replaced.
    pub(super) fn is_healthy_member(&self, n: usize) -> bool {
        let Some(running) = &self.nodes[n].running else { return false };
        running.unformed.is_empty()
            && running.groups.iter().all(|(shard, group)| {
                let membership = self.membership(*shard);
                let mine = |id: &ReplicaId| self.replica_nodes.get(&(*shard, *id)) == Some(&n);
                membership.is_some_and(|membership| {
                    membership.is_voter(group.id) && membership.all().filter(mine).count() == 1
                })
            })
    }

    /// Whether every replica has applied the last membership change. Losing a disk earlier can
    /// leave no majority in the membership that the other replicas know.
    pub(super) fn all_know_members(&self) -> bool {
        (0..self.nodes.len()).all(|n| self.knows_members(n))
    }

    /// Whether all replicas of a node have applied the last membership change.
    pub(super) fn knows_members(&self, n: usize) -> bool {
        (0..self.profile.shards).map(ShardId).all(|shard| {
            let group = self.nodes[n].group(shard);
            group.map(|group| group.replica.status().membership) == self.membership(shard)
        })
    }

    /// The membership of a group according to its leader.
    pub(super) fn membership(&self, shard: ShardId) -> Option<Membership> {
        let leader = self.leader_of(shard)?;
        let group = self.nodes[leader].running.as_ref()?.groups.get(&shard)?;
        Some(group.replica.status().membership)
    }

    /// Schedules the next check of whether a node must join.
    pub(super) fn schedule_join(&mut self, n: usize) {
        let incarnation = self.nodes[n].incarnation;
        self.schedule.after(JOIN_INTERVAL, ScheduledEvent::Join { node: n, incarnation });
    }

    /// A node with a new disk takes the next step towards being a voter again.
    pub(super) fn on_join(&mut self, n: usize, incarnation: u32) {
        if self.nodes[n].incarnation != incarnation || self.is_healthy_member(n) {
            return;
        }
        for shard in (0..self.profile.shards).map(ShardId) {
            self.join(n, shard);
        }
        self.schedule_join(n);
    }

    fn join(&mut self, n: usize, shard: ShardId) {
        let Some(leader) = self.leader_of(shard) else { return };
        if self.network.round_trip(n, leader).is_none() {
            return;
        }
        let Some(running) = &self.nodes[n].running else { return };
        let Some(group) = running.groups.get(&shard) else {
            let registration = ReplicaRegistration {
                node: self.nodes[n].name().clone(),
                directory: running.directory,
                addresses: ReplicaAddresses::default(),
            };
            let Some(next) = self.next_replica(leader, shard) else { return };
            let Ok(command) = encode_register_replica(&registration, next) else { return };
            self.propose(leader, shard, command, ReplyTo::Member { node: n });
            return;
        };
        let id = group.id;
        let Some(membership) = self.membership(shard) else { return };
        let old = membership
            .all()
            .find(|other| *other != id && self.replica_nodes.get(&(shard, *other)) == Some(&n));
        let change = if !membership.contains(id) {
            if shard == operator::SHARD && self.nemesis.removed.contains(&id) {
                // A real node never joins again under a removed id. This one gets a new disk.
                return;
            }
            MembershipChange::AddLearner(id)
        } else if let Some(old) = old {
            if !self.has_caught_up(leader, shard, id) {
                return;
            }
            MembershipChange::Remove(old)
        } else if membership.is_voter(id) {
            return;
        } else {
            MembershipChange::AddVoter(id)
        };
        self.step(
            leader,
            shard,
            ReplicaEvent::ChangeMembership(change, ReplyTo::Member { node: n }),
        );
    }

    /// The replica id that the leader would assign next.
    fn next_replica(&self, leader: usize, shard: ShardId) -> Option<ReplicaId> {
        let group = self.nodes[leader].running.as_ref()?.groups.get(&shard)?;
        ReplicaId::new(group.reader.formation()?.next_replica)
    }

    fn has_caught_up(&self, leader: usize, shard: ShardId, id: ReplicaId) -> bool {
        let running = self.nodes[leader].running.as_ref();
        let Some(group) = running.and_then(|r| r.groups.get(&shard)) else { return false };
        let status = group.replica.status();
        let peer = status.peers.iter().find(|peer| peer.replica == id);
        peer.is_some_and(|peer| peer.active && peer.matched.0 + 20 >= status.committed.0)
    }

    pub(super) fn on_member_answer(&mut self, n: usize, answer: ReplicaReply) {
        let ReplicaReply::Outcome(Outcome::ReplicaRegistered(info)) = answer else { return };
        let shards: Vec<ShardId> = match &self.nodes[n].running {
            Some(running) if running.directory == info.directory => {
                running.unformed.keys().copied().collect()
            }
            _ => return,
        };
        // A directory can have a different id in each shard. Find the shard that assigned this id.
        let Some(shard) = shards.into_iter().find(|shard| self.knows(*shard, &info)) else {
            return;
        };
        let members = (0..self.profile.nodes).map(initial_id);
        // The real leader sends this list in its reply to a join request.
        let leader = self.leader_of(shard).and_then(|leader| self.reader(leader, shard));
        let replicas = leader.map_or_else(|| vec![(*info).clone()], |reader| reader.replicas());
        let formation = Formation {
            replica: info.id,
            membership: Membership::of_voters(members),
            replicas,
            next_replica: info.id.get() + 1,
            level: self.level_of(shard).unwrap_or_else(|| self.profile.first_level()),
            cluster_id: None,
            lineage: std::sync::Arc::default(),
        };
        self.count("replicas joined");
        self.form_as(n, shard, &formation, false);
    }

    fn knows(&self, shard: ShardId, info: &ReplicaInfo) -> bool {
        let leader = self.leader_of(shard);
        let running = leader.and_then(|leader| self.nodes[leader].running.as_ref());
        let group = running.and_then(|running| running.groups.get(&shard));
        group.is_some_and(|group| group.reader.replicas().contains(info))
    }
}
