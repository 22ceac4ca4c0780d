//! Tracks how much new data fits on all replicas of a shard.
//!
//! ```text
//!  mutation ─▶ SpaceReservations ─────▶ ShardSpace ◀── limit ── SpaceKeeper (leader's group task)
//!                     │ recount ─────▶      │                    ▲ reports, answers
//!                     ▼                     └─── question ──▶ SpaceKeeper of each replica
//!              this node's disk
//! ```
//!
//! Every replica sends space reports along with its Raft messages. The leader derives a limit from
//! the reports, and counts each reservation against it with one atomic addition.
//!
//! Reports are pessimistic: they assume that every changed chunk needs a new slot. At the limit,
//! the leader therefore requests a *recount*. Each replica counts exactly, and runs a checkpoint if
//! space is short. Only then does a client get ENOSPC. The protocol calls this request a question.
//!
//! - [`shard`]: the limit, as the leader's attachments use it.
//! - [`ledger`]: calculates the limit.
//! - [`shares`]: divides the space of a node among its replicas.
//! - `keeper`: exchanges reports and runs recounts, as part of the group task.
//! - [`fence`]: keeps reservations valid when a snapshot is taken.
//! - [`shortage`]: decides whether a voter's disk is almost full.
//! - `reclaim`: decides when the slots of deleted snapshots are freed.
//! - `returns`: decides when the space of deleted data returns to the file system.

pub mod fence;
pub(crate) mod keeper;
pub mod ledger;
pub(crate) mod recall;
pub(crate) mod reclaim;
pub(crate) mod returns;
pub mod shard;
pub mod shares;
pub mod shortage;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use nbd_store::SpaceGauge;
use xxhash_rust::xxh3::xxh3_64;

use self::shares::SpaceShares;
use crate::disk::checkpoint_thread::CheckpointHandle;

/// The disk space of this node, from which its replicas build their reports.
#[derive(Debug, Clone)]
pub struct NodeSpace {
    pub gauge: Arc<SpaceGauge>,
    pub checkpoints: CheckpointHandle,
    /// See [`disk_id`].
    pub disk: u64,
    pub shares: SpaceShares,
}

/// Identifies the file system of `data_dir`, to detect replicas that share one. 0 means unknown.
pub fn disk_id(data_dir: &Path) -> u64 {
    let machine = fs::read("/proc/sys/kernel/random/boot_id").ok();
    identify(data_dir, machine).unwrap_or(0)
}

/// Device numbers are unique only within one machine, which `boot_id` identifies.
fn identify(data_dir: &Path, boot_id: Option<Vec<u8>>) -> io::Result<u64> {
    // A sandbox can hide the boot ID. Cloned machines may share its substitute. That only makes the
    // leader count more cautiously.
    let machine = match boot_id {
        Some(boot_id) => boot_id,
        None => {
            let machine = fs::read("/etc/machine-id").unwrap_or_default();
            [&machine[..], &rustix::fs::statvfs(data_dir)?.f_fsid.to_le_bytes()].concat()
        }
    };
    Ok(xxh3_64(&[&machine[..], &fs::metadata(data_dir)?.dev().to_le_bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_has_one_id_without_the_boot_id() {
        let id = |path: &str| identify(Path::new(path), None).unwrap();
        assert_eq!(id(env!("CARGO_MANIFEST_DIR")), id(concat!(env!("CARGO_MANIFEST_DIR"), "/src")));
        assert_ne!(id(env!("CARGO_MANIFEST_DIR")), id("/proc"));
    }
}
