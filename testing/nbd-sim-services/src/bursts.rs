//! A client that writes more at once than a load balancer has memory for, and reads the data back.
//!
//! The bursts fill the request budgets and the logs. They also keep checkpoints and resyncs busy.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use nbd_client::{Connection, Error};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{attach, is_expected_error, name_in_shard};
use crate::http::Api;
use crate::records::Records;

/// Exceeds the 16 MiB that a simulated load balancer has for requests of up to 128 KiB.
const VOLUME_BYTES: u64 = 20 << 20;

/// One connection has too few requests in flight to use up the memory.
const CONNECTIONS: usize = 2;

const CHECKED_BYTES: u64 = 3 << 20;

const PAUSE_MAX: Duration = Duration::from_secs(6);

/// The client never gives up.
const TIMEOUT: Duration = Duration::from_secs(3_600);

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let scenario = &records.scenario;
    let name = name_in_shard("bursts", scenario, rng.random_range(0..scenario.shards));
    Api::new(scenario)
        .call("POST", "/volumes", json!({"name": name, "size": VOLUME_BYTES}))
        .await?;
    let server = rng.random_range(scenario.balancer_machines());
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(attach(server..=server, &name, TIMEOUT, &mut rng).await?.1);
    }
    for fill in 1..=u8::MAX {
        let pause = sleep(PAUSE_MAX.mul_f64(rng.random()));
        if records.work_ended.run_until_cancelled(pause).await.is_none() {
            break;
        }
        match write_and_read(&connections, fill, &mut rng).await {
            Ok(data) => {
                ensure!(data.iter().all(|byte| *byte == fill), "burst {fill} has wrong bytes");
            }
            Err(error) => {
                // The failed writes may still take effect, so the content is unknown from now on.
                ensure!(is_expected_error(scenario, &error), "burst {fill}: {error}");
                break;
            }
        }
    }
    Ok(())
}

/// Fills the whole volume with concurrent writes, and returns a part of its content.
async fn write_and_read(
    connections: &[Connection],
    fill: u8,
    rng: &mut StdRng,
) -> Result<Vec<u8>, Error> {
    let len: usize = [128 << 10, 128 << 10, 128 << 10, 4 << 20][rng.random_range(0..4)];
    let data = Bytes::from(vec![fill; len]);
    let mut writes = JoinSet::new();
    for (offset, connection) in (0..VOLUME_BYTES).step_by(len).zip(connections.iter().cycle()) {
        let (connection, data) = (connection.clone(), data.clone());
        writes.spawn(async move { connection.write(offset, data).await });
    }
    writes.join_all().await.into_iter().collect::<Result<(), _>>()?;
    connections[0].read(rng.random_range(0..VOLUME_BYTES - CHECKED_BYTES), CHECKED_BYTES).await
}
