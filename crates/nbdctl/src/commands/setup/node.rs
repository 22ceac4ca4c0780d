//! The node of one disk, and the checks of its data directory.

use std::path::{Path, PathBuf};

use nbd_log::io::FileDisk;
use nbd_model::cluster_map::DiskName;
use nbd_model::{ClusterMap, NodeName};
use nbd_replica::UnencryptedDisk;
use nbd_store::Identity;

use super::address::with_port;
use super::files::Account;
use super::hung_disk::{self, unless_hung};
use super::layout::{self, Layout};
use super::settings;
use crate::data_dir::stored_map;
use crate::failure::{CONFLICT, Failure};

/// What the settings of a machine say about one of its disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    /// The first disk has the number 1.
    pub(super) number: u8,
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    pub(super) host: String,
    /// For NBD, gRPC and HTTP.
    pub(super) ports: [u16; 3],
}

impl Node {
    pub(super) fn id(&self) -> Result<NodeName, Failure> {
        self.name.parse::<NodeName>().map_err(|error| bad_name(error.to_string()))
    }

    /// For NBD, gRPC and HTTP.
    pub(super) fn addresses(&self) -> [String; 3] {
        self.ports.map(|port| with_port(&self.host, port))
    }

    pub(super) fn grpc(&self) -> String {
        with_port(&self.host, self.ports[1])
    }

    pub(super) fn tls(&self, layout: &Layout) -> PathBuf {
        layout.tls().join(&self.name)
    }

    /// `None` unless the data directory is that of a node.
    pub(super) fn identity(&self) -> Option<Identity> {
        identity_in(&self.data_dir)
    }

    /// Whether `map` says that this node has left the cluster.
    pub(super) fn is_removed(&self, map: &ClusterMap) -> bool {
        self.id().is_ok_and(|name| map.is_removed(&name))
    }

    /// Fails if the data directory overlaps with the settings, or the services cannot reach it.
    pub(super) fn check_place(&self, layout: &Layout) -> Result<(), Failure> {
        let (data, tls) = (&self.data_dir, layout.tls());
        if tls.starts_with(data) || data.starts_with(&tls) || layout.config.starts_with(data) {
            let own = layout.state.join(&self.name);
            return Err(Failure::usage("the data needs a directory of its own")
                .hint(format!("use --data-dir {}", own.display())));
        }
        // The user of the services may not exist yet.
        let account = layout.account().unwrap_or(Some(Account::STRANGER));
        if let Some(closed) = account.and_then(|account| account.barrier(unless_hung(data)?)) {
            let closed = closed.display();
            return Err(Failure::usage(format!("the user of the services cannot enter {closed}"))
                .hint(format!("choose another --data-dir, or run `chmod o+x {closed}`")));
        }
        Ok(())
    }

    /// Fails if the node's service would refuse its disk. `flag` is that of the machine.
    pub(super) fn check_encryption(
        &self,
        layout: &Layout,
        flag: Option<bool>,
    ) -> Result<(), Failure> {
        let is_required =
            flag.map_or_else(|| settings::requires_encrypted_disk(layout, &self.name), Ok)?;
        let dir = unless_hung(&self.data_dir);
        if is_required && let Some(disk) = dir.and_then(UnencryptedDisk::detect) {
            return Err(Failure::new(CONFLICT, disk.to_string()));
        }
        Ok(())
    }

    /// Fails unless the data directory is empty, or belongs to this node of the cluster `id`.
    pub(super) fn check_data(&self, id: Option<&str>) -> Result<(), Failure> {
        let path = &self.data_dir;
        hung_disk::check(path)?;
        if !path.exists() {
            return Ok(());
        }
        let peek = || -> anyhow::Result<_> { Ok(Identity::peek(&FileDisk::open(path)?)?) };
        let identity = peek().map_err(|error| {
            let error = error.context(format!("cannot use the data directory {}", path.display()));
            Failure::with_code(CONFLICT, &error).hint("give --data-dir an empty directory")
        })?;
        let Some(identity) = identity else { return Ok(()) };
        let stored_id = stored_map(path).and_then(|map| map.cluster);
        if id.is_none_or(|id| stored_id.is_some_and(|stored| stored.to_string() != id)) {
            return Err(layout::other_cluster(path));
        }
        let node = identity.node;
        if node.as_str() != self.name {
            let owner = DiskName::strip(node.as_str());
            let hint = if owner == DiskName::strip(&self.name) {
                "mount each disk at its own directory".to_owned()
            } else if self.number == 1 {
                format!("use --node {owner}, or another --data-dir")
            } else {
                "use an empty directory".to_owned()
            };
            let message = format!("{} has the data of node {node}", path.display());
            return Err(Failure::new(CONFLICT, message).hint(hint));
        }
        stored_map(path).map_or(Ok(()), |map| self.check_not_removed(&map))
    }

    /// Fails if `map` says that the node of the data directory has left the cluster.
    pub(super) fn check_not_removed(&self, map: &ClusterMap) -> Result<(), Failure> {
        if self.identity().is_some_and(|own| map.removed.iter().any(|it| it.1 == own.directory)) {
            let message = format!("{} has the data of a removed node", self.data_dir.display());
            return Err(Failure::new(CONFLICT, message)
                .hint("empty that directory, or give --data-dir an empty one"));
        }
        Ok(())
    }
}

pub(super) fn identity_in(dir: &Path) -> Option<Identity> {
    // Opening would create a missing directory.
    let disk = unless_hung(dir)?.is_dir().then(|| FileDisk::open(dir))?;
    Identity::peek(&disk.ok()?).ok()?
}

/// The map with the highest version in any of the data directories.
pub(super) fn newest_map(dirs: impl IntoIterator<Item: AsRef<Path>>) -> Option<ClusterMap> {
    let maps = dirs.into_iter().filter_map(|dir| stored_map(unless_hung(dir.as_ref())?));
    maps.max_by_key(|map| map.version)
}

pub(super) fn bad_name(problem: String) -> Failure {
    Failure::usage(problem).hint("choose another name with --node")
}
