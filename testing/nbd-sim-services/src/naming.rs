//! A user who renames, deletes and undeletes two volumes, which compete for a few names.
//!
//! The second volume is a standby, so that a fill meets these steps and all faults.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::Error;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use serde_json::{Value, json};

use crate::client::{attach, is_expected_error};
use crate::http::Api;
use crate::records::Records;
use crate::residents::Place;

/// All names of this user begin like this.
pub(crate) const PREFIX: &str = "renamed";

/// The mark of the volume that becomes a standby.
const STANDBY_MARK: u8 = 2;

const SIZE: u64 = 4096;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A volume of the user.
struct Wanderer {
    id: String,
    /// The byte that fills it, unless its write has failed.
    mark: Option<u8>,
    /// The fill that the cluster has confirmed.
    fill: Option<Value>,
}

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let (scenario, api) = (&records.scenario, Api::new(&records.scenario));
    let keep = || api.call("PATCH", "/cluster", json!({"keep_deleted_seconds": 3600}));
    while keep().await?.status != 200 {
        if records.work_ended.is_cancelled() {
            return Ok(());
        }
        // An early fault can leave a new cluster at a lower format level, and so without a map.
        api.call("POST", "/cluster/upgrade", Value::Null).await?;
    }
    let mut name = |at| Place::draw(scenario, &mut rng).name(&format!("{PREFIX}{at}"), scenario);
    // No volume returns to its first name, because a late creation could take that.
    let (first, shared) = ([0, 1].map(&mut name), [2, 3, 4, 5].map(&mut name));
    let mut volumes = Vec::new();
    for (name, mark) in first.iter().zip(1..) {
        volumes.push(create(&records, name, mark, &mut rng).await?);
    }
    let names = [first.as_slice(), &shared].concat();
    loop {
        let held = [
            find(&records, &volumes[0], &names).await?,
            find(&records, &volumes[1], &names).await?,
        ];
        if records.work_ended.is_cancelled() {
            return Ok(());
        }
        let free = shared.iter().filter(|name| !held.iter().flatten().any(|held| held == name));
        let target = free.choose(&mut rng).context("no name is free")?;
        let (one, other) = tokio::try_join!(
            change(api, &volumes[0], held[0], target, rng.random_bool(0.4)),
            change(api, &volumes[1], held[1], target, rng.random_bool(0.4)),
        )?;
        ensure!(one.is_none() || other.is_none() || one == other, "{target} has two volumes");
        if let Some(winner) =
            volumes.iter().find(|it| one.iter().chain(&other).any(|id| *id == it.id))
        {
            check(&records, winner, target, &mut rng).await.context(target.clone())?;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
    }
}

async fn create(
    records: &Records,
    name: &str,
    mark: u8,
    rng: &mut StdRng,
) -> anyhow::Result<Wanderer> {
    let (api, body) = (Api::new(&records.scenario), json!({"name": name, "size": SIZE}));
    let reply = api.call_with_key("POST", "/volumes", Some(name), &body).await?;
    let id = reply.body["id"].as_str().with_context(|| format!("{name}: {reply:?}"))?.to_owned();
    let (_, connection) = attach(1..=records.scenario.servers(), name, TIMEOUT, rng).await?;
    let is_written = connection.write(0, Bytes::from(vec![mark; 4096])).await.is_ok();
    drop(connection);
    let kept =
        api.call("POST", &format!("/volumes/{name}/snapshots"), json!({"name": "kept"})).await?;
    let mut fill = None;
    if let (STANDBY_MARK, Some(round)) = (mark, kept.body["id"].as_str()) {
        let writer = "1".repeat(32);
        let body = json!({
            "kind": "standby", "writer": writer, "source": "a", "branch": id, "snapshot": round,
        });
        // The cluster refuses this if a fault has left the session of the write open.
        let reply = api.call("POST", &format!("/volumes/{name}/fill"), body).await?;
        fill = reply.body.get("fill").cloned();
    }
    Ok(Wanderer { id, mark: is_written.then_some(mark), fill })
}

/// Returns the name of the volume, or `None` if it is deleted. Never returns for a lost volume.
async fn find<'a>(
    records: &Records,
    volume: &Wanderer,
    names: &'a [String],
) -> anyhow::Result<Option<&'a String>> {
    let api = Api::new(&records.scenario);
    loop {
        let deleted = api.get(&format!("/deleted-volumes?prefix={PREFIX}")).await?;
        if deleted["items"].as_array().into_iter().flatten().any(|it| it["id"] == *volume.id) {
            return Ok(None);
        }
        for name in names {
            if api.get(&format!("/volumes/{name}")).await?["id"] == *volume.id {
                return Ok(Some(name));
            }
        }
        *records.waiting_for.lock() = format!("the volume {} has no name", volume.id);
    }
}

/// Deletes the volume, or asks for the name `target`. Returns the id of the volume that got it.
async fn change(
    api: Api,
    volume: &Wanderer,
    name: Option<&String>,
    target: &str,
    deletes: bool,
) -> anyhow::Result<Option<String>> {
    let path = match name {
        Some(name) if deletes => {
            let path = format!("/volumes/{name}?force=true&with_snapshots=true");
            return api.call("DELETE", &path, Value::Null).await.map(|_| None);
        }
        Some(name) => format!("/volumes/{name}/rename"),
        None => format!("/deleted-volumes/{}/undelete", volume.id),
    };
    let reply = api.call("POST", &path, json!({"name": target})).await?;
    Ok(reply.body["id"].as_str().filter(|_| reply.status == 200).map(str::to_owned))
}

/// The name must lead to the volume, its snapshot and their bytes. No late request can change that.
async fn check(
    records: &Records,
    volume: &Wanderer,
    name: &str,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let found = Api::new(&records.scenario).get(&format!("/volumes/{name}")).await?;
    ensure!(found["id"] == *volume.id, "the name must lead to {}: {found}", volume.id);
    let has_its_fill = volume.fill.as_ref().is_none_or(|fill| found["fill"] == *fill);
    ensure!(has_its_fill, "the standby has lost its fill: {found}");
    let suffix = if found["fill"].is_null() { "" } else { "@ro" };
    let export = if rng.random() { format!("{name}{suffix}") } else { format!("{name}@kept") };
    let (_, connection) = attach(1..=records.scenario.servers(), &export, TIMEOUT, rng).await?;
    match (connection.read(0, SIZE).await, volume.mark) {
        (Ok(data), Some(mark)) => ensure!(data.iter().all(|byte| *byte == mark), "wrong bytes"),
        (Ok(_), None) | (Err(Error::Lost(_)), _) => {}
        (Err(error), _) => ensure!(is_expected_error(&records.scenario, &error), error),
    }
    Ok(())
}
