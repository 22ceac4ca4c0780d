//! Waits until all replicas hold the same.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tracing::debug;

/// Time between two looks.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// What a node says at `/debug/digest`.
#[derive(Deserialize)]
struct Digests {
    shards: Vec<Shard>,
}

#[derive(Deserialize)]
struct Shard {
    shard: u32,
    applied: u64,
    digest: String,
}

/// Returns once all nodes at these HTTP addresses answer, and the replicas of each shard hold the
/// same.
pub(crate) async fn become_equal(nodes: Vec<String>) {
    loop {
        let (mut found, mut is_complete) = (BTreeMap::<u32, BTreeSet<_>>::new(), true);
        for node in &nodes {
            match digests(node).await {
                Ok(Digests { shards }) => {
                    for Shard { shard, applied, digest } in shards {
                        found.entry(shard).or_default().insert((applied, digest));
                    }
                }
                Err(error) => {
                    debug!(node, error = format!("{error:#}"), "no digest");
                    is_complete = false;
                }
            }
        }
        if is_complete && found.values().all(|replicas| replicas.len() == 1) {
            return;
        }
        debug!(?found, "replicas differ");
        sleep(LOOK_AGAIN).await;
    }
}

async fn digests(node: &str) -> anyhow::Result<Digests> {
    let mut stream = TcpStream::connect(node).await?;
    let request =
        format!("GET /debug/digest HTTP/1.1\r\nHost: {node}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    let (_, body) = reply.split_once("\r\n\r\n").context("no body")?;
    serde_json::from_str(body).with_context(|| reply.clone())
}
