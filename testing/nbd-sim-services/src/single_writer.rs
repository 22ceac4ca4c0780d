//! A single writer on the machine of a node, or behind a local socket. It reads often enough to
//! keep a read lease.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use nbd_client::Connection;
use nbd_sim::history::SECTOR_BYTES;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, VOLUME_SECTORS, attach, is_expected_error};
use crate::http::Api;
use crate::local_socket;
use crate::migrations::await_level;
use crate::records::Records;

pub(crate) const VOLUME: &str = "local";

pub(crate) const EXPORT: &str = "local@single:0123456789abcdef0123456789abcdef";

const THINK_TIME_MAX: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub(crate) enum Requests {
    Reads,
    All,
}

/// Works through random nodes until the work ends.
pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    create_volume(Arc::clone(&records)).await?;
    let servers = rng.random::<bool>().then(|| 1..=records.scenario.servers());
    let socket = servers.map(local_socket::start).transpose()?;
    while !records.work_ended.is_cancelled() {
        let nodes = 1..=records.scenario.nodes;
        let connection = match &socket {
            Some(socket) => local_socket::open(socket, EXPORT).await?,
            None => attach(nodes, EXPORT, Duration::from_secs(2), &mut rng).await?.1,
        };
        let [reads, all] = [Requests::Reads, Requests::All].map(|requests| {
            let (stop, rng) = (records.work_ended.clone(), StdRng::from_rng(&mut rng));
            send(Arc::clone(&records), connection.clone(), requests, stop, rng)
        });
        tokio::try_join!(reads, all)?;
        let is_expected = socket.is_none() || records.work_ended.is_cancelled();
        ensure!(is_expected, "the local socket has disconnected the single writer");
    }
    Ok(())
}

pub(crate) async fn create_volume(records: Arc<Records>) -> anyhow::Result<()> {
    await_level(&records).await?;
    let volume = json!({"name": VOLUME, "size": VOLUME_SECTORS * SECTOR_BYTES});
    Api::new(&records.scenario).call("POST", "/volumes", volume).await.map(drop)
}

/// Sends and records one request after the other, until `stop` or the loss of the connection.
pub(crate) async fn send(
    records: Arc<Records>,
    connection: Connection,
    requests: Requests,
    stop: CancellationToken,
    mut rng: StdRng,
) -> anyhow::Result<()> {
    let client = Client::of_further_volume(Arc::clone(&records));
    while !stop.is_cancelled() {
        let result = match requests {
            Requests::Reads => client.random_read(&connection, &mut rng).await,
            Requests::All => client.random_request(&connection, &mut rng).await,
        };
        if let Err(error) = result {
            ensure!(is_expected_error(&records.scenario, &error), "the single writer: {error}");
            break;
        }
        sleep(THINK_TIME_MAX.mul_f64(rng.random())).await;
    }
    Ok(())
}
