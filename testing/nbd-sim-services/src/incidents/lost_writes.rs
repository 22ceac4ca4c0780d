//! Incidents in which the only shard loses acknowledged writes, so no other clients take part.
//!
//! Node 2 is down during some writes, and node 3 then forgets them. These two elect a leader.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use nbd_client::{Address, Connection, Options};
use nbd_log::io::{Disk, MemoryDisk};
use nbd_model::FormatLevel;
use nbd_sim::time::{SECOND, SimTime};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use super::STEP_MAX;
use crate::client::attach;
use crate::damaged_log;
use crate::http::Api;
use crate::network::{NBD, endpoint};
use crate::world::World;

const WRITER: &str = "lost@single:0000000000000000000000000000000a";
const FOLLOWER: &str = "lost@single:0000000000000000000000000000000b";

const BLOCK_BYTES: usize = 4096;

/// How node 1 misses the new history.
#[derive(Clone, Copy)]
enum Absence {
    Stopped,
    CutOff,
    Paused,
}

impl World {
    /// Node 3 starts from an old copy of its disk. When node 1 returns with the lost writes, it
    /// must stop, and health must name it.
    pub(crate) fn fork_history(&mut self) -> anyhow::Result<()> {
        self.create_volume()?;
        // Node 3 forgets its vote if the copy is from before an election.
        let [before, after] = [(); 2].map(|()| if self.fault_rng.random() { 1 } else { 3 });
        self.make_leader(0, before)?;
        self.stop_node(2)?;
        let copy = self.disks[2].after_crash(0);
        self.make_leader(0, after)?;
        self.write_through(1)?;
        // Node 1 may be a follower, which learns of the last commit with a heartbeat.
        self.run_for(SECOND / 2)?;
        let absences = [Absence::Stopped, Absence::CutOff, Absence::Paused];
        let absence = absences[self.fault_rng.random_range(0..absences.len())];
        match absence {
            Absence::Stopped => self.stop_node(1)?,
            Absence::CutOff => self.set_cut_off(1, true),
            Absence::Paused => self.machines[0].paused_until = SimTime(u64::MAX),
        }
        self.stop_node(3)?;
        self.disks[2] = copy;
        (2..=3).try_for_each(|node| self.restart(node))?;
        self.write_through(2)?;
        match absence {
            Absence::Stopped => self.restart(1)?,
            Absence::CutOff => self.set_cut_off(1, false),
            Absence::Paused => self.machines[0].paused_until = self.now,
        }

        let api = Api::new(&self.scenario);
        self.perform(2 * STEP_MAX, "the replica with another history must be named", async move {
            loop {
                let diverged = api.members(0).await?.into_iter().filter(|it| it.diverged);
                match &diverged.map(|member| member.node).collect::<Vec<_>>()[..] {
                    [] => {}
                    [node] if node == "n1" => return Ok(()),
                    nodes => bail!("{nodes:?} have stopped"),
                }
            }
        })?;
        self.write_through(3)?;
        self.replace_disk(1)
    }

    /// Node 1 loses its disk, and an operator discards the damaged log of node 3. A single writer
    /// must not continue on the older data, and neither must a writer that waits behind it.
    pub(crate) fn discard_log_under_writer(&mut self) -> anyhow::Result<()> {
        self.create_volume()?;
        let writer = Arc::new(self.attach_to(format!("{WRITER},migratable"))?);
        let _follower = self.attach_to(format!("{FOLLOWER},incoming"))?;
        self.run_for(SECOND / 2)?;
        self.stop_node(2)?;
        let connection = Arc::clone(&writer);
        self.perform(STEP_MAX, "the writer must be answered", async move {
            Ok(connection.write(0, Bytes::from(vec![1; BLOCK_BYTES])).await?)
        })?;
        for node in [1, 3] {
            self.network.set_state(node, false, false);
            self.disks[node - 1] = self.disks[node - 1].after_crash(0);
            self.machines[node - 1].kill();
        }
        damaged_log::damage(&self.disks[2], &mut self.fault_rng);
        let disk: Arc<dyn Disk> = Arc::new(self.disks[2].clone());
        let decode = nbd_consensus::decode_change;
        nbd_store::discard_log(&disk, &"n3".parse()?, FormatLevel::LATEST, decode)?;
        (2..=3).try_for_each(|node| self.restart(node))?;

        let address = endpoint(*self.scenario.balancer_machines().start(), NBD).to_string();
        self.perform(STEP_MAX, "the writer must be disconnected", async move {
            let read = writer.read(0, BLOCK_BYTES as u64).await;
            ensure!(read.is_err(), "the writer continues on older data");
            let address = Address::Tcp(address);
            for name in [WRITER, FOLLOWER] {
                let export = format!("{name},resume").parse()?;
                let resumed = Connection::open(&address, &export, &Options::default()).await;
                ensure!(resumed.is_err(), "{name} resumes on older data");
            }
            Ok(())
        })?;
        self.attach_to(WRITER.to_owned())?;
        self.replace_disk(1)
    }

    fn create_volume(&mut self) -> anyhow::Result<()> {
        let api = Api::new(&self.scenario);
        self.perform(STEP_MAX, "a volume must be created", async move {
            api.call("POST", "/volumes", json!({"name": "lost", "size": 8 << 20})).await.map(drop)
        })
    }

    fn attach_to(&mut self, export: String) -> anyhow::Result<Connection> {
        let servers = self.scenario.balancer_machines();
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(STEP_MAX, "a client must attach", async move {
            Ok(attach(servers, &export, Duration::from_secs(60), &mut rng).await?.1)
        })
    }

    /// Adds a random number of entries to the log. Large ones make the leader free its log.
    fn write_through(&mut self, node: usize) -> anyhow::Result<()> {
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        let len = BLOCK_BYTES << [0, 0, 7][rng.random_range(0..3)];
        self.perform(STEP_MAX, "the shard must accept writes", async move {
            let (_, client) =
                attach(node..=node, "lost", Duration::from_secs(60), &mut rng).await?;
            for _ in 0..rng.random_range(1..30) {
                let offset = rng.random_range(0..8) << 20;
                client.write(offset, Bytes::from(vec![rng.random(); len])).await?;
            }
            Ok(())
        })
    }

    pub(super) fn set_cut_off(&mut self, node: usize, is_cut_off: bool) {
        for other in (1..=self.scenario.control_machine()).filter(|other| *other != node) {
            self.network.hold(node, other, is_cut_off);
            self.network.hold(other, node, is_cut_off);
        }
    }

    fn replace_disk(&mut self, node: usize) -> anyhow::Result<()> {
        self.machines[node - 1].kill();
        self.disks[node - 1] = MemoryDisk::new(self.fault_rng.random());
        self.restart(node)
    }
}
