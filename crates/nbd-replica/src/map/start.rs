//! Finds the map with which a node starts. It decides which shards the store opens with.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nbd_log::io::{Disk, FileDisk};
use nbd_map::MapFollower;
use nbd_model::{ClusterId, ClusterMap};
use nbd_rpc::KnownCluster;
use nbd_service::workers::run_blocking;
use nbd_store::{AssignedIdFile, Identity, MapFile};
use tracing::warn;

use crate::{Config, InvalidConfig, StartError};

/// What a data directory says before its store opens. The store reports unreadable files later.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(super) identity: Option<Identity>,
    /// The ID of a restored copy.
    pub(super) assigned_id: Option<ClusterId>,
    pub(super) map: Option<ClusterMap>,
    is_damaged: bool,
}

impl Stored {
    /// Reads `disk`, or else the directory `path`. A start that is refused must not create it.
    pub(crate) async fn read(disk: Option<Arc<dyn Disk>>, path: &Path) -> Result<Self, StartError> {
        let path = path.to_owned();
        run_blocking(move || {
            if disk.is_none() && !path.exists() {
                return Ok(Self::default());
            }
            let disk = open(disk, path)?;
            let map = MapFile::new(Arc::clone(&disk)).read().inspect_err(|error| {
                warn!(%error, "cannot read the file map: asking the other nodes");
            });
            Ok(Self {
                identity: Identity::peek(&*disk).ok().flatten(),
                assigned_id: AssignedIdFile::new(disk).read().ok().flatten(),
                is_damaged: map.is_err(),
                map: map.ok().flatten(),
            })
        })
        .await
    }

    /// Puts the stored map into effect. A map with manual placement waits for [`Self::confirm`].
    pub(crate) fn load(&mut self, config: &Config) {
        if let Some(id) = self.assigned_id {
            self.map = self.map.take().map(|map| config.cluster.map_for_copy(map, id));
        }
        if let Some(map) = self.map.take_if(|map| map.placement.follows_map()) {
            config.live.offer(map.into());
        }
    }

    /// Whether only other nodes can tell if the file still says where the replicas are.
    pub(crate) fn must_ask(&self, config: &Config) -> bool {
        let is_empty = self.identity.is_none();
        !config.live.follows_map() && (is_empty || self.is_damaged || config.shards.is_empty())
    }

    /// With manual placement, the file says where the shards are, but must not change their number.
    /// Other nodes cannot object if their files have the same change.
    pub(crate) fn check_shard_count(&self, config: &Config) -> Result<(), InvalidConfig> {
        let configured = config.cluster.shard_count().get() as usize;
        match self.map.as_ref().map(ClusterMap::roots) {
            Some(mapped) if mapped != configured => {
                Err(InvalidConfig::ShardCount { configured, mapped })
            }
            _ => Ok(()),
        }
    }

    /// Compares the map with the ID that the store has. A node without replicas gets its ID here.
    pub(crate) fn confirm(&mut self, config: &Config, known: &KnownCluster) -> Result<(), String> {
        let map = config.live.map();
        if let Some((mapped, own)) = map.as_ref().and_then(|map| map.cluster).zip(known.id())
            && mapped != own
        {
            return Err(format!(
                "the cluster map has the cluster ID {mapped}, but the node has {own}: check the \
                 data directory, cluster_id and the addresses of the other nodes"
            ));
        }
        let follower = MapFollower::new(config.live.clone(), known.clone());
        map.into_iter().chain(self.map.take().map(Arc::new)).for_each(|map| follower.accept(map));
        Ok(())
    }
}

/// The file `map` of a directory whose store is open.
pub(crate) async fn open_disk(
    disk: Option<Arc<dyn Disk>>,
    path: &Path,
) -> Result<Arc<dyn Disk>, StartError> {
    let path = path.to_owned();
    run_blocking(move || open(disk, path)).await
}

/// Asks the nodes of the file for the map, once.
pub(crate) async fn ask_others(config: &Config) {
    MapFollower::new(config.live.clone(), config.expected_cluster()).ask_all().await;
}

fn open(disk: Option<Arc<dyn Disk>>, path: PathBuf) -> Result<Arc<dyn Disk>, StartError> {
    if let Some(disk) = disk {
        return Ok(disk);
    }
    Ok(Arc::new(FileDisk::open(&path).map_err(|source| StartError::DataDir { path, source })?))
}
