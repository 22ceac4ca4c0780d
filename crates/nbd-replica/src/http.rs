//! The HTTP endpoints of a replica.
//!
//! - `/health` proves that each shard can commit, by changing its replicated counter through the
//!   leader.
//! - `/debug/digest` returns a hash of each local replica's data, for comparison with other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use nbd_consensus::Role;
use nbd_front::ShardClient;
use nbd_model::{LogIndex, NodeName, Outcome, ShardId, command};
use nbd_replica_core::disk::checkpoint_thread::CheckpointHandle;
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_rpc::KnownCluster;
use nbd_service::tasks::TaskSet;
use nbd_service::workers::spawn_blocking;
use nbd_store::{ReadError, ShardReader};
use serde::Serialize;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

use crate::members::join::{Removal, RemovedShards};
use crate::members::obstacles::Obstacles;
use crate::registry::Replicas;
use crate::repair::chunk_service::DIGEST_RANGES_MAX;
use crate::repair::resync::ResyncProgress;

/// How long a probe result is cached, so that frequent probes cause little load.
const CACHE_TIME: Duration = Duration::from_millis(100);

/// Answers `/health` and `/debug/digest`.
pub(crate) fn router(health: Arc<Health>) -> Router {
    Router::new()
        .route("/health", get(health_handler))
        .route("/debug/digest", get(digest_handler))
        .with_state(health)
}

/// The state of the HTTP handlers.
#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) node: NodeName,
    pub(crate) cluster: KnownCluster,
    pub(crate) obstacles: Obstacles,
    pub(crate) failure: Failure,
    pub(crate) deadline: Duration,
    pub(crate) shards: Replicas,
    pub(crate) checkpoints: CheckpointHandle,
}

/// Probes one shard. Concurrent callers share the result of one probe.
#[derive(Debug)]
pub(crate) struct ShardProbe {
    client: ShardClient,
    group: GroupHandle,
    resync: watch::Receiver<Option<ResyncProgress>>,
    removed: RemovedShards,
    last: Mutex<Option<(Instant, ShardHealth)>>,
}

/// The response body of `/health`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct HealthReport {
    status: &'static str,
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// A recent call from a process of another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id_conflict: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    shards: Vec<ShardHealth>,
}

#[derive(Debug, Clone, Serialize)]
struct ShardHealth {
    shard: u32,
    /// Id of this node's replica, once it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    replica: Option<u64>,
    role: &'static str,
    term: u64,
    /// The node that leads, as far as this one knows.
    leader: Option<String>,
    /// The counter's value after the probe changed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    counter: Option<i64>,
    committed: u64,
    applied: u64,
    elapsed_ms: f64,
    /// Present while the replica runs a resync.
    #[serde(skip_serializing_if = "Option::is_none")]
    resync: Option<ResyncHealth>,
    /// Present if the group has removed the replica. Says what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    removed: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
struct ResyncHealth {
    bytes_done: u64,
    bytes_total: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    eta_seconds: Option<f64>,
}

async fn health_handler(State(health): State<Arc<Health>>) -> (StatusCode, Json<HealthReport>) {
    // Probe concurrently, so that the response takes at most one deadline.
    let mut probes = TaskSet::new();
    for replica in health.shards.all() {
        let (probe, deadline) = (Arc::clone(&replica.probe), health.deadline);
        probes.spawn(async move { probe.result(deadline).await });
    }
    let mut shards = probes.join_all().await;
    shards.sort_by_key(|shard| shard.shard);
    for shard in &mut shards {
        shard.error = health.obstacles.get(ShardId(shard.shard)).or_else(|| shard.error.take());
    }
    let error = health.failure.reason();
    let healthy = error.is_none() && shards.iter().all(|shard| shard.error.is_none());
    let (code, status) = if healthy {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "unavailable")
    };
    let (node, cluster_id) =
        (health.node.to_string(), health.cluster.id().map(|id| id.to_string()));
    let cluster_id_conflict = health.cluster.conflict();
    (code, Json(HealthReport { status, node, cluster_id, cluster_id_conflict, error, shards }))
}

impl HealthReport {
    /// The response of a node that is still opening its store.
    pub(crate) fn opening(node: &NodeName, shards: &[ShardId], reason: &str) -> Self {
        let shard = |shard: &ShardId| ShardHealth {
            shard: shard.0,
            replica: None,
            role: "starting",
            term: 0,
            leader: None,
            counter: None,
            committed: 0,
            applied: 0,
            elapsed_ms: 0.0,
            resync: None,
            removed: None,
            error: Some(reason.to_owned()),
        };
        let shards = shards.iter().map(shard).collect();
        let (node, error) = (node.to_string(), Some(reason.to_owned()));
        Self {
            status: "unavailable",
            node,
            cluster_id: None,
            cluster_id_conflict: None,
            error,
            shards,
        }
    }
}

impl ShardProbe {
    pub(crate) fn new(
        client: ShardClient,
        group: GroupHandle,
        resync: watch::Receiver<Option<ResyncProgress>>,
        removed: RemovedShards,
    ) -> Self {
        Self { client, group, resync, removed, last: Mutex::new(None) }
    }

    async fn result(&self, deadline: Duration) -> ShardHealth {
        let mut last = self.last.lock().await;
        if let Some((at, health)) = &*last
            && at.elapsed() < CACHE_TIME
        {
            return health.clone();
        }
        let before = last.as_ref().and_then(|(_, health)| health.counter);
        let health = self.probe(deadline, before.unwrap_or(0)).await;
        *last = Some((Instant::now(), health.clone()));
        health
    }

    async fn probe(&self, deadline: Duration, before: i64) -> ShardHealth {
        let started = Instant::now();
        // Alternate the sign, so that the counter changes but stays small.
        let addend = if before > 0 { -1 } else { 1 };
        let command = command::encode_add_counter(addend);
        // A retry after a lost reply may change the counter twice, which is harmless.
        let (counter, error) = match tokio::time::timeout(deadline, self.client.run(&command)).await
        {
            Ok(Ok(Outcome::Counter(value))) => (Some(value), None),
            Ok(Ok(other)) => (None, Some(format!("the counter did not move: {other:?}"))),
            Ok(Err(stopped)) => (None, Some(stopped.to_string())),
            Err(_) => (None, Some(self.timeout_reason(deadline))),
        };
        let group = &self.group;
        let (status, route) = (group.status(), group.client_route().borrow().clone());
        let removal = self.removed.get(group.shard());
        // The shard counts on a replica that does not run, even if the node's clients are served.
        let replaced = removal.filter(|removal| *removal != Removal::Removed);
        let error = replaced.map(|removal| removal.advice().to_owned()).or(error);
        // The probe can reach the leader through another node, but entries come only directly.
        let is_cut_off =
            status.voter && removal.is_none() && group.route().borrow().leader.is_none();
        let unreached = route.leader.as_ref().filter(|_| is_cut_off);
        let error = error.or_else(|| {
            let node = &unreached?.node;
            Some(format!("this replica does not hear from the leader on {node}: check the network"))
        });
        ShardHealth {
            shard: group.shard().0,
            replica: group.reader().formation().map(|formation| formation.replica.get()),
            role: match status.role {
                _ if removal.is_some() => "removed",
                Role::Leader => "leader",
                Role::Follower if !status.voter => "learner",
                Role::Follower => "follower",
                Role::Candidate | Role::PreCandidate => "candidate",
            },
            term: status.term.0,
            leader: route.leader.map(|leader| leader.node.to_string()),
            counter,
            committed: status.committed.0,
            applied: status.applied.0,
            elapsed_ms: started.elapsed().as_secs_f64() * 1000.0,
            resync: self.resync.borrow().as_ref().map(ResyncHealth::of),
            removed: removal.map(Removal::advice),
            error,
        }
    }

    /// Explains why a probe timed out.
    fn timeout_reason(&self, deadline: Duration) -> String {
        let group = &self.group;
        let late = format!("the counter did not commit within {deadline:?}");
        if group.reader().formation().is_none() {
            return format!("{late}: the shard is not formed yet");
        }
        match &group.client_route().borrow().leader {
            None if self.removed.contains(group.shard()) => format!("{late}: no leader is known"),
            None => format!("{late}: no leader is known, and this replica reaches no majority"),
            Some(leader) if leader.local => {
                format!("{late}: this replica leads and a majority does not answer")
            }
            Some(leader) => format!("{late}: the leader on {} does not answer", leader.node),
        }
    }
}

impl ResyncHealth {
    fn of(progress: &ResyncProgress) -> Self {
        Self {
            bytes_done: progress.bytes_done,
            bytes_total: progress.bytes_total,
            eta_seconds: progress.eta.map(|eta| eta.as_secs_f64()),
        }
    }
}

#[derive(Debug, Serialize)]
struct Digests {
    node: String,
    shards: Vec<ShardDigest>,
}

/// A hash of one replica's checkpointed data. Digests are comparable only if `applied` is equal.
#[derive(Debug, Serialize)]
struct ShardDigest {
    shard: u32,
    applied: u64,
    digest: String,
}

/// Takes a checkpoint first, so that the digests cover all applied entries.
async fn digest_handler(
    State(health): State<Arc<Health>>,
) -> Result<Json<Digests>, (StatusCode, String)> {
    health.checkpoints.attempt().await;
    let failed = |error: String| (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"));
    let (mut shards, has_left) = (Vec::new(), CancellationToken::new());
    let _caller = has_left.clone().drop_guard();
    for replica in health.shards.all() {
        let (reader, has_left) = (replica.group.reader().clone(), has_left.clone());
        let digested = spawn_blocking(move || digest(&reader, &has_left)).await;
        let digested = digested.map_err(|error| failed(error.to_string()))?;
        shards.extend(digested.map_err(|error| failed(error.to_string()))?);
    }
    Ok(Json(Digests { node: health.node.to_string(), shards }))
}

/// Hashes all chunks as of the last checkpoint. **Blocks.** On a large shard with clients, no scan
/// may fit between two checkpoints. So it ends with `None` once the caller has left.
fn digest(
    reader: &ShardReader,
    has_left: &CancellationToken,
) -> Result<Option<ShardDigest>, ReadError> {
    loop {
        let applied = reader.stored().snapshot()?.applied;
        let Some(digest) = digest_of_chunks(reader, has_left)? else { return Ok(None) };
        // Retry if a checkpoint changed the chunks during the scan.
        if reader.stored().snapshot()?.applied == applied {
            let (shard, digest) = (reader.shard().0, format!("{digest:016x}"));
            return Ok(Some(ShardDigest { shard, applied: applied.0, digest }));
        }
    }
}

fn digest_of_chunks(
    reader: &ShardReader,
    has_left: &CancellationToken,
) -> Result<Option<u64>, ReadError> {
    let (mut all, mut after) = (Xxh3::new(), None);
    while !has_left.is_cancelled() {
        let ranges = reader.stored().digests(after, DIGEST_RANGES_MAX)?;
        let Some(last) = ranges.last() else { return Ok(Some(all.digest())) };
        after = Some((last.volume, last.first));
        // An empty range only ends a page, and equal replicas may end theirs elsewhere.
        for range in ranges.iter().filter(|range| range.newest > LogIndex::ZERO) {
            for number in [range.volume.0, range.first.0, range.digest] {
                all.update(&number.to_le_bytes());
            }
        }
    }
    Ok(None)
}
