//! Incidents: sequences of events that random faults would almost never produce.
//!
//! Each incident is a method of [`World`] that advances the simulation itself, while clients work.
//! It fails the world if the cluster breaks a promise. This file has the steps that they share.
//!
//! - `addresses`: addresses that come late or change.
//! - `balancers`: starts and takeovers of load balancers.
//! - `cuts`: the coordinator of a snapshot group dies.
//! - `disks`: replaced and full disks, lost chunks and smaller logs.
//! - `exits`: nodes that must end by themselves.
//! - `limits`: requests that wait for the limit of their volume.
//! - `local_reads`: a single writer whose follower lags, is ahead, or needs a resync.
//! - `local_socket`: a forwarder that loses its load balancer.
//! - `lost_writes`: old copies and discarded logs in a shard without a spare voter.
//! - `moves`: wrong orders, outages and removed founders in a grown cluster.
//! - `sick_parts`: disks that stay slow, and links that drop large packets.
//! - `space`: small disks that clients fill.
//! - `splits`: replicas and requests that are late for a split.
//! - `writers`: two instances of the machine of a single writer, and a stalled migration.

mod addresses;
mod balancers;
mod cuts;
mod disks;
mod exits;
mod limits;
mod local_reads;
mod local_socket;
mod lost_writes;
mod moves;
mod sick_parts;
mod space;
mod splits;
mod writers;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_api::MemberRole;
use nbd_sim::time::SECOND;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

pub(crate) use self::space::{OWN_DISK_BYTES, share_space};
pub(crate) use self::splits::SPLIT_FAMILIES;
use crate::client::{attach, name_in_shard};
use crate::http::{Api, request};
use crate::world::World;

/// Longest time for a step that needs an election or two.
pub(crate) const STEP_MAX: u64 = 10 * SECOND;

/// The names of filled volumes begin with this.
pub(crate) const FILLED: &str = "filled";

/// Longest time for a node to stop: its shutdown deadline, and 2 s each for its log and its store.
const STOP_MAX: u64 = 15 * SECOND;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Longer than the deadline of `/health`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Waits until the cluster has formed and clients work. Then plays the scenario's incident.
    pub(crate) fn play_incident(&mut self) -> anyhow::Result<()> {
        (1..=self.scenario.servers())
            .try_for_each(|it| self.await_probe(STEP_MAX, it, "/readyz"))?;
        self.run_for(SECOND)?;
        self.inject_fault()?;
        self.run_for(SECOND / 2)
    }

    pub(crate) fn run_for(&mut self, duration: u64) -> anyhow::Result<()> {
        let end = self.now.plus(duration);
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until `is_done`. `promise` describes the condition, for the error after `limit`.
    pub(crate) fn run_until(
        &mut self,
        limit: u64,
        promise: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = self.now.plus(limit);
        while !is_done(self) {
            ensure!(self.now < deadline, "{promise} within {} s", limit / SECOND);
            self.step()?;
        }
        Ok(())
    }

    /// Runs `program` on the machine of the clients, and returns its result.
    pub(crate) fn perform<T: Send + 'static>(
        &mut self,
        limit: u64,
        promise: &str,
        program: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        let program = async move {
            let value = program.await?;
            *slot.lock() = Some(value);
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(program))?;
        self.run_until(limit, promise, |_| result.lock().is_some())?;
        result.lock().take().context("the program has no result")
    }

    /// Waits until a probe of the service on a machine succeeds.
    fn await_probe(
        &mut self,
        limit: u64,
        machine: usize,
        path: &'static str,
    ) -> anyhow::Result<()> {
        self.perform(limit, &format!("machine {machine} must pass {path}"), async move {
            loop {
                let probed = timeout(PROBE_TIMEOUT, request(machine, "GET", path, &Value::Null));
                if matches!(probed.await, Ok(Ok(response)) if response.status == 200) {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    /// Sends the equivalent of SIGTERM to a node, and waits until its process has ended.
    fn stop_node(&mut self, node: usize) -> anyhow::Result<()> {
        self.stops[node - 1].cancel();
        let promise = format!("node {node} must stop after SIGTERM");
        self.run_until(STOP_MAX, &promise, |world| world.ended[node - 1].is_cancelled())?;
        self.network.set_state(node, true, false);
        self.machines[node - 1].kill();
        Ok(())
    }

    /// Transfers the leadership of a shard to a node.
    fn make_leader(&mut self, shard: usize, node: usize) -> anyhow::Result<()> {
        let (api, name) = (Api::new(&self.scenario), format!("n{node}"));
        self.perform(STEP_MAX, &format!("node {node} must lead shard {shard}"), async move {
            let leads = |it: &nbd_api::Member| it.node == name && it.role == MemberRole::Leader;
            while !api.members(shard).await?.iter().any(leads) {
                let path = format!("/shards/{shard}/transfer");
                api.call("POST", &path, json!({"node": name})).await?;
            }
            Ok(())
        })
    }

    /// Creates a volume that no other client uses, fills it, and returns its name.
    pub(crate) fn fill_new_volume(
        &mut self,
        shard: usize,
        mebibytes: u64,
    ) -> anyhow::Result<String> {
        let (api, servers) = (Api::new(&self.scenario), self.scenario.balancer_machines());
        let name = name_in_shard(FILLED, &self.scenario, shard);
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(STEP_MAX, "a new volume must be written", async move {
            api.call("POST", "/volumes", json!({"name": name, "size": mebibytes << 20})).await?;
            let (_, connection) = attach(servers, &name, Duration::from_secs(60), &mut rng).await?;
            let data = Bytes::from(vec![0x5a; 1 << 20]);
            for mebibyte in 0..mebibytes {
                connection.write(mebibyte << 20, data.clone()).await?;
            }
            Ok(name)
        })
    }
}
