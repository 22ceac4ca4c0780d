//! A user who takes groups of snapshots, while a client counts across their volumes.
//!
//! The client marks one sector after the other, in the volumes in turn, each after the last answer.
//! The marks of one instant thus have no gap. No sector changes twice, so the late write of a lost
//! connection does no harm. The user deletes nothing, so each visible snapshot must stay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_api::{Page, Snapshot, SnapshotGroup};
use nbd_client::{Connection, Error};
use nbd_model::VolumeId;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::client::{attach, name_in_shard};
use crate::faults::Fault;
use crate::http::{Api, request};
use crate::records::Records;
use crate::scenario::Scenario;
use crate::world::World;

pub(crate) const PATH: &str = "/snapshot-groups";

const VOLUMES: usize = 3;
const SECTORS: usize = 1024;
const MARK: [u8; 512] = [0x5a; 512];
const SIZE: u64 = (SECTORS * MARK.len()) as u64;

/// With this many groups, one page lists all snapshots of a volume.
const GROUPS_MAX: usize = 24;

/// The client gives up early, and continues through another server while the fault lasts.
const TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The chance of a fault when a leader takes, confirms or discards a pending snapshot.
const FAULT_CHANCE: f64 = 0.08;

const AIMED_FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::PowerLoss, Fault::Pause, Fault::Partition, Fault::HungDisk, Fault::Reset];

/// Pending snapshots, each with a node that has it.
pub(crate) type Pending = BTreeSet<(usize, VolumeId)>;

/// The names of the volumes. The first one is in shard 0, and the others follow in turn.
pub(crate) fn volumes(scenario: &Scenario) -> [String; VOLUMES] {
    std::array::from_fn(|at| name_in_shard(&format!("counted{at}"), scenario, at % scenario.shards))
}

pub(crate) fn new_group(scenario: &Scenario, name: &str) -> Value {
    json!({"name": name, "volumes": volumes(scenario)})
}

/// Creates the volumes, and takes a first group as soon as the format level allows it.
pub(crate) async fn prepare(scenario: Scenario) -> anyhow::Result<()> {
    let api = Api::new(&scenario);
    for name in volumes(&scenario) {
        api.call("POST", "/volumes", json!({"name": name, "size": SIZE})).await?;
    }
    let body = new_group(&scenario, "empty");
    loop {
        let reply = api.call_with_key("POST", PATH, Some("empty"), &body).await?;
        if reply.body["type"] != "/problems/upgrade-required" {
            ensure!(reply.body["complete"] == true, "the first group: {reply:?}");
            return Ok(());
        }
    }
}

/// The pending snapshots in the stores of all serving leaders.
pub(crate) fn pending(records: &Records) -> Pending {
    let (census, mut pending) = (records.census.lock(), Pending::new());
    for (&node, readers) in &census.readers {
        let leads = |shard| census.leaders.get(&node).into_iter().flatten().any(|it| it.0 == shard);
        for reader in readers.iter().filter(|reader| leads(reader.shard())) {
            pending.extend(reader.pending_snapshots().iter().map(|snapshot| (node, snapshot.id)));
        }
    }
    pending
}

impl World {
    /// Aims faults at cuts, which are too short for random faults. Call this after each step.
    pub(crate) fn disturb_cuts(&mut self, before: &mut Pending) -> anyhow::Result<()> {
        let now = pending(&self.records);
        if now != *before
            && self.fault_rng.random_bool(FAULT_CHANCE)
            && let Some(&(node, _)) = now.union(before).choose(&mut self.fault_rng)
        {
            let fault = AIMED_FAULTS[self.fault_rng.random_range(0..AIMED_FAULTS.len())];
            self.inject(fault, node)?;
        }
        *before = now;
        Ok(())
    }
}

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let (api, volumes) = (Api::new(&records.scenario), volumes(&records.scenario));
    let user = User { records: &records, api, volumes, answered: AtomicUsize::new(0) };
    let counting = user.count(StdRng::from_rng(&mut rng));
    let ((), (), seen) = tokio::try_join!(counting, user.take_groups(&mut rng), user.watch())?;

    let groups = loop {
        match user.settled_groups().await {
            Ok(groups) => break groups,
            Err(reason) => *records.waiting_for.lock() = format!("{reason:#}"),
        }
        sleep(POLL_INTERVAL).await;
    };
    for id in seen {
        let remains = groups.iter().flat_map(|group| &group.snapshots).any(|it| it.id == id);
        ensure!(remains, "the snapshot {id} was listed, but its cut has failed");
    }
    for group in &groups {
        user.instant_of(group, &mut rng).await.context("after the faults")?;
    }
    Ok(())
}

struct User<'a> {
    records: &'a Records,
    api: Api,
    volumes: [String; VOLUMES],
    /// The number of marks whose writes were answered.
    answered: AtomicUsize,
}

impl User<'_> {
    async fn count(&self, mut rng: StdRng) -> anyhow::Result<()> {
        let (ended, mut connections) = (&self.records.work_ended, [const { None }; VOLUMES]);
        while !ended.is_cancelled() && self.answered.load(Relaxed) < VOLUMES * (SECTORS - 1) {
            self.mark_next(&mut connections, &mut rng).await?;
            sleep(Duration::from_millis(rng.random_range(0..15))).await;
        }
        // A volume that stays held keeps this last round from ending.
        ended.cancelled().await;
        for _ in 0..VOLUMES {
            self.mark_next(&mut connections, &mut rng).await?;
        }
        Ok(())
    }

    async fn mark_next(
        &self,
        connections: &mut [Option<Connection>],
        rng: &mut StdRng,
    ) -> anyhow::Result<()> {
        let number = self.answered.load(Relaxed);
        let (at, offset) = (number % VOLUMES, (number / VOLUMES * MARK.len()) as u64);
        loop {
            let connection = match connections[at].take() {
                Some(connection) => connection,
                None => self.attach(&self.volumes[at], rng).await?,
            };
            let written = connection.write(offset, Bytes::from_static(&MARK)).await;
            if !matches!(written, Err(Error::Lost(_))) {
                connections[at] = Some(connection);
                self.answered.store(number + 1, Relaxed);
                return written.with_context(|| format!("a write to {} failed", self.volumes[at]));
            }
        }
    }

    async fn take_groups(&self, rng: &mut StdRng) -> anyhow::Result<()> {
        let scenario = &self.records.scenario;
        for name in (0..GROUPS_MAX).map(|number| format!("group-{number}")) {
            let pause = sleep(Duration::from_millis(rng.random_range(0..500)));
            if self.records.work_ended.run_until_cancelled(pause).await.is_none() {
                break;
            }
            let body = new_group(scenario, &name);
            if rng.random_bool(0.3) {
                // The user leaves, so the leaders must settle this cut beside the next ones.
                let path = format!("/api/v1{PATH}");
                let call = request(scenario.control_machine(), "POST", &path, &body);
                let _ = timeout(Duration::from_millis(rng.random_range(1..200)), call).await;
                continue;
            }
            let before = self.answered.load(Relaxed);
            let reply = self.api.call_with_key("POST", PATH, Some(&name), &body).await?;
            // One write can have taken effect without an answer yet.
            let during = before..=self.answered.load(Relaxed) + 1;
            ensure!(reply.body["complete"] == true, "{name} was answered with {reply:?}");
            let group: SnapshotGroup = serde_json::from_value(reply.body)?;
            let found = self.api.get(&format!("{PATH}/{}", group.id)).await?;
            ensure!(found["complete"] == true, "{name} is incomplete after its answer: {found}");
            let marks = self.instant_of(&group, rng).await?;
            ensure!(during.contains(&marks), "{name} has {marks} marks, not {during:?}");
        }
        Ok(())
    }

    /// Returns the id of each snapshot that a list has shown during the work.
    async fn watch(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut seen = BTreeSet::new();
        while !self.records.work_ended.is_cancelled() {
            for volume in &self.volumes {
                let page = self.api.get(&format!("/volumes/{volume}/snapshots")).await?;
                let page: Page<Snapshot> = serde_json::from_value(page)?;
                seen.extend(page.items.into_iter().map(|snapshot| snapshot.id));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(seen)
    }

    /// All groups. Fails as long as a cut is neither complete nor gone.
    async fn settled_groups(&self) -> anyhow::Result<Vec<SnapshotGroup>> {
        let page: Page<SnapshotGroup> = serde_json::from_value(self.api.get(PATH).await?)?;
        ensure!(page.missing_shards.is_empty(), "the list of groups lacks a shard");
        let left = pending(self.records);
        ensure!(left.is_empty(), "pending snapshots are left: {left:?}");
        for group in &page.items {
            ensure!(group.complete, "the group {} stays incomplete", group.name);
        }
        Ok(page.items)
    }

    /// Checks that a group shows one instant, and returns the number of marks at that instant.
    async fn instant_of(&self, group: &SnapshotGroup, rng: &mut StdRng) -> anyhow::Result<usize> {
        let (name, mut counts) = (&group.name, Vec::new());
        for volume in &self.volumes {
            let data = loop {
                match self.attach(&format!("{volume}@{name}"), rng).await?.read(0, SIZE).await {
                    Err(Error::Lost(_)) => {}
                    read => break read.with_context(|| format!("cannot read {volume}@{name}"))?,
                }
            };
            counts.push(data.chunks(MARK.len()).take_while(|sector| **sector == MARK).count());
        }
        info!(name, ?counts, "group read");
        let has_no_gap = counts.is_sorted_by(|a, b| a >= b) && counts[0] <= counts[VOLUMES - 1] + 1;
        ensure!(has_no_gap, "{name} is not one instant: its volumes have {counts:?} marks");
        Ok(counts.iter().sum())
    }

    async fn attach(&self, export: &str, rng: &mut StdRng) -> anyhow::Result<Connection> {
        Ok(attach(1..=self.records.scenario.servers(), export, TIMEOUT, rng).await?.1)
    }
}
