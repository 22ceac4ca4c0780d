//! Incidents in which clients fill small disks. All of them happen in a cluster with one shard.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::Connection;
use nbd_log::io::{Disk as _, MemoryDisk};
use nbd_proto::{Command, NbdError};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::STEP_MAX;
use crate::client::attach;
use crate::faults::DISK_BYTES;
use crate::http::Api;
use crate::world::World;

const MIB: u64 = 1 << 20;

/// More than any of the disks holds.
const VOLUME_BYTES: u64 = 256 * MIB;

/// Holds a log of 16 MiB, the reserves, and about 36 MiB of data.
pub(crate) const OWN_DISK_BYTES: u64 = 64 * MIB;

/// Copying the data takes several seconds at the lowest rate of a resync.
const RESYNC_MAX: u64 = 2 * STEP_MAX;

/// Enough to let each log grow to its limit.
const OVERWRITTEN_MIB: u64 = 60;

/// Leaves each disk the part of `bytes` that the others do not use. Call it before a machine runs.
pub(crate) fn share_space(disks: &[MemoryDisk], bytes: u64) {
    let used = |disk: &MemoryDisk| {
        // The metadata database would wait for space by blocking the only thread.
        disk.exempt_from_capacity("meta.redb");
        disk.set_capacity(DISK_BYTES);
        DISK_BYTES - disk.space_available().unwrap_or(DISK_BYTES)
    };
    let used: Vec<u64> = disks.iter().map(used).collect();
    let free = bytes.saturating_sub(used.iter().sum());
    disks.iter().zip(used).for_each(|(disk, used)| disk.set_capacity(used + free));
}

impl World {
    /// A client fills the disk of all nodes while their logs are still small. Overwrites must
    /// continue afterwards.
    pub(crate) fn fill_shared_disk(&mut self) -> anyhow::Result<()> {
        let connection = self.attach_new_volume("filled", VOLUME_BYTES)?;
        let connection = self.perform(STEP_MAX, "new data must get ENOSPC", async move {
            for offset in (0..VOLUME_BYTES / MIB).map(|at| at * MIB) {
                let command = Command::WriteZeroes { offset, len: MIB, no_hole: true };
                if let Err(error) = connection.request(command, Bytes::new(), Vec::new()).await {
                    ensure!(error.nbd_error() == Some(NbdError::NoSpc) && offset > 0, error);
                    break;
                }
            }
            Ok(connection)
        })?;
        self.perform(STEP_MAX, "overwrites must continue on a full disk", async move {
            for _ in 0..OVERWRITTEN_MIB {
                write(&connection, 1).await?;
            }
            Ok(())
        })
    }

    /// While a node is away, a client deletes a volume or a snapshot, and writes other data. The
    /// node must catch up, although its disk cannot hold both the old and the new data.
    pub(crate) fn reuse_space(&mut self, node: usize) -> anyhow::Result<()> {
        // A resync copies the volumes in the order of their creation.
        let new = self.attach_new_volume("new", OWN_DISK_BYTES)?;
        let old = self.attach_new_volume("old", OWN_DISK_BYTES)?;
        let (api, has_snapshot) = (Api::new(&self.scenario), self.fault_rng.random::<bool>());
        let deleted = self.perform(STEP_MAX, "the old data must be written", async move {
            if !has_snapshot {
                write(&old, 24).await?;
                return Ok("/volumes/old?force=true".to_owned());
            }
            write(&old, 12).await?;
            let taken = api.call("POST", "/volumes/old/snapshots", json!({"name": "s"})).await?;
            let id = taken.body["id"].as_str().with_context(|| format!("{taken:?}"))?;
            write(&old, 12).await?;
            Ok(format!("/snapshots/{id}"))
        })?;
        self.stop_node(node)?;
        self.perform(STEP_MAX, "the freed space must take new data", async move {
            api.call("DELETE", &deleted, Value::Null).await?;
            write(&new, 20).await
        })?;
        self.restart(node)?;
        self.perform(RESYNC_MAX, &format!("node {node} must catch up"), async move {
            let follows = |it: &nbd_api::Member| it.alive && it.resync.is_none() && it.lag < 10;
            while !api.members(0).await?.iter().all(follows) {}
            Ok(())
        })
    }

    fn attach_new_volume(&mut self, name: &'static str, size: u64) -> anyhow::Result<Connection> {
        let (api, servers) = (Api::new(&self.scenario), self.scenario.balancer_machines());
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(STEP_MAX, "a new volume must be attached", async move {
            api.call("POST", "/volumes", json!({"name": name, "size": size})).await?;
            Ok(attach(servers, name, Duration::from_secs(60), &mut rng).await?.1)
        })
    }
}

/// Writes the first `mebibytes` of a volume.
async fn write(connection: &Connection, mebibytes: u64) -> anyhow::Result<()> {
    let data = Bytes::from(vec![0x5a; 1 << 20]);
    for mebibyte in 0..mebibytes {
        connection.write(mebibyte * MIB, data.clone()).await?;
    }
    Ok(())
}
