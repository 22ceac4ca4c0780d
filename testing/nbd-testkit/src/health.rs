//! Parses a node's `/health` and `/debug/digest` responses.

use serde_json::Value;

/// A node's answer to `GET /health`.
#[derive(Debug, Clone, PartialEq)]
pub struct Health {
    /// 200, or 503 if the probe could not change the counter of a shard.
    pub status: u16,
    /// An error that affects the whole node.
    pub error: Option<String>,
    /// The shards that the node has replicas of.
    pub shards: Vec<ShardHealth>,
}

/// One shard in a [`Health`].
#[derive(Debug, Clone, PartialEq)]
pub struct ShardHealth {
    pub shard: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `removed`.
    pub role: String,
    pub term: u64,
    /// Name of the leader's node, if known.
    pub leader: Option<String>,
    /// Value of the replicated counter after this probe's change.
    pub counter: Option<i64>,
    /// Highest index known to be committed.
    pub committed: u64,
    /// Highest index applied.
    pub applied: u64,
    /// Why the probe could not change the counter.
    pub error: Option<String>,
    /// The whole object, for fields not named here.
    pub all: Value,
}

impl Health {
    /// Parses the response body. Returns `None` if it does not have the documented format.
    pub fn parse(status: u16, body: &Value) -> Option<Self> {
        let shards = body["shards"].as_array()?.iter().map(ShardHealth::parse);
        let shards = shards.collect::<Option<_>>()?;
        Some(Self { status, error: text(&body["error"]), shards })
    }

    /// Whether the probe changed the counter of every shard.
    pub fn is_ok(&self) -> bool {
        self.status == 200
    }
}

impl ShardHealth {
    fn parse(value: &Value) -> Option<Self> {
        Some(Self {
            shard: value["shard"].as_u64()?,
            role: text(&value["role"])?,
            term: value["term"].as_u64()?,
            leader: text(&value["leader"]),
            counter: value["counter"].as_i64(),
            committed: value["committed"].as_u64()?,
            applied: value["applied"].as_u64()?,
            error: text(&value["error"]),
            all: value.clone(),
        })
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// Digest of a replica's local store, from `GET /debug/digest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardDigest {
    pub shard: u64,
    /// The last log index that the digest includes.
    pub applied: u64,
    /// Covers all of the replica's data. Replicas with equal content have equal digests.
    pub digest: String,
}

impl ShardDigest {
    /// Parses the response body. Returns `None` if it does not have the documented format.
    pub fn parse_all(body: &Value) -> Option<Vec<Self>> {
        let parse = |value: &Value| {
            let (shard, applied) = (value["shard"].as_u64()?, value["applied"].as_u64()?);
            Some(Self { shard, applied, digest: text(&value["digest"])? })
        };
        body["shards"].as_array()?.iter().map(parse).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_documented_forms_parse() {
        let body = json!({"status": "unavailable", "node": "a", "shards": [
            {"shard": 0, "role": "follower", "term": 3, "leader": null, "committed": 9,
             "applied": 8, "elapsed_ms": 1.2, "error": "no majority"}]});
        let health = Health::parse(503, &body).unwrap();
        let shard = &health.shards[0];
        assert_eq!((shard.term, shard.committed, shard.applied), (3, 9, 8));
        assert_eq!((&shard.leader, shard.counter), (&None, None));
        assert_eq!(shard.error.as_deref(), Some("no majority"));
        assert!(!health.is_ok() && health.error.is_none());
        assert_eq!(Health::parse(200, &json!({"shards": [{}]})), None);

        let body = json!({"shards": [{"shard": 1, "applied": 7, "digest": "ab"}]});
        let digest = ShardDigest { shard: 1, applied: 7, digest: "ab".to_owned() };
        assert_eq!(ShardDigest::parse_all(&body), Some(vec![digest]));
    }
}
