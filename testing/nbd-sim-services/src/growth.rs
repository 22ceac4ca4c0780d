//! Worlds in which nodes join and leave, and the planner moves the replicas.
//!
//! Three founders begin with all shards. The load balancers and the control API keep the founders'
//! `cluster.toml` to the end.
//!
//! - `census`: checks each change of the replicas against the safety rules.
//! - `moves`: orders further moves, and aims faults at them.
//! - `splits`: does the same for splits.

mod census;
mod moves;
mod splits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use nbd_log::io::MemoryDisk;
use nbd_sim::random::Draw as _;
use nbd_sim::time::{SECOND, SimTime};
use nbd_store::MapFile;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

pub(crate) use self::census::{Census, Presence, machine};
pub(crate) use self::moves::channel_to;
use crate::faults::Recovery;
use crate::http::Api;
use crate::incidents::{SPLIT_FAMILIES, STEP_MAX};
use crate::records::Records;
use crate::residents::{self, Place};
use crate::scenario::Profile;
use crate::world::World;

pub(crate) const FOUNDERS: usize = 3;

/// Longer than a common fault.
pub(crate) const REPLACE_AFTER: u64 = 5 * SECOND;

/// Each first shard gets a volume of this size that never changes. So sizes have a lower bound.
const BALLAST_MIB: u64 = 3;

/// The number of families that give splits something to divide.
const FAMILIES: usize = 5;

/// Holds a replica of each shard.
const AMPLE_MIB: u64 = 40;

/// The log takes up to 48 MiB of a small disk.
const SMALL_DISK_MIB: u64 = 84;

/// The planner has seen a new report of each node after this time.
const REST: u64 = 6 * SECOND;

/// Where a node stands, and how much it can store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Site {
    pub(crate) zone: char,
    pub(crate) room: Room,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Ample,
    OneReplica,
    NoReplica,
    /// The disk itself is small, and the node has no `--capacity`.
    SmallDisk,
}

/// The nodes that are out of service.
#[derive(Debug, Clone, Default)]
pub(crate) struct Absences {
    /// Nodes that have not joined yet, or are in a long outage. No other fault starts them.
    away: BTreeSet<usize>,
    dead: BTreeSet<usize>,
    /// Nodes whose removal the operator has requested.
    pub(crate) retired: BTreeSet<usize>,
}

impl Site {
    /// One node with ample room for each letter.
    pub(crate) fn in_zones(zones: &str) -> Vec<Self> {
        zones.chars().map(|zone| Self { zone, room: Room::Ample }).collect()
    }

    /// Draws 5 to 7 nodes. In some worlds, two founders share a zone.
    pub(crate) fn draw_all(rng: &mut StdRng) -> Vec<Self> {
        let mut sites = Self::in_zones(["abca", "abcd", "abcd", "aabc"][rng.random_range(0..4)]);
        for _ in 0..rng.random_range(1..=3) {
            let small = [Room::OneReplica, Room::OneReplica, Room::NoReplica, Room::SmallDisk];
            let room = small.get(rng.random_range(0..10)).copied().unwrap_or(Room::Ample);
            sites.push(Self { zone: rng.random_range('a'..='d'), room });
        }
        sites
    }
}

impl Room {
    pub(crate) const fn mebibytes(self) -> u64 {
        match self {
            Self::Ample => AMPLE_MIB,
            Self::OneReplica => 2 * BALLAST_MIB + 1,
            Self::NoReplica => BALLAST_MIB,
            Self::SmallDisk => SMALL_DISK_MIB,
        }
    }
}

impl Absences {
    pub(crate) fn keep_down(&self, node: usize) -> bool {
        self.away.contains(&node) || self.dead.contains(&node)
    }

    fn stays(&self, node: usize) -> bool {
        !self.dead.contains(&node) && !self.retired.contains(&node)
    }

    /// Whether the planner can still give each shard three zones.
    fn are_bearable(&self, sites: &[Site]) -> bool {
        let staying = (1..=sites.len()).filter(|node| self.stays(*node));
        let ample = staying.clone().map(|node| sites[node - 1]).filter(|it| it.room == Room::Ample);
        ample.map(|site| site.zone).collect::<BTreeSet<_>>().len() >= 3
            && 2 * self.dead.len() <= staying.count()
    }
}

impl World {
    /// Keeps all nodes but the founders from starting.
    pub(crate) fn hold_back_joiners(&self) {
        for node in FOUNDERS + 1..=self.scenario.sites.len() {
            self.records.absences.lock().away.insert(node);
            self.network.set_state(node, true, false);
            self.size_disk(node);
        }
    }

    /// Fills the founders' shards, and schedules the joins. Incidents order their own moves.
    pub(crate) fn begin_growth(&mut self) -> anyhow::Result<()> {
        self.await_map(FOUNDERS)?;
        for shard in 0..self.scenario.shards {
            self.fill_new_volume(shard, BALLAST_MIB)?;
        }
        if self.scenario.splits {
            self.create_residents()?;
        }
        let is_incident = self.scenario.profile == Profile::Incident;
        let mut settings = json!({"replace_after_seconds": REPLACE_AFTER / SECOND});
        if is_incident {
            settings["placement"] = json!("paused");
        }
        self.demand("PATCH", "/cluster".into(), settings)?;
        for node in FOUNDERS + 1..=self.scenario.nodes {
            let latest = if is_incident { 0 } else { self.scenario.duration / 4 };
            let time = self.now.plus(self.fault_rng.span(0, latest));
            self.recoveries.push((time, Recovery::Arrival(node)));
        }
        if is_incident { self.await_map(self.scenario.nodes) } else { Ok(()) }
    }

    fn create_residents(&mut self) -> anyhow::Result<()> {
        let mut draw = || Place::draw(&self.scenario, &mut self.fault_rng);
        let families = match self.scenario.profile {
            Profile::Incident => SPLIT_FAMILIES.to_vec(),
            _ => (0..FAMILIES).map(|_| [draw(), draw()]).collect(),
        };
        for (mark, [volume, clone]) in (1..).zip(families) {
            let names = [(volume, "resident"), (clone, "heir")]
                .map(|(place, prefix)| place.name(&format!("{prefix}{mark}"), &self.scenario));
            let (records, rng) = (Arc::clone(&self.records), StdRng::from_rng(&mut self.fault_rng));
            let creation = residents::create_family(records, names, mark, rng);
            self.perform(STEP_MAX, "a family must be created", creation)?;
        }
        Ok(())
    }

    /// Waits until the map has the first `nodes` nodes in their zones.
    pub(crate) fn await_map(&mut self, nodes: usize) -> anyhow::Result<()> {
        self.run_until(STEP_MAX, &format!("the map must have {nodes} nodes"), |world| {
            let census = world.records.census.lock();
            (1..=nodes).zip(&world.scenario.sites).all(|(node, site)| {
                census.entry(node).is_some_and(|it| it.zone.as_str().chars().eq([site.zone]))
            })
        })
    }

    /// Sends a request that the control API must accept.
    pub(crate) fn demand(
        &mut self,
        method: &'static str,
        path: String,
        body: Value,
    ) -> anyhow::Result<()> {
        let api = Api::new(&self.scenario);
        self.perform(STEP_MAX, &format!("{method} {path} must be answered"), async move {
            let response = api.call(method, &path, body).await?;
            ensure!(response.status < 300, "{method} {path}: {response:?}");
            Ok(())
        })
    }

    /// Cuts the power of a node or its whole zone, often for long enough to count as dead.
    pub(crate) fn begin_long_outage(&mut self, node: usize, of_zone: bool) {
        let until = self.now.plus(self.fault_rng.span(10 * SECOND, 30 * SECOND));
        // Overlapping outages would stop the planner for the whole work.
        if self.records.absences.lock().away.is_empty() {
            for other in 1..=self.scenario.nodes {
                let zone_of = |node: usize| self.scenario.sites[node - 1].zone;
                if other == node || of_zone && zone_of(other) == zone_of(node) {
                    self.take_away(other);
                    self.recoveries.push((until, Recovery::Arrival(other)));
                }
            }
        }
    }

    /// Cuts the power of a node until [`Self::bring_in`].
    pub(crate) fn take_away(&mut self, node: usize) {
        self.records.absences.lock().away.insert(node);
        self.cut_power(node, self.now);
        // Some clients never give up by themselves.
        self.network.reset(node, self.scenario.client_machine());
    }

    pub(crate) fn bring_in(&mut self, node: usize) -> anyhow::Result<()> {
        self.records.absences.lock().away.remove(&node);
        self.restart(node)
    }

    /// Whether the founders' file would lead to no map without the disk of `node`. A process that
    /// starts with only this file could then never find the cluster.
    pub(crate) fn is_last_way_to_map(&self, node: usize) -> bool {
        let absences = self.records.absences.lock();
        let has_map = |other: usize| {
            let file = MapFile::new(Arc::new(self.disks[other - 1].clone()));
            file.read().is_ok_and(|map| map.is_some())
        };
        let mut others = (1..=FOUNDERS).filter(|other| *other != node && absences.stays(*other));
        node <= FOUNDERS && !others.any(has_map)
    }

    /// Ends a node for good, unless the cluster could not heal.
    pub(crate) fn destroy_node(&mut self, node: usize) {
        let is_spare = self.records.census.lock().can_spare(node);
        if is_spare && self.try_absence(|absences| absences.dead.insert(node)) {
            self.take_away(node);
            // Only TCP's probes end a spliced connection, and the simulated network answers them.
            if self.scenario.splice {
                self.scenario.balancer_machines().for_each(|it| self.network.reset(node, it));
            }
            self.recoveries.push((self.now, Recovery::Arrival(node)));
            self.records.census.lock().lose_disk(node);
        }
    }

    /// Gives a node an empty disk, unless a shard needs its data.
    pub(crate) fn wipe_node(&mut self, node: usize, until: SimTime) {
        if self.records.census.lock().can_spare(node) {
            self.cut_power(node, until);
            self.disks[node - 1] = MemoryDisk::new(self.fault_rng.random());
            self.size_disk(node);
            self.records.census.lock().lose_disk(node);
        }
    }

    /// Asks for the removal of a node, and sometimes cancels it. The cluster may refuse both.
    pub(crate) fn retire_node(&mut self, node: usize) -> anyhow::Result<()> {
        let is_known = self.records.census.lock().entry(node).is_some();
        if !is_known || !self.try_absence(|absences| absences.retired.insert(node)) {
            return Ok(());
        }
        let (api, cancels) = (Api::new(&self.scenario), self.fault_rng.random_bool(0.2));
        let pause = Duration::from_nanos(self.fault_rng.span(0, 3 * SECOND));
        let removal = async move {
            api.call("DELETE", &format!("/nodes/n{node}"), Value::Null).await?;
            if cancels {
                tokio::time::sleep(pause).await;
                api.call("DELETE", &format!("/operations/remove-n{node}"), Value::Null).await?;
            }
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(removal))
    }

    /// Keeps the change if it is new, and the cluster can bear it.
    fn try_absence(&self, add: impl FnOnce(&mut Absences) -> bool) -> bool {
        let mut changed = self.records.absences.lock().clone();
        let is_kept = add(&mut changed) && changed.are_bearable(&self.scenario.sites);
        if is_kept {
            *self.records.absences.lock() = changed;
        }
        is_kept
    }

    fn size_disk(&self, node: usize) {
        if self.scenario.sites[node - 1].room == Room::SmallDisk {
            self.fill_disk(node, SMALL_DISK_MIB << 20);
        }
    }
}

/// Whether the service of a machine must work at the end.
pub(crate) fn remains(records: &Records, machine: usize) -> bool {
    let absences = records.absences.lock();
    let is_removed =
        absences.retired.contains(&machine) && records.census.lock().entry(machine).is_none();
    !absences.dead.contains(&machine) && !is_removed
}

/// Checks that all replicas are where they belong, and that the planner has nothing left to do.
pub(crate) async fn check_rest(records: &Records) -> anyhow::Result<()> {
    let scenario = &records.scenario;
    let plan = Api::new(scenario).get("/cluster/plan").await?;
    for node in (1..=scenario.nodes).filter(|node| remains(records, *node)) {
        ensure!(records.census.lock().entry(node).is_some(), "node {node} has not joined");
    }
    let census = records.census.lock();
    census.check_settled().map_err(|error| anyhow::anyhow!("{error}; the plan is {plan}"))?;
    if scenario.profile == Profile::Growth {
        let is_idle = plan["placement"] == "auto" && plan["actions"] == json!([]);
        ensure!(is_idle && census.has_rested(REST), "the planner does not rest: {plan}");
    }
    Ok(())
}
