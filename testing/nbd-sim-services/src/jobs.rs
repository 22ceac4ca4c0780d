//! A user whose volume the cluster backs up and restores, while the runners die or freeze.
//!
//! The runners are control APIs on the machines of the load balancers. The user asks the third
//! one, which has no faults and no sealing key. The user writes as soon as a restore has opened
//! the volume, because a successor of its runner must not replace these writes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_api::job::Job;
use nbd_api::repository::Backup;
use nbd_api::{Operation, OperationState, Page, Session, Snapshot, Volume};
use nbd_backup::store::Location;
use nbd_backup::{Key, Repository};
use nbd_client::{Connection, Error};
use nbd_sim::random::Draw as _;
use nbd_sim::time::SECOND;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::client::attach;
use crate::faults::Fault;
use crate::http::Api;
use crate::network::{GRPC, endpoint};
use crate::records::Records;
use crate::world::World;

/// A load balancer does not use this port.
pub(crate) const RUNNER_PORT: u16 = GRPC;

const VOLUME: &str = "saved";
const SIZE: usize = 256 << 10;
const BLOCK: usize = 4096;

/// The client gives up early, and continues through another server while the fault lasts.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A volume that admits no client for this long may have been left closed.
const ATTACH_PATIENCE: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The chance of a fault for each runner, when the volume closes or its snapshots change. It is
/// small, because each fault can stop the work for a whole lease.
const FAULT_CHANCE: f64 = 0.05;

/// That chance when the volume opens. The user then writes, and the restore is not yet recorded.
const OPENING_FAULT_CHANCE: f64 = 0.5;

/// What a step of a backup or restore changes in the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sighting {
    is_closed: bool,
    snapshots: usize,
}

/// Reads the replica that has applied the most entries. The result never goes back in time, even
/// if that replica dies.
fn sight(records: &Records) -> Option<Sighting> {
    let mut newest = records.sighting.lock();
    for reader in records.census.lock().readers.values().flatten() {
        if newest.is_none_or(|(applied, _)| applied < reader.applied())
            && let Some(volume) = reader.volume_by_name(VOLUME)
        {
            let snapshots = reader.snapshots_of(volume.id).len();
            let sighting = Sighting { is_closed: volume.fill.is_some(), snapshots };
            *newest = Some((reader.applied(), sighting));
        }
    }
    newest.map(|(_, sighting)| sighting)
}

impl World {
    /// Creates the repository, the volume and its job.
    pub(crate) fn begin_jobs(&mut self) -> anyhow::Result<()> {
        let api = Api::at(endpoint(*self.scenario.balancer_machines().start(), RUNNER_PORT));
        let path = self.services.directory().join("repository");
        self.perform(60 * SECOND, "a job must be added", async move {
            let key = Key::generate();
            Repository::init(Location::from_path(&path)?.create(None)?, &key).await?;
            let labels = json!({"backup": "yes"});
            let volume = json!({"name": VOLUME, "size": SIZE, "labels": labels});
            api.call("POST", "/volumes", volume).await?;
            // The cluster needs some seconds for its format level and its map.
            let repository = json!({"name": "main", "location": path, "key": key.to_file()});
            while api.call("POST", "/repositories", repository.clone()).await?.status == 409 {}
            let job = json!({
                "name": "daily", "repository": "main", "every_seconds": 86_400, "labels": labels,
            });
            let added = api.call("POST", "/jobs", job).await?;
            ensure!(added.status == 201, "{added:?}");
            Ok(())
        })
    }

    /// Aims faults at the runners, whose steps are too short for random faults. Call this after
    /// each step.
    pub(crate) fn disturb_runners(&mut self, before: &mut Option<Sighting>) -> anyhow::Result<()> {
        let now = sight(&self.records);
        let chance = match std::mem::replace(before, now).zip(now) {
            Some((before, now)) if before.is_closed && !now.is_closed => OPENING_FAULT_CHANCE,
            Some((before, now)) if before != now => FAULT_CHANCE,
            _ => return Ok(()),
        };
        for machine in self.scenario.balancer_machines() {
            if !self.fault_rng.random_bool(chance) {
                continue;
            }
            if self.fault_rng.random() {
                self.inject(Fault::Kill, machine)?;
            } else {
                // The runner wakes up before, while or after a successor does its work.
                let until = self.now.plus(self.fault_rng.span(9 * SECOND, 14 * SECOND));
                info!(machine, %until, "runner frozen");
                self.machines[machine - 1].paused_until = until;
                self.fault_count += 1;
            }
        }
        Ok(())
    }
}

pub(crate) async fn run(records: Arc<Records>, rng: StdRng) -> anyhow::Result<()> {
    let api = Api::new(&records.scenario);
    let mut user = User { records, api, rng, content: vec![0; SIZE] };
    loop {
        user.write().await?;
        let backup = user.back_up().await?;
        let saved = user.content.clone();
        user.write().await?;
        user.restore(&backup, &saved).await?;
        if user.records.work_ended.is_cancelled() {
            return Ok(());
        }
    }
}

struct User {
    records: Arc<Records>,
    api: Api,
    rng: StdRng,
    /// What the volume must have, unless a restore is at work.
    content: Vec<u8>,
}

impl User {
    /// Repeats the run until it has saved the volume. A run skips a volume that is closed.
    ///
    /// Returns the ID of the backup. A runner whose clock is behind may soon make a newer one.
    async fn back_up(&mut self) -> anyhow::Result<String> {
        loop {
            let run = self.api.call("POST", "/jobs/daily/run", Value::Null).await?;
            let run = serde_json::from_value(run.body).context("ask for a run")?;
            let is_done = self.end_of(&run).await? == OperationState::Done;
            let jobs: Page<Job> = serde_json::from_value(self.api.get("/jobs").await?)?;
            if is_done && jobs.items[0].last_run.as_ref().is_some_and(|run| run.succeeded == 1) {
                return self.newest_backup().await;
            }
            self.attach().await?;
        }
    }

    /// The clocks differ, so only the order of the volume's snapshots shows the newest backup.
    async fn newest_backup(&mut self) -> anyhow::Result<String> {
        loop {
            let snapshots = self.api.get(&format!("/volumes/{VOLUME}/snapshots")).await?;
            let snapshots: Page<Snapshot> = serde_json::from_value(snapshots)?;
            // Only a runner can read the repository.
            let runner = self.rng.random_range(self.records.scenario.balancer_machines());
            let path = format!("/repositories/main/backups?volume={VOLUME}");
            if let Ok(Ok(page)) =
                timeout(TIMEOUT, Api::at(endpoint(runner, RUNNER_PORT)).get(&path)).await
            {
                let backups: Page<Backup> = serde_json::from_value(page)?;
                let ids = snapshots.items.iter().filter_map(|it| it.name.strip_prefix("backup-"));
                if let Some(id) = ids.rev().find(|id| backups.items.iter().any(|it| it.id == *id)) {
                    return Ok(id.to_owned());
                }
            }
            self.waits_for("no runner lists the backup of a snapshot".to_owned());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats the restore until the volume has had the content `saved`, and has kept later writes.
    async fn restore(&mut self, backup: &str, saved: &[u8]) -> anyhow::Result<()> {
        loop {
            let request = json!({"volume": VOLUME, "backup": backup, "overwrite": true});
            let reply = self.api.call("POST", "/repositories/main/restores", request).await?;
            if reply.status == 409 {
                self.waits_for(format!("the restore is refused: {reply:?}"));
                self.end_sessions().await?;
                continue;
            }
            let operation = serde_json::from_value(reply.body).context("ask for a restore")?;
            let has_opened = tokio::select! {
                () = self.reopening() => true,
                state = self.end_of(&operation) => state? == OperationState::Done,
            };
            if !has_opened {
                continue;
            }
            let found = self.read().await?;
            let is_restored = found == saved;
            // A runner that has written nothing may give the volume back as it was.
            ensure!(is_restored || found == self.content, "a restore has opened a mix of data");
            if is_restored {
                self.content = found;
                self.write().await?;
            }
            let is_done = self.end_of(&operation).await? == OperationState::Done;
            if is_restored {
                ensure!(self.read().await? == self.content, "a restore has replaced later writes");
                return Ok(());
            }
            if is_done {
                ensure!(self.read().await? == saved, "a finished restore lacks the backup's data");
                self.content = saved.to_vec();
                return Ok(());
            }
        }
    }

    /// Returns once the volume was closed to clients, and is open again.
    async fn reopening(&self) {
        for is_closed in [true, false] {
            while sight(&self.records).is_none_or(|it| it.is_closed != is_closed) {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }

    async fn end_of(&self, operation: &Operation) -> anyhow::Result<OperationState> {
        loop {
            let now = self.api.get(&format!("/operations/{}", operation.id)).await?;
            let now: Operation = serde_json::from_value(now).context("find the operation")?;
            self.waits_for(now.message);
            if now.state != OperationState::Running {
                return Ok(now.state);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Changes some blocks, and leaves no session whose write could still arrive.
    async fn write(&mut self) -> anyhow::Result<()> {
        ensure!(self.read().await? == self.content, "a restore has replaced later writes");
        let first = self.rng.random_range(0..SIZE / BLOCK);
        let range = first * BLOCK..self.rng.random_range(first + 1..=SIZE / BLOCK) * BLOCK;
        self.rng.fill(&mut self.content[range.clone()]);
        let data = Bytes::copy_from_slice(&self.content[range.clone()]);
        loop {
            match self.attach().await?.write(range.start as u64, data.clone()).await {
                Err(Error::Lost(_)) => {}
                written => break written?,
            }
        }
        self.end_sessions().await
    }

    async fn read(&mut self) -> anyhow::Result<Vec<u8>> {
        loop {
            match self.attach().await?.read(0, SIZE as u64).await {
                Err(Error::Lost(_)) => {}
                read => return Ok(read?),
            }
        }
    }

    /// A runner that wakes up late can close the volume again, and die. It has written nothing
    /// then, so the user releases the volume as the manual advises.
    async fn attach(&mut self) -> anyhow::Result<Connection> {
        loop {
            let attached =
                attach(1..=self.records.scenario.servers(), VOLUME, TIMEOUT, &mut self.rng);
            if let Ok(attached) = timeout(ATTACH_PATIENCE, attached).await {
                return Ok(attached?.1);
            }
            let path = format!("/volumes/{VOLUME}");
            let volume: Volume = serde_json::from_value(self.api.get(&path).await?)?;
            self.waits_for(format!("the volume admits no client: {:?}", volume.fill));
            let running: Page<Operation> =
                serde_json::from_value(self.api.get("/operations?backups=true").await?)?;
            let is_idle = running.items.iter().all(|it| it.state != OperationState::Running);
            if let Some(fill) = volume.fill.filter(|_| is_idle) {
                let end = json!({"writer": fill.writer, "force": true});
                self.api.call("POST", &format!("{path}/release"), end).await?;
            }
        }
    }

    /// Ends the sessions of the user's lost connections. A copy that loses one must resume.
    async fn end_sessions(&self) -> anyhow::Result<()> {
        let sessions = self.api.get(&format!("/sessions?volume={VOLUME}")).await?;
        for session in serde_json::from_value::<Page<Session>>(sessions)?.items {
            self.api.call("DELETE", &format!("/sessions/{}", session.id), Value::Null).await?;
        }
        Ok(())
    }

    fn waits_for(&self, what: String) {
        *self.records.waiting_for.lock() = what;
    }
}
