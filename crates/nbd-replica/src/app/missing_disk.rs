//! `--wait-for-data`: a node whose disk is not mounted must not start anew on the root disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use nbd_log::io::FileDisk;
use nbd_model::NodeName;
use nbd_model::cluster_map::DiskName;
use nbd_service::{Failure, shutdown};
use nbd_store::Identity;
use tokio::time::{sleep, timeout};
use tracing::error;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A sandbox can hide a new mount until the next start, so one process waits only this long.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Marks a directory that the node has left. It counts even while the newer one is not mounted.
pub const LEFT_FILE: &str = "moved-away";

/// A data directory that should have the data of a node, but is empty or missing.
#[derive(Debug, thiserror::Error)]
#[error(
    "waiting for the data disk, because {} holds no data: mount the disk. If it is a new one, {}",
    .path.display(),
    way_to_fill(.node)
)]
pub struct MissingDisk {
    path: PathBuf,
    node: String,
}

fn way_to_fill(node: &str) -> String {
    if DiskName::parse(node).is_some() {
        return "run `nbdctl disk add` with that directory".to_owned();
    }
    format!(
        "run `nbdctl invite machine {node} --replace` on another machine, and its `nbdctl join` \
         here. On a machine with several disks, run `nbdctl disk add` instead"
    )
}

impl MissingDisk {
    /// Looks at the directory, and writes nothing.
    #[must_use]
    pub fn detect(path: &Path, node: Option<&NodeName>) -> Option<Self> {
        let node = node.map_or("NAME", NodeName::as_str).to_owned();
        lacks_data(path).then(|| Self { path: path.to_owned(), node })
    }

    /// Ends with a request for a restart, because only a new sandbox makes the disk writable.
    pub(crate) async fn wait(self) -> Result<(), Failure> {
        error!("{self}");
        let mounted = async {
            while lacks_data(&self.path) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            signal = shutdown::wait_for_signal() => {
                signal.context("watch for signals")?;
                Ok(())
            }
            mounted = timeout(WAIT_MAX, mounted) => {
                let state = if mounted.is_ok() { "is back" } else { "is still missing" };
                Err(Failure::restart(anyhow!("the data disk {state}: start the node again")))
            }
        }
    }
}

/// An old copy lacks writes and votes. The disk with the newer one may yet be mounted over it.
pub(crate) fn refuse_old_copy(path: &Path) -> Result<(), Failure> {
    let mark = path.join(LEFT_FILE);
    if !mark.is_file() {
        return Ok(());
    }
    let (path, mark) = (path.display(), mark.display());
    Err(Failure::restart(anyhow!("{path} is an old copy: mount the disk that {mark} names")))
}

/// Damaged and unrelated files count as data, because the store explains them.
fn lacks_data(path: &Path) -> bool {
    // Opening would create a missing directory.
    !path.is_dir()
        || FileDisk::open(path).is_ok_and(|disk| matches!(Identity::peek(&disk), Ok(None)))
}
