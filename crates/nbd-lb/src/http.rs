//! `/health`: whether the leader of each shard can be reached.
//!
//! Leaders report their status over long-lived streams, so a health check puts no load on the
//! nodes. The result can be a few seconds old. A frozen or partitioned node loses its stream within
//! about two seconds. A leader without a majority steps down within three election timeouts.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use nbd_front::{Finder, ShardCountCheck, ShardStatus};
use serde::Serialize;

/// Answers `/health`.
pub(crate) fn router(finder: Finder, shard_count: ShardCountCheck) -> Router {
    let sources = Arc::new(Sources { finder, shard_count });
    Router::new().route("/health", get(health)).with_state(sources)
}

#[derive(Debug)]
struct Sources {
    finder: Finder,
    shard_count: ShardCountCheck,
}

#[derive(Debug, Serialize)]
struct Report {
    status: &'static str,
    /// Absent while this process would still accept a shard that lacks the ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// A recent contact with a process of another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id_conflict: Option<String>,
    /// A problem that affects all shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    shards: Vec<ShardHealth>,
}

#[derive(Debug, Serialize)]
struct ShardHealth {
    shard: u32,
    term: u64,
    /// The node of the last known leader.
    leader: Option<String>,
    /// The gRPC address to which requests go, as `host:port`.
    grpc: Option<String>,
    /// The leader is unreachable, and the node at `grpc` forwards the requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    forwarded: bool,
    /// Number of known node addresses for the shard.
    contacts: usize,
    /// Number of contacts with an open stream.
    answering: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

async fn health(State(sources): State<Arc<Sources>>) -> (StatusCode, Json<Report>) {
    let Sources { finder, shard_count } = &*sources;
    let error = shard_count.check().err().map(|error| error.to_string());
    let error = error.or_else(|| finder.id_search().check().err().map(|error| error.to_string()));
    let cluster = finder.id_search().cluster();
    let cluster_id = cluster.id().filter(|_| finder.id_search().is_done()).map(|id| id.to_string());
    let cluster_id_conflict = cluster.conflict();
    let shards: Vec<_> =
        finder.statuses().map(|status| ShardHealth::of(&status.borrow())).collect();
    let (code, status) = if error.is_none() && shards.iter().all(|shard| shard.error.is_none()) {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "unavailable")
    };
    (code, Json(Report { status, cluster_id, cluster_id_conflict, error, shards }))
}

impl ShardHealth {
    fn of(status: &ShardStatus) -> Self {
        let ShardStatus { shard, route, is_confirmed, contacts, streams, .. } = status;
        let leader = route.leader.as_ref();
        Self {
            shard: shard.0,
            term: route.term.0,
            leader: leader.map(|leader| leader.node.to_string()),
            grpc: leader.map(|leader| leader.grpc.clone()),
            forwarded: leader.is_some_and(|leader| leader.forwarded),
            contacts: *contacts,
            answering: *streams,
            error: (!is_confirmed).then(|| why(status)),
        }
    }
}

/// Explains why the leader is unreachable.
fn why(status: &ShardStatus) -> String {
    match &status.route.leader {
        _ if status.streams == 0 => {
            format!("none of {} addresses answers", status.contacts)
        }
        None => format!("{} nodes answer, and none knows a leader", status.streams),
        Some(leader) => {
            format!("the leader on {} cannot be reached at {}", leader.node, leader.grpc)
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_front::{LeaderAddress, Route};
    use nbd_model::{ReplicaId, ShardId, Term};

    use super::*;

    fn status(led: bool, is_confirmed: bool, streams: usize) -> ShardStatus {
        let leader = LeaderAddress {
            replica: ReplicaId::new(2).unwrap(),
            node: "n2".parse().unwrap(),
            grpc: "n2:7400".to_owned(),
            local: false,
            forwarded: false,
        };
        let route = Route { term: Term(4), leader: led.then_some(leader), serving: false };
        ShardStatus {
            shard: ShardId(1),
            route,
            is_confirmed,
            contacts: 3,
            streams,
            candidates: vec![],
            excludes_at_names: false,
            on_this_machine: vec![],
        }
    }

    #[test]
    fn the_answer_has_the_documented_form() {
        let json = |status| serde_json::to_value(ShardHealth::of(&status)).unwrap();
        let reached = serde_json::json!({"shard": 1, "term": 4, "leader": "n2",
            "grpc": "n2:7400", "contacts": 3, "answering": 2});
        assert_eq!(json(status(true, true, 2)), reached);
        let error = |status| json(status)["error"].as_str().unwrap().to_owned();
        assert_eq!(error(status(true, false, 2)), "the leader on n2 cannot be reached at n2:7400");
        assert_eq!(error(status(false, false, 1)), "1 nodes answer, and none knows a leader");
        assert_eq!(error(status(true, false, 0)), "none of 3 addresses answers");
    }
}
