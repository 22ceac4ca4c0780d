//! The directory of a cluster: `cluster.toml`, and a data directory for each node.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nbd_log::io::{FileDisk, create_dir_durably};
use nbd_model::NodeName;
use nbd_service::{ClusterConfig, Failure};
use nbd_store::{Identity, stored_shards};
use nbd_sys::whole_file::{self, Options, Rights};

use super::shape;

/// The configuration that all services share.
const CLUSTER_FILE: &str = "cluster.toml";

/// Held by the `nbdctl up` that runs the cluster.
pub(crate) const LOCK_FILE: &str = "up.lock";

/// The comment at the top of [`CLUSTER_FILE`].
const HEADER: &str = "\
# `nbdctl up` writes this file, and reads it at each start. You may change addresses while the
# cluster is down. Never change names, the number of shards or the order of a shard's replicas.
";

/// A cluster's directory, locked against other instances of `nbdctl up` until dropped.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

/// What a cluster's directory contains.
#[derive(Debug)]
pub(super) enum Contents {
    Nothing,
    /// The data of an early version, which ran a single node and wrote no `cluster.toml`.
    OneNode(Identity),
    Cluster(ClusterConfig),
}

impl Directory {
    /// Opens and locks the directory. Returns `None` if it does not exist.
    pub(super) fn open(path: &Path) -> anyhow::Result<Option<Self>> {
        let mut options = File::options();
        let lock = path.join(LOCK_FILE);
        match options.read(true).write(true).create(true).truncate(false).open(&lock) {
            Ok(lock) => Self::locked(path, lock).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => {
                Err(error).with_context(|| format!("cannot use the directory {}", path.display()))
            }
        }
    }

    /// Creates and locks the directory.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let unusable = || format!("cannot create the directory {}", path.display());
        create_dir_durably(path).with_context(unusable)?;
        let directory =
            Self::open(path)?.context("it was removed concurrently").with_context(unusable)?;
        if fs::exists(Self::cluster_file(path)).with_context(unusable)? {
            bail!("another nbdctl up has just created a cluster in {}", path.display());
        }
        Ok(directory)
    }

    fn locked(path: &Path, lock: File) -> anyhow::Result<Self> {
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), _lock: lock }),
            Err(TryLockError::WouldBlock) => {
                bail!("the directory {} is in use by another nbdctl up", path.display())
            }
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock the directory {}", path.display()))
            }
        }
    }

    /// The path of `cluster.toml` in the cluster directory `path`.
    pub(super) fn cluster_file(path: &Path) -> PathBuf {
        path.join(CLUSTER_FILE)
    }

    /// The state directory of the control API in the cluster directory `path`.
    pub(super) fn of_control(path: &Path) -> PathBuf {
        path.join("control")
    }

    /// The data directory of `node` in the cluster directory `path`.
    pub(super) fn of_node(path: &Path, node: &NodeName) -> PathBuf {
        path.join(node.as_str())
    }

    /// Inspects the directory.
    ///
    /// # Errors
    /// `cluster.toml` is invalid, or is missing although nodes have data.
    pub(super) fn contents(&self) -> Result<Contents, Failure> {
        let file = Self::cluster_file(&self.path);
        if fs::exists(&file).with_context(|| format!("check for {}", file.display()))? {
            return ClusterConfig::load(&file).map(Contents::Cluster).map_err(Failure::usage);
        }
        let mut one = None;
        for (index, node) in shape::all_names().enumerate() {
            let Some(identity) = self.identity(&node)? else { continue };
            // The number of shards determines the placement of volumes, so it must not be guessed.
            if index > 0 || self.has_several_shards(&node)? {
                let (there, file) = (Self::of_node(&self.path, &node), file.display());
                let there = there.display();
                let lost =
                    format!("{there} holds cluster data, but {file} is missing; restore the file");
                return Err(anyhow::anyhow!(lost).into());
            }
            one = Some(identity);
        }
        Ok(one.map_or(Contents::Nothing, Contents::OneNode))
    }

    /// Whether the node stores more than one shard, not counting those that splits have created.
    fn has_several_shards(&self, node: &NodeName) -> anyhow::Result<bool> {
        let path = Self::of_node(&self.path, node);
        let unusable = || format!("cannot use the data directory {}", path.display());
        let disk = FileDisk::open(&path).with_context(unusable)?;
        let shards = stored_shards(&disk).with_context(unusable)?;
        let splits =
            crate::data_dir::followed_map(&path).map(|map| map.origins).unwrap_or_default();
        Ok(shards.iter().flatten().filter(|shard| !splits.contains_key(shard)).count() > 1)
    }

    /// Reads the identity in a node's directory, if any. Fails if the directory holds unrelated
    /// files.
    fn identity(&self, node: &NodeName) -> anyhow::Result<Option<Identity>> {
        let path = Self::of_node(&self.path, node);
        let unusable = || format!("cannot use the data directory {}", path.display());
        if !fs::exists(&path).with_context(unusable)? {
            return Ok(None);
        }
        let disk = FileDisk::open(&path).with_context(unusable)?;
        Identity::peek(&disk).with_context(unusable)
    }

    /// Writes `cluster.toml` atomically and durably.
    pub(super) fn store(&self, cluster: &ClusterConfig) -> anyhow::Result<()> {
        let file = Self::cluster_file(&self.path);
        let text = format!("{HEADER}{}", cluster.to_toml());
        whole_file::write(
            &file,
            text.as_bytes(),
            Options::replacing_alone(Rights::Inherited(0o666)),
        )
        .with_context(|| format!("write {}", file.display()))
    }
}
