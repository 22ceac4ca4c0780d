//! A user who creates, resizes and deletes volumes while a client is attached to them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::{Connection, Error};
use nbd_proto::NbdError;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::client::{attach, is_expected_error};
use crate::http::Api;
use crate::network::{NBD, endpoint};
use crate::records::Records;

const SIZE: u64 = 128 << 10;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A server that loses power while a client connects may never answer. The client must give up
/// within the 20 s that a world waits after an incident.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    // Each volume has a new name, because a delayed deletion could hit a later volume.
    for number in (0..).take_while(|_| !records.work_ended.is_cancelled()) {
        let name = format!("scratch-{number}");
        life_cycle(&records, &name, &mut rng).await.context(name)?;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
    }
    Ok(())
}

async fn life_cycle(records: &Records, name: &str, rng: &mut StdRng) -> anyhow::Result<()> {
    let (api, path) = (Api::new(&records.scenario), format!("/volumes/{name}"));
    let servers = 1..=records.scenario.servers();
    api.call("POST", "/volumes", json!({"name": name, "size": SIZE})).await?;
    let (server, first) = attach(servers.clone(), name, TIMEOUT, rng).await?;
    ensure!(first.size() == SIZE, "the new volume has {} bytes", first.size());
    expect_bytes(records, &first, 0, 0).await.context("a new volume must be empty")?;

    // A list may lack a shard without a leader, so only the request itself is exercised.
    let address = endpoint(server, NBD).to_string();
    let _ = nbd_client::lacks_export(&address, None, &name.parse()?, LIST_TIMEOUT).await;

    let data = Bytes::from(vec![0xa5; usize::try_from(SIZE)?]);
    let is_written = first.write(0, data.clone()).await.is_ok();
    api.call("POST", &format!("{path}/resize"), json!({"size": 2 * SIZE})).await?;
    let (_, second) = attach(servers, name, TIMEOUT, rng).await?;
    ensure!(second.size() == 2 * SIZE, "the grown volume has {} bytes", second.size());
    expect_bytes(records, &second, SIZE, 0).await.context("the new part must be empty")?;
    if is_written {
        expect_bytes(records, &second, 0, 0xa5).await.context("growing must keep the data")?;
    }

    expect_bytes(records, &first, SIZE, 0).await.context("old clients must see the new part")?;
    if rng.random() {
        api.call("POST", &format!("{path}/resize"), json!({"size": SIZE, "force": true})).await?;
        // A delayed request can grow the volume again, so these requests may succeed.
        if let Err(error) = second.read(SIZE, SIZE).await {
            expect_error(&error, NbdError::Inval)?;
        }
        if let Err(error) = second.write(SIZE, data.clone()).await {
            expect_error(&error, NbdError::NoSpc)?;
        }
    }
    let error = first.read(2 * SIZE, SIZE).await.err();
    expect_error(&error.context("a read past the end succeeded")?, NbdError::Inval)?;
    let error = first.write(2 * SIZE, data.clone()).await.err();
    expect_error(&error.context("a write past the end succeeded")?, NbdError::NoSpc)?;

    if rng.random() {
        let sessions = api.get(&format!("/sessions?volume={name}")).await?;
        if let Some(id) = sessions["items"][0]["id"].as_str() {
            api.call("DELETE", &format!("/sessions/{id}"), Value::Null).await?;
        }
    }
    api.call("DELETE", &format!("{path}?force=true"), Value::Null).await?;
    ensure!(first.write(0, data).await.is_err(), "a write to the deleted volume succeeded");
    ensure!(second.read(0, SIZE).await.is_err(), "a read of the deleted volume succeeded");
    Ok(())
}

fn expect_error(error: &Error, expected: NbdError) -> anyhow::Result<()> {
    let is_expected = matches!(error, Error::Lost(_)) || error.nbd_error() == Some(expected);
    ensure!(is_expected, "a request past the end must fail with {expected:?}: {error}");
    Ok(())
}

async fn expect_bytes(
    records: &Records,
    connection: &Connection,
    offset: u64,
    expected: u8,
) -> anyhow::Result<()> {
    match connection.read(offset, SIZE).await {
        Ok(data) => ensure!(data.iter().all(|byte| *byte == expected), "wrong bytes"),
        Err(error) => ensure!(is_expected_error(&records.scenario, &error), error),
    }
    Ok(())
}
