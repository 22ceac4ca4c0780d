//! Parts that neither work nor are dead, for as long as the checks take. The cluster has one shard.

use std::time::Duration;

use bytes::Bytes;
use nbd_api::HealthWarning;
use nbd_sim::random::Draw as _;
use nbd_sim::time::{MILLISECOND, SECOND, SimTime};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::{FILLED, POLL_INTERVAL, STEP_MAX};
use crate::client::{attach, name_in_shard};
use crate::faults::Recovery;
use crate::http::{Api, request};
use crate::world::World;

const NODES: [usize; 3] = [1, 2, 3];

const FOR_GOOD: SimTime = SimTime(u64::MAX);

/// Beside other clients, a commit takes up to four syncs. The election takes two such times, and
/// the session and three writes take four. Attempts to attach that time out take another two.
const FAILOVER_SYNCS_MAX: u64 = 32;

/// A leader measures its disk for 10 s at a time, and the fault begins within one such window.
const HAND_OVER_MAX: u64 = 30 * SECOND;

/// Faster than each slow disk, with room for the network's delays.
const FAST_WRITE_MAX: Duration = Duration::from_millis(100);

impl World {
    /// Some disks need up to seconds for each access, and the leader is lost.
    pub(crate) fn elect_on_slow_disks(&mut self, leader: usize) -> anyhow::Result<()> {
        self.make_leader(0, leader)?;
        let writer = self.attach_writer()?;
        self.records.unavailable_shards.lock().insert(0);
        let slowest = [500, 1_500, 6_000][self.fault_rng.random_range(0..3)] * MILLISECOND;
        let slow = leader % NODES.len() + 1;
        for node in NODES {
            if node == slow || self.fault_rng.random() {
                self.slow_down_disk(node, slowest);
            }
        }
        let pause = self.fault_rng.span(0, slowest);
        self.run_for(pause)?;
        if self.fault_rng.random_ratio(1, 3) {
            self.open_black_hole(leader, FOR_GOOD);
            // Until a padding is lost, this node may still answer small writes.
            self.run_for(2 * SECOND)?;
        } else {
            self.cut_power(leader, FOR_GOOD);
        }
        let limit = STEP_MAX + FAILOVER_SYNCS_MAX * slowest;
        self.write_within(limit, "a majority with slow disks must serve", &writer, Duration::MAX)?;
        self.await_slow_disk(slow, &writer, slowest)?;
        self.recover(FOR_GOOD)
    }

    /// One disk stays slow. If its node leads, the others must take over.
    pub(crate) fn keep_one_disk_slow(&mut self, node: usize) -> anyhow::Result<()> {
        if self.fault_rng.random() {
            self.make_leader(0, node)?;
        }
        let writer = self.attach_writer()?;
        self.records.unavailable_shards.lock().insert(0);
        let slowest = [800, 2_000, 5_000][self.fault_rng.random_range(0..3)] * MILLISECOND;
        self.slow_down_disk(node, slowest);
        let promise = "one slow disk must not slow the writes";
        self.write_within(HAND_OVER_MAX, promise, &writer, FAST_WRITE_MAX)?;
        self.await_slow_disk(node, &writer, slowest)?;
        self.recover(FOR_GOOD)
    }

    /// The switch port of a node drops large packets, perhaps from the start of an election.
    pub(crate) fn keep_black_hole_at_node(&mut self, node: usize) -> anyhow::Result<()> {
        let leads = self.fault_rng.random_ratio(3, 4);
        self.make_leader(0, if leads { node } else { node % NODES.len() + 1 })?;
        let writer = self.attach_writer()?;
        if self.fault_rng.random_ratio(1, 3) {
            self.records.unavailable_shards.lock().insert(0);
            NODES.into_iter().for_each(|it| self.cut_power(it, self.now));
            let pause = self.fault_rng.span(0, SECOND);
            self.run_for(pause)?;
        }
        self.open_black_hole(node, FOR_GOOD);
        self.write_within(STEP_MAX, "the two good nodes must serve", &writer, Duration::MAX)?;
        let name = format!("n{node}");
        self.await_warning(2 * STEP_MAX, "the link", move |it| {
            it.kind == "link_down" && it.peer.as_ref() == Some(&name) && it.advice.contains("MTU;")
        })?;
        self.recover(FOR_GOOD)
    }

    /// Large packets are lost between the load balancers and the leader, or all nodes.
    pub(crate) fn keep_black_hole_at_balancers(&mut self, leader: usize) -> anyhow::Result<()> {
        self.make_leader(0, leader)?;
        let writer = self.attach_writer()?;
        self.records.unavailable_shards.lock().insert(0);
        let has_detour = self.fault_rng.random_ratio(2, 3);
        let nodes = NODES.into_iter().filter(|node| *node == leader || !has_detour);
        let pairs =
            nodes.flat_map(|node| self.scenario.balancer_machines().map(move |it| (it, node)));
        self.drop_large_packets(pairs.collect(), FOR_GOOD);
        if has_detour {
            self.write_within(STEP_MAX, "another node must forward", &writer, Duration::MAX)?;
        }
        self.await_warning(3 * STEP_MAX, "the load balancer", |it| {
            it.kind == "balancer_silent" || it.kind == "link_down" && it.node.is_none()
        })?;
        self.recover(FOR_GOOD)
    }

    fn slow_down_disk(&mut self, node: usize, slowest: u64) {
        let period = self.fault_rng.span(slowest * 3 / 4, slowest);
        self.machines[node - 1].disk_period = period / MILLISECOND * MILLISECOND;
        self.machines[node - 1].sync_time = Some(Duration::from_nanos(period));
        self.recoveries.push((FOR_GOOD, Recovery::DiskSpeed(node)));
    }

    /// Attaches a new volume at a load balancer.
    fn attach_writer(&mut self) -> anyhow::Result<nbd_client::Connection> {
        let (api, servers) = (Api::new(&self.scenario), self.scenario.balancer_machines());
        let name = name_in_shard(FILLED, &self.scenario, 0);
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(STEP_MAX, "a new volume must be attached", async move {
            api.call("POST", "/volumes", json!({"name": name, "size": 1 << 20})).await?;
            Ok(attach(servers, &name, Duration::from_secs(3_600), &mut rng).await?.1)
        })
    }

    /// Writes until three writes in a row have each taken less than `latency_max`.
    fn write_within(
        &mut self,
        limit: u64,
        promise: &str,
        writer: &nbd_client::Connection,
        latency_max: Duration,
    ) -> anyhow::Result<()> {
        let writer = writer.clone();
        self.perform(limit, promise, async move {
            let mut count = 0;
            while count < 3 {
                let start = Instant::now();
                writer.write(0, Bytes::from(vec![1; 4096])).await?;
                count = if start.elapsed() < latency_max { count + 1 } else { 0 };
            }
            Ok(())
        })
    }

    /// Keeps writing, until health names the node for its slow syncs.
    fn await_slow_disk(
        &mut self,
        node: usize,
        writer: &nbd_client::Connection,
        slowest: u64,
    ) -> anyhow::Result<()> {
        // All blocking work waits for the period here, also the node's report, which reads no disk.
        self.machines[node - 1].disk_period = 1;
        let (writer, work_ended) = (writer.clone(), self.records.work_ended.clone());
        let write = async move {
            while !work_ended.is_cancelled() {
                writer.write(0, Bytes::from(vec![2; 4096])).await?;
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(write))?;
        let name = format!("n{node}");
        self.await_warning(2 * STEP_MAX + 8 * slowest, "the slow disk", move |it| {
            matches!(&*it.kind, "disk_slow" | "disk_hung") && it.node.as_ref() == Some(&name)
        })
    }

    fn await_warning(
        &mut self,
        limit: u64,
        subject: &str,
        fits: impl Fn(&HealthWarning) -> bool + Send + 'static,
    ) -> anyhow::Result<()> {
        let control = self.scenario.control_machine();
        self.perform(limit, &format!("health must name {subject}"), async move {
            loop {
                let mut health =
                    request(control, "GET", "/api/v1/cluster/health", &Value::Null).await?;
                let warnings: Vec<_> = serde_json::from_value(health.body["warnings"].take())?;
                debug!(?warnings, "health answered");
                if warnings.iter().any(&fits) {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}
