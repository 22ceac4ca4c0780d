//! Families that never change, and a user who must always find them while their shards split.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::Error;
use nbd_model::limits::CHUNK_BYTES;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{attach, names_in_shard};
use crate::http::Api;
use crate::records::Records;
use crate::scenario::Scenario;

pub(crate) const SIZE: u64 = 2 * CHUNK_BYTES;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Where a name hashes to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) root: usize,
    /// The highest byte of the hash.
    pub(crate) height: u8,
}

/// A volume, a snapshot or a clone.
#[derive(Debug, Clone)]
pub(crate) struct Resident {
    export: String,
    id: String,
    /// The byte that fills each of the two chunks.
    content: [u8; 2],
}

impl Place {
    pub(crate) fn draw(scenario: &Scenario, rng: &mut StdRng) -> Self {
        Self { root: rng.random_range(0..scenario.shards), height: rng.random() }
    }

    pub(crate) fn name(self, prefix: &str, scenario: &Scenario) -> String {
        let fits =
            |name: &String| nbd_model::name_hash(name.as_bytes()).to_be_bytes()[0] == self.height;
        names_in_shard(prefix, scenario, self.root).find(fits).unwrap_or_default()
    }
}

/// Creates a volume with a snapshot and a clone, which all share a chunk. `mark` must be unique.
pub(crate) async fn create_family(
    records: Arc<Records>,
    [volume, clone]: [String; 2],
    mark: u8,
    mut rng: StdRng,
) -> anyhow::Result<()> {
    create(&records, "/volumes", json!({"name": volume, "size": SIZE}), &volume, [!mark, mark])
        .await?;
    let servers = records.scenario.balancer_machines();
    let (_, connection) = attach(servers, &volume, Duration::from_secs(60), &mut rng).await?;
    connection.write(0, bytes_of(&[mark; 2])).await?;
    let (path, snapshot) = (format!("/volumes/{volume}/snapshots"), format!("{volume}@kept"));
    create(&records, &path, json!({"name": "kept"}), &snapshot, [mark; 2]).await?;
    create(&records, "/volumes", json!({"name": clone, "source": snapshot}), &clone, [mark; 2])
        .await?;
    Ok(connection.write(0, bytes_of(&[!mark])).await?)
}

async fn create(
    records: &Records,
    path: &str,
    body: Value,
    export: &str,
    content: [u8; 2],
) -> anyhow::Result<()> {
    let reply =
        Api::new(&records.scenario).call_with_key("POST", path, Some(export), &body).await?;
    let id = reply.body["id"].as_str().with_context(|| format!("{export}: {reply:?}"))?;
    records.residents.lock().push(Resident { export: export.into(), id: id.into(), content });
    Ok(())
}

/// Looks for random residents during the work, and for all of them afterwards.
pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let residents = records.residents.lock().clone();
    while !records.work_ended.is_cancelled() && !records.scenario.is_quiet() {
        sleep(Duration::from_millis(rng.random_range(0..600))).await;
        let resident = residents.choose(&mut rng).context("the world has no residents")?;
        if rng.random_bool(0.3) {
            check_list(&records, resident.is_snapshot(), rng.random_range(3..20)).await?;
        } else {
            resident.visit(&records.scenario, &mut rng).await?;
        }
    }
    records.work_ended.cancelled().await;
    for resident in &residents {
        resident.visit(&records.scenario, &mut rng).await?;
    }
    for of_snapshots in [false, true] {
        while !check_list(&records, of_snapshots, 10).await? {
            *records.waiting_for.lock() = "a list lacks a shard".into();
        }
    }
    Ok(())
}

/// No list may repeat a name or an id. Returns whether the list claims to have all shards, and so
/// must have all residents.
async fn check_list(records: &Records, of_snapshots: bool, limit: u32) -> anyhow::Result<bool> {
    let (path, key) = if of_snapshots { ("/snapshots", "export") } else { ("/volumes", "name") };
    let (mut names, mut ids) = (BTreeSet::new(), BTreeSet::new());
    let (mut cursor, mut is_complete) = (Some(String::new()), true);
    while let Some(query) = cursor {
        let page = Api::new(&records.scenario).get(&format!("{path}?limit={limit}{query}")).await?;
        let page: nbd_api::Page<Value> = serde_json::from_value(page)?;
        for item in &page.items {
            let [name, id] = [key, "id"].map(|key| item[key].as_str().map(str::to_owned));
            let (name, id) = name.zip(id).with_context(|| format!("{path} has listed {item}"))?;
            // Between two pages, a rename can move a volume, and a late request can create a
            // deleted scratch volume again.
            if name.starts_with(crate::naming::PREFIX) {
                continue;
            }
            let is_new_name = names.insert(name.clone()) || name.starts_with("scratch");
            ensure!(is_new_name && ids.insert(id), "{path} has listed {name} twice");
        }
        is_complete &= page.missing_shards.is_empty();
        cursor = page.next.map(|next| format!("&cursor={next}"));
    }
    for resident in records.residents.lock().iter().filter(|it| it.is_snapshot() == of_snapshots) {
        let is_listed = names.contains(&resident.export) && ids.contains(&resident.id);
        ensure!(is_listed || !is_complete, "{path} has not listed {resident:?}");
    }
    Ok(is_complete)
}

impl Resident {
    fn is_snapshot(&self) -> bool {
        self.export.contains('@')
    }

    /// Finds the resident through the control API and through NBD. Its name must stay taken.
    async fn visit(&self, scenario: &Scenario, rng: &mut StdRng) -> anyhow::Result<()> {
        let (api, Self { export, id, content }) = (Api::new(scenario), self);
        let found = if self.is_snapshot() {
            api.get(&format!("/snapshots/{id}")).await?
        } else {
            let again = api.call("POST", "/volumes", json!({"name": export, "size": 4096})).await?;
            ensure!(again.status == 409, "the name {export} must be taken: {again:?}");
            api.get(&format!("/volumes/{export}")).await?
        };
        ensure!(found["id"] == **id, "{export} must have the id {id}: {found}");
        loop {
            let (_, connection) = attach(1..=scenario.servers(), export, TIMEOUT, rng).await?;
            match connection.read(0, SIZE).await {
                Err(Error::Lost(_)) => {}
                read => {
                    let data = read.with_context(|| format!("a read of {export} failed"))?;
                    ensure!(data == bytes_of(content), "{export} has wrong bytes");
                    return Ok(());
                }
            }
        }
    }
}

fn bytes_of(chunks: &[u8]) -> Bytes {
    let chunk = |byte: &u8| vec![*byte; nbd_model::limits::to_usize(CHUNK_BYTES)];
    chunks.iter().map(chunk).collect::<Vec<_>>().concat().into()
}
