//! A user whose virtual machines migrate. The checks know only what NBD clients can observe.
//!
//! An attach or a fence without an answer can take effect late, and then admit or end a writer.
//! Each machine therefore gets a new volume, and stops after such an attach, or a fence of all
//! writers. No writer becomes silent, because the work ends before the writer timeout.

mod hypervisor;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use nbd_client::Address;
use nbd_model::FormatLevel;
use nbd_model::writer::WriterMode;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use self::hypervisor::PATIENCE;
pub(crate) use self::hypervisor::{Admission, Hypervisor, direct};
use crate::client::name_in_shard;
use crate::http::Api;
use crate::local_socket;
use crate::records::Records;

/// Migrations of one machine. With so few, the queue of writers is never full.
const MIGRATIONS_MAX: u32 = 6;

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let (scenario, api) = (&records.scenario, Api::new(&records.scenario));
    await_level(&records).await?;
    let mut number = 0;
    while !records.work_ended.is_cancelled() {
        number += 1;
        let shard = rng.random_range(0..scenario.shards);
        let volume = name_in_shard(&format!("vm{number}"), scenario, shard);
        api.call("POST", "/volumes", json!({"name": volume, "size": 1 << 20})).await?;
        let mut servers = Vec::from_iter(scenario.balancer_machines());
        servers.extend(scenario.nodes_of(shard));
        let servers = if rng.random_ratio(1, 3) {
            vec![local_socket::start(servers)?]
        } else {
            direct(servers)
        };
        let machine = VirtualMachine {
            records: &records,
            api,
            host: Hypervisor::new(&volume, servers.clone(), &mut rng),
            volume,
            servers,
            earlier: Vec::new(),
            cancelled: Vec::new(),
            content: 0,
            writes: 0,
            rng: &mut rng,
        };
        machine.live().await?;
    }
    Ok(())
}

/// Waits for the format level that has the queue of writers, or for the end of the work. Founders
/// that restart during the raise leave the level to an operator.
pub(crate) async fn await_level(records: &Records) -> anyhow::Result<()> {
    let (api, level) = (Api::new(&records.scenario), u64::from(FormatLevel::HEALING.get()));
    let raised = async {
        while api.get("/cluster/upgrade").await?["level"].as_u64() < Some(level) {}
        Ok(())
    };
    records.work_ended.run_until_cancelled(raised).await.unwrap_or(Ok(()))
}

struct VirtualMachine<'a> {
    records: &'a Records,
    api: Api,
    volume: String,
    servers: Vec<Address>,
    /// The host on which the machine runs.
    host: Hypervisor,
    /// The hosts that the machine has left since its last write.
    earlier: Vec<Hypervisor>,
    /// The targets of cancelled migrations. Some are still connected.
    cancelled: Vec<Hypervisor>,
    /// The byte of the last answered write.
    content: u8,
    writes: u8,
    rng: &'a mut StdRng,
}

impl VirtualMachine<'_> {
    async fn live(mut self) -> anyhow::Result<()> {
        let modes = [WriterMode::Plain, WriterMode::Incoming, WriterMode::Migratable];
        let mode = modes[self.rng.random_range(0..5_usize).min(2)];
        if !is_admitted(&mut self.host, mode).await? {
            return Ok(());
        }
        if mode == WriterMode::Plain {
            let admission = self.new_host().attach(WriterMode::Incoming).await?;
            ensure!(admission != Admission::Admitted, "a host follows a writer that permits none");
            return self.write().await;
        }
        for _ in 0..self.rng.random_range(1..=MIGRATIONS_MAX) {
            if !self.migrate().await? {
                return Ok(());
            }
        }
        self.end_all_hosts().await
    }

    fn new_host(&mut self) -> Hypervisor {
        Hypervisor::new(&self.volume, self.servers.clone(), self.rng)
    }

    /// Returns 0, or a byte that no host has written yet.
    fn next_byte(&mut self) -> u8 {
        self.writes += 1;
        if self.rng.random_bool(0.3) { 0 } else { self.writes }
    }

    /// Writes while the previous host may write too. That write must come first, or never.
    async fn write(&mut self) -> anyhow::Result<()> {
        let (old, new) = (self.next_byte(), self.next_byte());
        match self.earlier.last_mut() {
            Some(source) if self.rng.random() => {
                tokio::try_join!(source.try_write(old), self.host.write(new))?;
            }
            _ => self.host.write(new).await?,
        }
        self.content = new;
        for mut source in std::mem::take(&mut self.earlier) {
            source.expect_ended("the write of a later host").await?;
        }
        self.host.expect_content(new).await
    }

    /// Returns whether the machine can continue.
    async fn migrate(&mut self) -> anyhow::Result<bool> {
        let mut target = self.new_host();
        if !is_admitted(&mut target, WriterMode::Incoming).await? {
            return Ok(false);
        }
        for _ in 0..self.rng.random_range(0..3) {
            target.expect_content(self.content).await?;
            if self.rng.random() {
                let host = if self.rng.random() { &mut target } else { &mut self.host };
                ensure!(host.resume(PATIENCE).await?, host.ended_early());
            }
            self.write().await?;
        }
        target.expect_content(self.content).await?;
        if self.rng.random_bool(0.1) && !self.is_stranger_refused().await? {
            return Ok(false);
        }
        match self.rng.random_range(0..10) {
            0 => return self.kill_in_first_write(target).await,
            1 => self.fence(target).await?,
            2 | 3 => {
                if self.rng.random() {
                    target.disconnect();
                }
                self.cancelled.push(target);
            }
            4 => {
                let source = std::mem::replace(&mut self.host, target);
                self.fence(source).await?;
            }
            _ => {
                if self.rng.random() {
                    self.host.disconnect();
                }
                self.earlier.push(std::mem::replace(&mut self.host, target));
            }
        }
        if self.rng.random() {
            self.write().await?;
        }
        Ok(true)
    }

    /// Lets a writer attach that is no part of the migration. Returns `false` without an answer.
    async fn is_stranger_refused(&mut self) -> anyhow::Result<bool> {
        let mut stranger = self.new_host();
        let admission = match self.rng.random_range(0..3) {
            0 => stranger.open(&self.volume, PATIENCE).await?,
            1 => stranger.attach(WriterMode::Plain).await?,
            _ => stranger.attach(WriterMode::Migratable).await?,
        };
        // A slow recovery after the work can outlast the writer timeout.
        if admission == Admission::Admitted && !self.records.work_ended.is_cancelled() {
            bail!("another writer has attached {} during a migration", self.volume);
        }
        Ok(admission == Admission::Refused)
    }

    /// The target may have taken the volume. Its fence settles that. Returns whether the source
    /// can continue, which proves that the target's write had no effect.
    async fn kill_in_first_write(&mut self, mut target: Hypervisor) -> anyhow::Result<bool> {
        let lifetime = Duration::from_millis(self.rng.random_range(1..30));
        ensure!(target.resume(lifetime).await?, target.ended_early());
        self.writes += 1;
        let is_answered = target.write_once(self.writes).await;
        self.fence(target).await?;
        if is_answered {
            self.host.expect_ended("the write of a later host").await?;
        }
        let continues = self.host.resume(PATIENCE).await?;
        if continues {
            self.host.expect_content(self.content).await?;
        }
        Ok(continues)
    }

    async fn fence(&self, mut host: Hypervisor) -> anyhow::Result<()> {
        self.post(&format!("/writers/{}/fence", host.id), None, Value::Null).await?;
        host.expect_ended("its own fence").await
    }

    async fn end_all_hosts(self) -> anyhow::Result<()> {
        let cause = match self.rng.random_range(0..4) {
            0 => {
                let path = format!("/volumes/{}?force=true", self.volume);
                let response = self.api.call("DELETE", &path, Value::Null).await?;
                ensure!(response.status != 409, "DELETE {path}: {response:?}");
                "a deletion"
            }
            1 => {
                self.post("/snapshots", Some("take"), json!({"name": "last"})).await?;
                let body = json!({"snapshot": "last", "force": true, "discard_current": true});
                self.post("/rollback", Some("restore"), body).await?;
                "a rollback"
            }
            _ => {
                self.post("/fence", None, Value::Null).await?;
                "a fence of the volume"
            }
        };
        for mut host in self.earlier.into_iter().chain(self.cancelled).chain([self.host]) {
            host.expect_ended(cause).await?;
        }
        Ok(())
    }

    /// Sends a request that must succeed. `path` and `key` are relative to the volume.
    async fn post(&self, path: &str, key: Option<&str>, body: Value) -> anyhow::Result<()> {
        let path = format!("/volumes/{}{path}", self.volume);
        let key = key.map(|key| format!("{key}-{}", self.volume));
        let response = self.api.call_with_key("POST", &path, key.as_deref(), &body).await?;
        ensure!(response.status < 300, "POST {path}: {response:?}");
        Ok(())
    }
}

/// Attaches a host that nothing keeps out. Returns `false` without an answer.
async fn is_admitted(host: &mut Hypervisor, mode: WriterMode) -> anyhow::Result<bool> {
    let admission = host.attach(mode).await?;
    ensure!(admission != Admission::Refused, "writer {} was refused as {mode:?}", host.id);
    Ok(admission == Admission::Admitted)
}
