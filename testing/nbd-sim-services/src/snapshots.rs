//! A user who takes, reads, clones, restores and deletes the snapshots of one small volume.
//!
//! Requests without an answer can take effect late. Each creation and rollback therefore has an
//! idempotency key, and the user never reuses a name. Rollbacks and deletions are forced, because
//! the sessions of lost connections remain for a while.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_client::{Connection, Error};
use nbd_model::VolumeId;
use nbd_model::limits::{CHAIN_BRANCHES_MAX, CHUNK_BYTES};
use nbd_sim::content;
use nbd_sim::history::{SECTOR_BYTES, Value};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom as _, IndexedRandom as _, SliceRandom as _};
use serde_json::{Value as Json, json};
use tokio::time::sleep;
use tracing::info;

use crate::client::{attach, byte_range, is_expected_error, name_in_shard};
use crate::http::Api;
use crate::records::Records;

const SIZE: u64 = 3 * CHUNK_BYTES;
const SECTORS: u64 = SIZE / SECTOR_BYTES;

/// Marks the written sectors. No other client uses this stamp.
const STAMP: VolumeId = VolumeId(u64::MAX);

/// Each round can lengthen the volume's chain, and a clone adds one more branch.
const ROUNDS: usize = CHAIN_BRANCHES_MAX - 2;

/// The pauses grow by this much in each round. Short worlds thus see all steps, and long worlds
/// stay cheap.
const PAUSE_GROWTH: Duration = Duration::from_millis(800);

/// The user gives up early, and continues through another server while the fault lasts.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let scenario = &records.scenario;
    let name = name_in_shard("origin", scenario, rng.random_range(0..scenario.shards));
    let mut user = User { records: &records, api: Api::new(scenario), rng, last_number: 0 };
    user.post("/volumes", json!({"name": name, "size": SIZE})).await?;
    let zeroes = (0..SECTORS).map(|_| vec![Value::ZERO]).collect();
    let mut volume = Export::new(name, zeroes);
    user.write(&mut volume, 0..SECTORS, false).await?;

    let (mut snapshots, mut clones, mut pause_max) = (Vec::new(), Vec::new(), Duration::ZERO);
    'work: for _ in 0..ROUNDS {
        let mut steps = [Step::Take, Step::Clone, Step::RollBack, Step::Take, Step::Delete];
        steps[1..].shuffle(&mut user.rng);
        for step in steps {
            let pause = sleep(pause_max.mul_f64(user.rng.random()));
            if records.work_ended.run_until_cancelled(pause).await.is_none() {
                break 'work;
            }
            match step {
                Step::Take => snapshots.extend(user.take(&mut volume).await?),
                Step::Clone => clones.extend(user.clone_one(&volume, &snapshots).await?),
                Step::RollBack => user.roll_back(&mut volume, &mut snapshots).await?,
                Step::Delete => user.delete_surplus(&mut snapshots, &mut clones).await?,
            }
        }
        pause_max += PAUSE_GROWTH;
    }

    records.work_ended.cancelled().await;
    for export in snapshots.iter_mut().chain(&mut clones).chain([&mut volume]) {
        user.compare(export).await.context("after the faults")?;
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum Step {
    Take,
    Clone,
    RollBack,
    Delete,
}

/// A volume, clone or snapshot, and what it may contain.
struct Export {
    name: String,
    /// The possible values of each sector. A read or an acknowledged write leaves only one.
    sectors: Vec<Vec<Value>>,
    /// The writes of lost connections. They can take effect until a rollback ends their sessions.
    late_writes: Vec<(Range<u64>, Value)>,
    connection: Option<Connection>,
}

impl Export {
    const fn new(name: String, sectors: Vec<Vec<Value>>) -> Self {
        Self { name, sectors, late_writes: Vec::new(), connection: None }
    }

    /// The values that each sector may have now, including those of late writes.
    fn content(&self) -> Vec<Vec<Value>> {
        let mut sectors = self.sectors.clone();
        for (sector, values) in (0..).zip(&mut sectors) {
            let late = self.late_writes.iter().filter(|(range, _)| range.contains(&sector));
            values.extend(late.map(|(_, value)| *value));
        }
        sectors
    }

    /// Checks that a rollback or a deletion has ended the session.
    async fn expect_ended(self) -> anyhow::Result<()> {
        let Some(connection) = self.connection else { return Ok(()) };
        let result = connection.read(0, SECTOR_BYTES).await;
        ensure!(result.is_err(), "an ended session has read {}", self.name);
        Ok(())
    }
}

struct User<'a> {
    records: &'a Records,
    api: Api,
    rng: StdRng,
    /// Makes names, keys and written values unique.
    last_number: u64,
}

impl User<'_> {
    async fn take(&mut self, volume: &mut Export) -> anyhow::Result<Option<Export>> {
        let name = format!("s{}", self.next_number());
        let path = format!("/volumes/{}/snapshots", volume.name);
        let Some(_) = self.create(&path, json!({"name": name})).await? else { return Ok(None) };
        let mut snapshot = Export::new(format!("{}@{name}", volume.name), volume.content());
        self.overwrite(volume).await?;
        self.compare(&mut snapshot).await?;
        Ok(Some(snapshot))
    }

    /// Clones a snapshot, or sometimes the current content, under a name of any shard.
    async fn clone_one(
        &mut self,
        volume: &Export,
        snapshots: &[Export],
    ) -> anyhow::Result<Option<Export>> {
        let snapshot = snapshots.choose(&mut self.rng).filter(|_| self.rng.random_bool(0.8));
        let source = snapshot.unwrap_or(volume);
        let (prefix, scenario) = (format!("clone{}", self.next_number()), &self.records.scenario);
        let name = name_in_shard(&prefix, scenario, self.rng.random_range(0..scenario.shards));
        let body = json!({"name": name, "source": source.name});
        let Some(_) = self.create("/volumes", body).await? else { return Ok(None) };
        let mut clone = Export::new(name, source.content());
        self.overwrite(&mut clone).await?;
        self.compare(&mut clone).await?;
        Ok(Some(clone))
    }

    async fn roll_back(
        &mut self,
        volume: &mut Export,
        snapshots: &mut Vec<Export>,
    ) -> anyhow::Result<()> {
        let Some(snapshot) = snapshots.choose_mut(&mut self.rng) else { return Ok(()) };
        self.compare(snapshot).await?;
        let (_, name) = snapshot.name.split_once('@').context("not a snapshot")?;
        let discards: bool = self.rng.random();
        let body = json!({"snapshot": name, "force": true, "discard_current": discards});
        let reply = self.post(&format!("/volumes/{}/rollback", volume.name), body).await?;
        let old = std::mem::replace(volume, Export::new(volume.name.clone(), snapshot.content()));
        if !discards {
            let saved = reply["saved_as"].as_str().context("a rollback has saved no snapshot")?;
            snapshots.push(Export::new(format!("{}@{saved}", old.name), old.content()));
        }
        old.expect_ended().await?;
        self.overwrite(volume).await?;
        self.compare(volume).await
    }

    /// Leaves one random snapshot and one random clone, so that some outlive several checkpoints.
    async fn delete_surplus(
        &mut self,
        snapshots: &mut Vec<Export>,
        clones: &mut Vec<Export>,
    ) -> anyhow::Result<()> {
        for exports in [snapshots, clones] {
            while exports.len() > 1 {
                let mut export = exports.swap_remove(self.rng.random_range(0..exports.len()));
                self.compare(&mut export).await?;
                let path = self.deletion_path(&export.name).await?;
                let response = self.api.call("DELETE", &path, Json::Null).await?;
                // An attempt without an answer may have deleted it.
                ensure!(matches!(response.status, 204 | 404), "DELETE {path}: {response:?}");
                export.expect_ended().await?;
            }
        }
        Ok(())
    }

    async fn deletion_path(&self, export: &str) -> anyhow::Result<String> {
        let Some((volume, name)) = export.split_once('@') else {
            return Ok(format!("/volumes/{export}?force=true"));
        };
        let list = self.api.get(&format!("/volumes/{volume}/snapshots?snapshot={name}")).await?;
        let id = list["items"][0]["id"].as_str();
        let id = id.with_context(|| format!("{export} is not listed: {list}"))?;
        Ok(format!("/snapshots/{id}?force=true&when_unused=true"))
    }

    /// Creates a snapshot or a clone. Gives up when the work ends, because faults can prevent the
    /// raise of the format level in any profile. A late creation changes no other export.
    async fn create(&mut self, path: &str, body: Json) -> anyhow::Result<Option<Json>> {
        let records = self.records;
        records.work_ended.run_until_cancelled(self.post(path, body)).await.transpose()
    }

    /// Makes a change exactly once. Waits while the format level is too low.
    async fn post(&mut self, path: &str, body: Json) -> anyhow::Result<Json> {
        let key = format!("key-{}", self.next_number());
        loop {
            let response = self.api.call_with_key("POST", path, Some(&key), &body).await?;
            if response.body["type"] != "/problems/upgrade-required" {
                ensure!(matches!(response.status, 200 | 201), "POST {path} {body}: {response:?}");
                return Ok(response.body);
            }
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Changes whole chunks, which can be direct writes, or else any range of sectors.
    async fn overwrite(&mut self, export: &mut Export) -> anyhow::Result<()> {
        let unit = if self.rng.random_bool(0.3) { CHUNK_BYTES / SECTOR_BYTES } else { 1 };
        let start = self.rng.random_range(0..SECTORS / unit);
        let end = self.rng.random_range(start + 1..=SECTORS / unit);
        let zeroes = self.rng.random_bool(0.2);
        self.write(export, start * unit..end * unit, zeroes).await
    }

    async fn write(
        &mut self,
        export: &mut Export,
        range: Range<u64>,
        zeroes: bool,
    ) -> anyhow::Result<()> {
        let (connection, (offset, len)) = (self.connect(export).await?, byte_range(&range));
        let (value, result) = if zeroes {
            (Value::ZERO, connection.write_zeroes(offset, len).await)
        } else {
            let (value, mut data) = (Value(self.next_number()), vec![0; usize::try_from(len)?]);
            content::fill(&mut data, value, STAMP, range.start);
            (value, connection.write(offset, data.into()).await)
        };
        info!(export = export.name, ?range, ?value, ?result, "export written");
        let sectors = &mut export.sectors[usize::try_from(range.start)?..range.end.try_into()?];
        match result {
            Ok(()) => sectors.fill(vec![value]),
            Err(Error::Lost(_)) => export.late_writes.push((range, value)),
            Err(error) => {
                let is_expected = is_expected_error(&self.records.scenario, &error);
                ensure!(is_expected, "a write to {} failed: {error}", export.name);
                // A part of a failed write may have taken effect, but nothing may follow the reply.
                sectors.iter_mut().for_each(|values| values.push(value));
            }
        }
        Ok(())
    }

    /// Reads the whole export, and checks every byte.
    async fn compare(&mut self, export: &mut Export) -> anyhow::Result<()> {
        let name = export.name.clone();
        let data = loop {
            match self.connect(export).await?.read(0, SIZE).await {
                Err(Error::Lost(_)) => export.connection = None,
                result => break result.with_context(|| format!("a read of {name} failed"))?,
            }
        };
        let wrong = format!("{name} has wrong bytes");
        let found = content::values(&data, STAMP, 0).with_context(|| wrong.clone())?;
        for (sector, (value, allowed)) in found.iter().zip(export.content()).enumerate() {
            ensure!(allowed.contains(value), "{wrong}: {value:?} at {sector}, not {allowed:?}");
        }
        export.sectors = found.into_iter().map(|value| vec![value]).collect();
        info!(export = name, "export compared");
        Ok(())
    }

    async fn connect(&mut self, export: &mut Export) -> anyhow::Result<Connection> {
        if let Some(open) = export.connection.as_ref().filter(|it| !it.is_closed()) {
            return Ok(open.clone());
        }
        let servers = 1..=self.records.scenario.servers();
        let (_, connection) = attach(servers, &export.name, TIMEOUT, &mut self.rng).await?;
        ensure!(connection.size() == SIZE, "{} has {} bytes", export.name, connection.size());
        Ok(export.connection.insert(connection).clone())
    }

    const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}
