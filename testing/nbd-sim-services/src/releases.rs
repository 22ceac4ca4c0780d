//! Mixes two releases: one with the first format level, and the present one.
//!
//! All servers start with the old release and are upgraded one by one. Faults return them to the
//! old release for a while, and an operator raises the level as soon as the cluster allows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nbd_log::io::Disk as _;
use nbd_model::{FormatLevel, LogIndex, ShardId};
use nbd_replica::Replica;
use nbd_sim::random::Draw as _;
use nbd_sim::time::{SECOND, SimTime};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::time::sleep;

use crate::faults::Recovery;
use crate::http::Api;
use crate::records::Records;
use crate::scenario::{Profile, Scenario};
use crate::world::World;

const OLD: FormatLevel = FormatLevel::FIRST;
const NEW: FormatLevel = FormatLevel::LATEST;

/// Interval between checks of the levels on a node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the checks of format levels need to know.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// The machines that start the new release.
    upgraded: BTreeSet<usize>,
    /// The operator has asked for the raise, so the old release may be locked out.
    is_raise_requested: bool,
    /// The shards of which the old release has had a replica. Faults can delay a formation until
    /// all founders are upgraded, and such a shard raises its level by itself.
    old_shards: BTreeSet<ShardId>,
    /// Nodes whose preparation was undone by hand.
    forced: BTreeSet<usize>,
    /// Nodes that lost their disk. They learn the level when they join, ahead of their log.
    pub(crate) wiped: BTreeSet<usize>,
    /// For each shard, the lowest applied index at which a replica had left the old level.
    raised_at: BTreeMap<ShardId, LogIndex>,
}

impl Releases {
    /// The highest format level of the release that a machine starts.
    pub(crate) fn level_max(&self, scenario: &Scenario, machine: usize) -> FormatLevel {
        if scenario.profile != Profile::Upgrade || self.upgraded.contains(&machine) {
            NEW
        } else {
            OLD
        }
    }

    /// Accepts the failure of a node if its old release is rightly locked out.
    pub(crate) fn excuse(
        &self,
        scenario: &Scenario,
        machine: usize,
        failure: anyhow::Error,
    ) -> anyhow::Result<()> {
        let text = format!("{failure:#}");
        if !text.contains("install a newer release") {
            return Err(failure);
        }
        let has_new_shard = self.old_shards.len() < scenario.shards;
        ensure!(
            self.is_raise_requested || has_new_shard,
            "locked out before the operator's request: {text}"
        );
        let is_locked_out = text.contains("has format version") || text.contains("cannot form");
        ensure!(is_locked_out || self.forced.contains(&machine), "not locked out: {text}");
        Ok(())
    }
}

impl World {
    /// Schedules the first upgrade of each server.
    pub(crate) fn plan_upgrades(&mut self) {
        for machine in 1..=self.scenario.servers() {
            let time = self.now.plus(self.fault_rng.span(SECOND, 4 * SECOND));
            self.recoveries.push((time, Recovery::Upgrade(machine)));
        }
    }

    /// Restarts a server with the new release, unless the server already has it.
    pub(crate) fn upgrade(&mut self, machine: usize) -> anyhow::Result<()> {
        if self.records.releases.lock().upgraded.insert(machine) {
            self.records.disrupted_servers.lock().insert(machine);
            self.restart(machine)?;
        }
        Ok(())
    }

    /// Restarts a server with the old release, which runs until `until`. With `is_forced`, an
    /// operator first removes the lock-out from the data directory.
    pub(crate) fn downgrade(
        &mut self,
        machine: usize,
        is_forced: bool,
        until: SimTime,
    ) -> anyhow::Result<()> {
        self.cut_power(machine, self.now.plus(SECOND / 20));
        let mut releases = self.records.releases.lock();
        releases.upgraded.remove(&machine);
        if let Some(disk) = self.disks.get(machine - 1)
            && is_forced
            && disk.exists("meta.redb")?
        {
            nbd_store::node::undo_preparation(disk)?;
            releases.forced.insert(machine);
        }
        self.recoveries.push((until, Recovery::Upgrade(machine)));
        Ok(())
    }
}

/// Fails when a replica has passed the raise of its shard without following it.
pub(crate) async fn watch_levels(
    replica: &Replica,
    machine: usize,
    records: &Records,
) -> anyhow::Error {
    if records.scenario.profile != Profile::Upgrade {
        return std::future::pending().await;
    }
    loop {
        for reader in replica.readers() {
            let (shard, applied, level) = (reader.shard(), reader.applied(), reader.format_level());
            let mut releases = records.releases.lock();
            if !releases.upgraded.contains(&machine) && reader.formation().is_some() {
                releases.old_shards.insert(shard);
            }
            let raised_at = releases.raised_at.get(&shard).copied();
            if level == OLD && raised_at.is_some_and(|raised_at| raised_at <= applied) {
                return anyhow::anyhow!("shard {shard} has diverged: level {level} at {applied}");
            }
            if level > OLD && !releases.wiped.contains(&machine) {
                releases.raised_at.insert(shard, raised_at.map_or(applied, |at| at.min(applied)));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// An operator who waits for a while, and then asks for the raise until the work ends.
pub(crate) async fn raise_level(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    sleep(Duration::from_millis(rng.random_range(0..6_000))).await;
    records.releases.lock().is_raise_requested = true;
    while !records.work_ended.is_cancelled() {
        Api::new(&records.scenario).call("POST", "/cluster/upgrade", Value::Null).await?;
        sleep(Duration::from_millis(rng.random_range(0..300))).await;
    }
    Ok(())
}

/// Asks for the raise once more, and checks that every shard has the new level.
pub(crate) async fn check_raised(scenario: &Scenario) -> anyhow::Result<()> {
    let response = Api::new(scenario).call("POST", "/cluster/upgrade", Value::Null).await?;
    let level = response.body["level"].as_u64().context("the raise is refused");
    match level.with_context(|| response.body.to_string())? {
        level if level == u64::from(NEW.get()) => Ok(()),
        level => bail!("the cluster has format level {level}"),
    }
}
