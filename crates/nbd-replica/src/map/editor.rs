//! Changes the map at the leader of shard 0.

use std::sync::Arc;

use nbd_front::RunError;
use nbd_map::MapFollower;
use nbd_model::cluster_map::{MAP_BYTES_MAX, MAP_SHARDS_MAX, NODES_MAX, REPLACE_AFTER_DEFAULT};
use nbd_model::command::encode_set_map;
use nbd_model::{ClusterMap, FormatLevel, Outcome, ShardCopies, Term};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::v1::{self, NotBegun};
use nbd_rpc::{CallRefusal, not_begun};
use nbd_service::LiveCluster;
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status};
use tracing::info;

use super::census::Census;
use super::leader_call::call_leader;
use super::no_map;
use crate::members::cluster_id::FIRST_SHARD;
use crate::members::formation::NodeIdentity;
use crate::other_shards::ShardCaller;
use crate::registry::Replicas;

/// More splits than any lost entries can have ordered.
const SHARD_NUMBERS_SKIPPED: u32 = 10_000;

/// Every node has one, also without a replica of shard 0. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct MapEditor {
    pub(super) identity: Arc<NodeIdentity>,
    pub(super) live: LiveCluster,
    pub(crate) follower: MapFollower,
    /// Tells this process from another one with the same name.
    pub(super) instance: u64,
    pub(super) replicas: Replicas,
    caller: Arc<ShardCaller>,
    /// The last term in which this leader has asked all nodes for their maps. Held during a change.
    asked_in: Arc<Mutex<Option<Term>>>,
}

impl MapEditor {
    pub(crate) fn new(identity: Arc<NodeIdentity>, live: LiveCluster, replicas: Replicas) -> Self {
        Self {
            follower: MapFollower::new(live.clone(), identity.cluster.clone())
                .of_node(identity.to_wire(None)),
            caller: Arc::new(ShardCaller::new(
                identity.cluster.clone(),
                Addresses::new(live.clone()),
            )),
            instance: rand::random(),
            asked_in: Arc::default(),
            identity,
            live,
            replicas,
        }
    }

    /// The group of shard 0, while this node serves as its leader.
    pub(crate) fn leading(&self) -> Option<GroupHandle> {
        let group = &self.replicas.get(FIRST_SHARD)?.group;
        let leads = group.route().borrow().serving;
        leads.then(|| group.clone())
    }

    /// Whether this node answers a call for the leader of shard 0. Otherwise it must forward it.
    pub(crate) fn is_local(&self, to: Option<&v1::ShardAddress>) -> Result<bool, Status> {
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        self.identity.cluster.check_node(&to.cluster)?;
        let leads = self.leading().is_some();
        if to.forwarded && !leads { Err(not_leader()) } else { Ok(leads) }
    }

    /// Makes `call` at the leader of shard 0. The call must be safe to repeat.
    pub(crate) async fn call_leader<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl Fn(Channel, v1::ShardAddress) -> F,
    ) -> Result<Response<T>, Status> {
        call_leader(&self.caller, self.known_leader(), call).await
    }

    /// Commits the result of `change`, unless the log has that map already. Returns its version.
    /// Builds the first map if there is none.
    pub(crate) async fn update(
        &self,
        change: impl FnOnce(&mut ClusterMap) -> Result<(), Status>,
    ) -> Result<u64, Status> {
        let mut asked_in = self.asked_in.lock().await;
        let group = self.leading().ok_or_else(not_leader)?;
        group.barrier().await.map_err(|_| not_leader())?;
        if group.reader().format_level() < FormatLevel::GROWTH {
            return Err(no_map());
        }
        let term = group.status().term;
        if *asked_in != Some(term) {
            // If the shard has lost entries, other nodes have a newer map than its log.
            self.follower.ask_all().await;
            *asked_in = Some(term);
        }
        let stored = self.publish();
        let mut map = match self.live.map() {
            Some(newest) => ClusterMap::clone(&newest),
            None => self.first_map(&group).await?,
        };
        if map.supersedes(FIRST_SHARD, term) {
            return Err(not_leader());
        }
        // The first map of a recovered shard must stop the old group, so it waits for no report.
        let copies = map.copies_of(FIRST_SHARD);
        if copies.recovery < term.recovery() {
            let recovered = ShardCopies { recovery: term.recovery(), is_refilling: true, ..copies };
            map.set_copies(FIRST_SHARD, recovered);
        }
        let version_min = ClusterMap::first_version_in(term);
        if (1..version_min).contains(&map.version) {
            // The lost entries may have given numbers to splits.
            map.next_shard = map.reserve_shard().0.saturating_add(SHARD_NUMBERS_SKIPPED);
        }
        change(&mut map)?;
        self.forget_retired_nodes(&mut map);
        if !self.records_copies(&map) {
            map.copies.clear();
        }
        if stored.as_deref() != Some(&map) || map.version < version_min {
            map.version = map.version.saturating_add(1).max(version_min);
            commit(&group, stored.map_or(0, |old| old.version), &map).await?;
            self.publish();
        }
        Ok(map.version)
    }

    /// Whether `map` has a record of each shard's copies. With manual placement, the file decides.
    pub(crate) fn records_copies(&self, map: &ClusterMap) -> bool {
        // A recovery can lose the raise of the level, and must not erase the records.
        map.placement.follows_map()
            && (self.has_level(FormatLevel::HEALING)
                || self.live.map().is_some_and(|it| !it.copies.is_empty()))
    }

    pub(super) fn has_level(&self, level: FormatLevel) -> bool {
        self.replicas.reader(FIRST_SHARD).is_some_and(|reader| reader.format_level() >= level)
    }

    /// Refuses a call below `level`. `what` names the feature, with its verb: "quotas need".
    pub(super) fn require_level(&self, level: FormatLevel, what: &str) -> Result<(), Status> {
        if self.has_level(level) {
            return Ok(());
        }
        let text = format!("{what} format level {level}: run `nbdctl cluster upgrade`");
        // Programs rely on the problem type `conflict`, which `UpgradeRequired` would change.
        Err(nbd_rpc::conflicting(v1::Conflict::EarlierRelease, text))
    }

    /// Whether the local replica of shard 0 gets each new map.
    pub(super) fn is_current(&self) -> bool {
        let is_copying =
            self.replicas.get(FIRST_SHARD).is_some_and(|it| it.resync.borrow().is_some());
        self.known_leader().is_some() && !is_copying
    }

    /// Passes the map of the local replica of shard 0 on to this process, and returns it.
    pub(super) fn publish(&self) -> Option<Arc<ClusterMap>> {
        let stored = self.replicas.reader(FIRST_SHARD)?.cluster_map()?;
        if stored.version > self.live.map_version() {
            let cluster = &self.identity.cluster;
            self.follower.accept(match cluster.pinned().filter(|_| cluster.is_copy()) {
                Some(id) => self.live.file().map_for_copy(ClusterMap::clone(&stored), id).into(),
                None => Arc::clone(&stored),
            });
        }
        Some(stored)
    }

    fn known_leader(&self) -> Option<String> {
        let route = self.replicas.get(FIRST_SHARD)?.group.route();
        route.borrow().leader.as_ref().map(|leader| leader.grpc.clone())
    }

    async fn first_map(&self, group: &GroupHandle) -> Result<ClusterMap, Status> {
        let cluster = self.identity.cluster.id();
        if cluster.is_none() || !group.reader().is_id_in_all_shards() {
            return Err(no_map());
        }
        let (replace_after, policy) = (REPLACE_AFTER_DEFAULT, self.live.file().policy());
        let mut map = ClusterMap { cluster, replace_after, policy, ..ClusterMap::default() };
        Census::take(&self.identity, &self.live).await?.apply(&mut map);
        Ok(map)
    }

    /// With manual placement, a node has left once neither a shard nor the file lists it.
    fn forget_retired_nodes(&self, map: &mut ClusterMap) {
        if !map.placement.follows_map() {
            let (file, mut nodes) = (self.live.file(), std::mem::take(&mut map.nodes));
            nodes.retain(|name, _| file.node(name).is_some() || map.has_replica_on(name));
            map.nodes = nodes;
        }
    }
}

pub(super) fn not_leader() -> Status {
    not_begun(NotBegun::NotLeader, "this node does not lead shard 0")
}

async fn commit(group: &GroupHandle, expected: u64, map: &ClusterMap) -> Result<(), Status> {
    let command = encode_set_map(expected, map).ok_or_else(|| {
        Status::failed_precondition(format!(
            "the cluster map holds at most {NODES_MAX} nodes and {MAP_SHARDS_MAX} shards, and \
             {MAP_BYTES_MAX} bytes together with its access record, jobs, receivers and quotas"
        ))
    })?;
    match group.run(command).await {
        Ok(Outcome::Done) => {
            info!(version = map.version, nodes = map.nodes.len(), "cluster map committed");
            Ok(())
        }
        Ok(_) => Err(not_begun(NotBegun::NotLeader, "the map has changed meanwhile: ask again")),
        Err(RunError::NotLeader) => Err(not_leader()),
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}
