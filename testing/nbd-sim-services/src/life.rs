//! The years of a cluster, as a random series of episodes. Each begins and ends with five nodes.
//!
//! - `wear`: episodes that the cluster must survive without a loss.
//! - `disasters`: episodes in which majorities and shards are lost.
//! - `operator`: what the manual tells an operator to do.
//! - `truth`: the real state of the shards, and the check that health is honest.
//! - `data`: the volumes, which must keep each write.

mod data;
mod disasters;
mod operator;
mod truth;
mod wear;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use nbd_sim::random::Draw as _;
use nbd_sim::time::{MILLISECOND, SECOND};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use self::truth::{Health, Truth};
use crate::faults::Fault;
use crate::growth::{FOUNDERS, REPLACE_AFTER};
use crate::world::{Report, World};

pub(crate) const EPISODES: usize = 3;

/// One letter for each machine. New nodes get the machines, and so the addresses, of removed ones.
pub(crate) const ZONES: &str = "abcdefgh";

const NODES: usize = 5;

/// Most of a life is spent waiting for timeouts, which short steps would only make expensive.
const LONG_STEP: u64 = 10 * MILLISECOND;

/// Enough for several changes of the planner's leader, each of which begins its waits again.
const HEALING_MAX: u64 = 150 * SECOND;

/// One of these may hit any node while the cluster heals.
const MISHAPS: [Fault; 5] =
    [Fault::Kill, Fault::PowerLoss, Fault::Pause, Fault::Partition, Fault::Reset];

#[derive(Default)]
pub(crate) struct Life {
    /// The machines of the nodes that the operator has not removed, oldest first.
    nodes: Vec<usize>,
    /// The byte that was last written to each volume.
    volumes: BTreeMap<String, u8>,
    /// The number of nodes and volumes that have got a name.
    named: u32,
    requests: usize,
    health: Arc<Mutex<Health>>,
}

impl World {
    pub(crate) fn live(&mut self) -> anyhow::Result<Report> {
        self.step_length = LONG_STEP;
        self.await_map(FOUNDERS)?;
        self.records.census.lock().end();
        self.life.nodes.extend(1..=FOUNDERS);
        self.insist("PATCH", "/cluster", json!({"replace_after_seconds": REPLACE_AFTER / SECOND}))?;
        self.add_families(2)?;
        self.add_nodes(NODES - FOUNDERS)?;
        let watch = truth::watch_health(Arc::clone(&self.records), Arc::clone(&self.life.health));
        self.spawn(self.scenario.client_machine(), Box::pin(watch))?;
        self.await_health()?;
        for episode in self.scenario.faults.clone() {
            let played = self.inject(episode, 0).and_then(|()| self.await_health());
            played.with_context(|| format!("{episode:?}, at {}", self.now))?;
        }
        Ok(Report {
            requests: self.life.requests,
            duration: self.now,
            faults: self.fault_count,
            splits: self.truth().shards.len() - self.scenario.shards,
            history_hash: xxh3_64(format!("{:?} {}", self.life.volumes, self.now).as_bytes()),
        })
    }

    /// The cluster must become whole without an operator, perhaps in spite of a mishap.
    fn heal(&mut self) -> anyhow::Result<()> {
        if self.fault_rng.random_bool(0.3) {
            let delay = self.fault_rng.span(0, 3 * SECOND);
            self.run_for(delay)?;
            let (fault, node) = (self.pick(&MISHAPS)?, self.pick(&self.running_nodes())?);
            self.inject(fault, node)?;
            self.await_truth("the mishap must end", |world, _| world.recoveries.is_empty())?;
        }
        self.await_health()
    }

    fn await_health(&mut self) -> anyhow::Result<()> {
        self.life.health.lock().is_ok = false;
        self.await_truth("the cluster must heal", |world, truth| {
            let health = world.life.health.lock();
            health.is_ok && truth.flaw(&health).is_none() && truth.is_at_rest()
        })?;
        self.check_and_write()
    }

    fn await_truth(
        &mut self,
        promise: &str,
        holds: impl Fn(&Self, &Truth) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = self.now.plus(HEALING_MAX);
        while !holds(self, &self.truth()) {
            if self.now >= deadline {
                let (shards, health) = (self.truth().shards, self.life.health.lock());
                anyhow::bail!(
                    "{promise}: the shards are {shards:?}; health says {}",
                    health.answer
                );
            }
            self.run_for(SECOND / 10)?;
        }
        Ok(())
    }

    fn truth(&self) -> Truth {
        Truth::of(&self.records.census.lock())
    }

    fn running_nodes(&self) -> Vec<usize> {
        let absences = self.records.absences.lock();
        self.life.nodes.iter().copied().filter(|node| !absences.keep_down(*node)).collect()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> anyhow::Result<T> {
        choices.choose(&mut self.fault_rng).copied().context("nothing to choose from")
    }

    /// Cuts the power of all running servers. Returns their machines.
    fn black_out(&mut self) -> Vec<usize> {
        let mut servers = self.running_nodes();
        servers.extend(self.scenario.nodes + 1..=self.scenario.control_machine());
        servers.iter().for_each(|server| self.take_away(*server));
        servers
    }

    fn power_on(&mut self, machines: &[usize]) -> anyhow::Result<()> {
        self.step()?;
        machines.iter().try_for_each(|machine| self.bring_in(*machine))
    }
}
