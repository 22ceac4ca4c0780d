//! Starts Cinderblock clusters. Each has its own data and free loopback ports.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nbd_testkit::Cluster;
use tempfile::TempDir;

/// Default size of an export.
pub(crate) const VOLUME_BYTES: u64 = 1 << 30;

/// Name of every cluster.
pub(crate) const CLUSTER: &str = "bench";

/// Name of every export.
pub(crate) const EXPORT: &str = "bench";

/// The export name of a single writer, in the form that a device uses.
pub(crate) const SINGLE_WRITER: &str = "bench@single:00000000000000000000000000000001";

/// With these flags, a short run of small writes ends before its checkpoint starts.
pub(crate) const NO_CHECKPOINTS: [&str; 2] =
    ["--log-bytes-max=4GiB", "--checkpoint-log-bytes=2GiB"];

/// Links to an `nbdctl`, which runs as a service when it is started under the service's name.
pub(crate) struct Services(TempDir);

impl Services {
    pub(crate) fn link(nbdctl: &Path, dir: &Path) -> Result<Self> {
        let nbdctl = nbdctl.canonicalize().with_context(|| format!("find {}", nbdctl.display()))?;
        let links = directory("programs", dir)?;
        for service in ["nbd-replica", "nbd-lb", "nbd-control", "nbdctl"] {
            let link = links.path().join(service);
            symlink(&nbdctl, &link).with_context(|| format!("create {}", link.display()))?;
        }
        Ok(Self(links))
    }

    /// The path of `nbd-replica`. The other services are beside it.
    pub(crate) fn replica(&self) -> PathBuf {
        self.0.path().join("nbd-replica")
    }
}

/// Creates a directory in `dir`, which is removed when dropped. Its path is absolute.
pub(crate) fn directory(name: &str, dir: &Path) -> Result<TempDir> {
    let created = TempDir::with_prefix_in(format!("{name}-"), std::path::absolute(dir)?);
    created.with_context(|| format!("create a directory in {}", dir.display()))
}

/// Starts a cluster, and waits until it serves.
///
/// # Panics
/// If the cluster does not serve in time.
pub(crate) fn cluster(replicas: usize, dir: &Path, replica: &Path) -> Cluster {
    cluster_with_volumes_of(VOLUME_BYTES, replicas, dir, replica, &[])
}

/// Like [`cluster`], with the given default volume size, and with `flags` for each replica.
///
/// # Panics
/// As [`cluster`].
pub(crate) fn cluster_with_volumes_of(
    bytes: u64,
    replicas: usize,
    dir: &Path,
    replica: &Path,
    flags: &[&str],
) -> Cluster {
    let builder = Cluster::builder().replicas(replicas).program(replica).under(dir);
    let builder = flags.iter().fold(builder, |builder, flag| builder.argument(flag));
    let size = format!("{bytes}B");
    let mut cluster = builder.name(CLUSTER).default_size(&size).start();
    cluster.wait_until_serving();
    cluster
}
