//! The configuration that is in effect. A [reload](super::Reloader) or a new map can replace it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use nbd_model::cluster_map::MAP_SHARDS_MAX;
use nbd_model::{ClusterId, ClusterMap, NodeName, ReplicaAddresses, ShardId, ShardOrigin};
use tokio::sync::watch;

use super::ClusterConfig;
use crate::HostPort;

/// The current configuration of a process. Clones share it.
///
/// Each read takes a lock briefly, so keep reads off the path of I/O requests.
#[derive(Debug, Clone)]
pub struct LiveCluster {
    /// Notifies only if the configuration in effect changes.
    state: watch::Sender<State>,
    seen: watch::Receiver<State>,
    /// Notifies of each new map.
    maps: watch::Sender<()>,
}

/// Returns the cluster ID that the process uses, once it knows one.
pub type IdSource = Box<dyn Fn() -> Option<ClusterId> + Send + Sync>;

struct State {
    file: Arc<ClusterConfig>,
    map: Option<Arc<ClusterMap>>,
    /// The splits that shards have reported to this process. The map lists them a little later.
    splits: BTreeMap<ShardId, ShardOrigin>,
    /// Nodes that answer elsewhere: their addresses in the map, and their present ones.
    moved: BTreeMap<NodeName, (ReplicaAddresses, ReplicaAddresses)>,
    /// The addresses of `--join`.
    seeds: Vec<HostPort>,
    /// Follows from `file`, `map`, `splits` and `moved`.
    config: Arc<ClusterConfig>,
    /// The registration of such a node ends manual placement.
    is_joining_node: bool,
    reload_error: Option<String>,
    id_source: OnceLock<IdSource>,
}

impl State {
    fn follows_map(&self) -> bool {
        self.is_joining_node || self.map.as_ref().is_some_and(|map| map.placement.follows_map())
    }

    /// Updates the configuration in effect, and returns whether it has changed.
    fn combine(&mut self) -> bool {
        let mut map = self.map.clone().filter(|_| self.follows_map() || self.file.has_joined());
        self.moved.retain(|name, (mapped, present)| {
            let node = map.as_mut().and_then(|map| Arc::make_mut(map).nodes.get_mut(name));
            let node = node.filter(|node| node.addresses == *mapped && mapped != present);
            node.map(|node| node.addresses = present.clone()).is_some()
        });
        let mut new =
            map.map_or_else(|| Arc::clone(&self.file), |map| self.file.overlaid(&map).into());
        if !self.splits.is_empty() {
            new = Arc::unwrap_or_clone(new).with_splits(self.splits.values().copied()).into();
        }
        std::mem::replace(&mut self.config, new) != self.config
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("config", &self.config).finish_non_exhaustive()
    }
}

impl LiveCluster {
    /// Starts with `config`, and without a map.
    #[must_use]
    pub fn fixed(config: ClusterConfig) -> Self {
        let config = Arc::new(config);
        let (state, seen) = watch::channel(State {
            file: Arc::clone(&config),
            map: None,
            splits: BTreeMap::new(),
            moved: BTreeMap::new(),
            seeds: Vec::new(),
            config,
            is_joining_node: false,
            reload_error: None,
            id_source: OnceLock::new(),
        });
        Self { state, seen, maps: watch::Sender::new(()) }
    }

    /// For a node with `--join`, which follows the map even before placement has left manual.
    #[must_use]
    pub fn of_joining_node(config: ClusterConfig, map: ClusterMap) -> Self {
        let live = Self::fixed(config);
        live.state.send_modify(|state| state.is_joining_node = true);
        live.offer(map.into());
        live
    }

    /// Makes reloads refuse a `cluster_id` other than that of `source`. Only the first call counts.
    pub fn set_id_source(&self, source: IdSource) {
        let _ = self.state.borrow().id_source.set(source);
    }

    /// The file, overlaid with the map unless placement is manual.
    #[must_use]
    pub fn current(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.state.borrow().config)
    }

    /// The file alone. With `--join`, the configuration at the start.
    #[must_use]
    pub fn file(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.state.borrow().file)
    }

    /// The newest cluster map that this process has seen.
    #[must_use]
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.state.borrow().map.clone()
    }

    /// The version of [`Self::map`]; 0 without one.
    #[must_use]
    pub fn map_version(&self) -> u64 {
        self.map().map_or(0, |map| map.version)
    }

    /// Whether the map, and not the file, says where the replicas are.
    #[must_use]
    pub fn follows_map(&self) -> bool {
        self.state.borrow().follows_map()
    }

    /// Takes `map` if it is the newest, and returns whether it is. The caller has checked that the
    /// map belongs to this cluster.
    pub fn offer(&self, map: Arc<ClusterMap>) -> bool {
        let mut is_newest = false;
        self.state.send_if_modified(|state| {
            is_newest = state.map.as_ref().is_none_or(|old| old.version < map.version);
            if is_newest {
                // A recovery can lose a split. If the parent still has it, it names it again.
                let known = |shard| state.map.as_ref().map_or(0, |it| it.copies_of(shard).recovery);
                state.splits.retain(|_, it| map.copies_of(it.parent).recovery <= known(it.parent));
                state.map = Some(map);
            }
            is_newest && state.combine()
        });
        self.maps.send_if_modified(|()| is_newest)
    }

    /// Adds the shard of a split, which its parent has named. Callers thus reach it although the
    /// map is stale, or shard 0 is down.
    pub fn learn_split(&self, origin: ShardOrigin) {
        self.state.send_if_modified(|state| {
            let is_new = state.config.shard_map().nodes_of(origin.shard).is_none()
                && state.splits.len() < MAP_SHARDS_MAX;
            is_new && state.splits.insert(origin.shard, origin).is_none() && state.combine()
        });
    }

    /// Uses `addresses` for a node of the map, until its entry changes. That needs a leader of
    /// shard 0, whose voters must first find each other. Returns whether this is a change.
    pub fn learn_addresses(&self, node: &NodeName, addresses: &ReplicaAddresses) -> bool {
        self.state.send_if_modified(|state| {
            let Some(entry) = state.map.as_ref().and_then(|map| map.nodes.get(node)) else {
                return false;
            };
            let change = (entry.addresses.clone(), addresses.clone());
            if state.moved.get(node).map_or(&entry.addresses, |it| &it.1) == addresses {
                return false;
            }
            state.moved.insert(node.clone(), change);
            state.combine()
        })
    }

    /// Whether [`Self::learn_addresses`] overrides the map for any node.
    #[must_use]
    pub fn has_moved_nodes(&self) -> bool {
        !self.state.borrow().moved.is_empty()
    }

    /// The gRPC addresses that [`Self::learn_addresses`] puts in place of those of the map.
    #[must_use]
    pub fn moved_addresses(&self) -> Vec<String> {
        self.state.borrow().moved.values().map(|(_, new)| new.grpc.clone()).collect()
    }

    /// Remembers the addresses of `--join`, for a time when those of the map fail.
    pub fn set_seeds(&self, seeds: Vec<HostPort>) {
        self.state.send_if_modified(|state| {
            state.seeds = seeds;
            false
        });
    }

    /// See [`Self::set_seeds`].
    #[must_use]
    pub fn seeds(&self) -> Vec<HostPort> {
        self.state.borrow().seeds.clone()
    }

    /// Waits for a map that is newer than `version`. Cancel safe.
    pub async fn map_after(&self, version: u64) -> Arc<ClusterMap> {
        let mut maps = self.maps.subscribe();
        loop {
            if let Some(map) = self.map().filter(|map| map.version > version) {
                return map;
            }
            // The wait cannot fail, because `self` has a sender.
            let _ = maps.changed().await;
        }
    }

    /// Why the last reload failed. `None` if it succeeded, or if there was none.
    #[must_use]
    pub fn reload_error(&self) -> Option<String> {
        self.state.borrow().reload_error.clone()
    }

    /// Waits for a configuration that this handle has not returned from here yet. Cancel safe.
    pub async fn changed(&mut self) -> Arc<ClusterConfig> {
        // The wait cannot fail, because `self` has a sender.
        let _ = self.seen.changed().await;
        self.current()
    }

    pub(super) fn known_id(&self) -> Option<ClusterId> {
        self.state.borrow().id_source.get()?()
    }

    /// Records the new file of a reload, or why the reload failed.
    pub(super) fn reloaded(&self, result: Result<ClusterConfig, String>) {
        self.state.send_if_modified(|state| {
            state.reload_error = result.map(|file| state.file = Arc::new(file)).err();
            state.combine()
        });
    }
}
