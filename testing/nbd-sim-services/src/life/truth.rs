//! The state of the shards as the running nodes store it, and the check that health is honest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use nbd_model::{ClusterMap, ReplicaId, ShardId, Term};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::growth::{Census, machine};
use crate::http::request;
use crate::network::SHARED_HOST;
use crate::records::Records;

/// No episode changes the wanted number of copies.
const COPIES: usize = 3;

/// Health may need this long to notice a fault.
const LIE_MAX: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Longer than the control API waits for silent shards and nodes.
const ANSWER_MAX: Duration = Duration::from_secs(6);

/// The last answer about the cluster's health.
#[derive(Default)]
pub(super) struct Health {
    pub(super) is_ok: bool,
    pub(super) answer: Value,
    /// A node whose replicas do not count, although they run.
    pub(super) hung_node: Option<usize>,
}

pub(super) struct Truth {
    pub(super) shards: BTreeMap<ShardId, Shard>,
    /// Empty while no replica of shard 0 runs.
    pub(super) map: Arc<ClusterMap>,
}

/// A shard according to its newest replica. Nodes are named by their machines.
#[derive(Debug, Default)]
pub(super) struct Shard {
    pub(super) voters: BTreeMap<usize, ReplicaId>,
    /// The voters that run, and have data of this history.
    copies: BTreeSet<usize>,
    /// The members that are disks of the same server.
    disks: BTreeSet<usize>,
    pub(super) leaders: Vec<(usize, Term)>,
    recovery: u64,
    is_changing: bool,
    pub(super) volumes: Vec<Arc<str>>,
}

impl Truth {
    pub(super) fn of(census: &Census) -> Self {
        let mut replicas = BTreeMap::<_, Vec<_>>::new();
        for (node, readers) in &census.readers {
            for reader in readers.iter().filter(|reader| reader.applied().0 > 0) {
                replicas.entry(reader.shard()).or_default().push((*node, reader));
            }
        }
        let mut truth = Self { shards: BTreeMap::new(), map: Arc::default() };
        for (id, replicas) in replicas {
            let newest =
                replicas.iter().map(|it| it.1).max_by_key(|it| (it.applied_term(), it.applied()));
            let Some(newest) = newest else { continue };
            let (membership, timeline) = (newest.membership(), newest.timeline());
            let voters = newest.replicas().into_iter().filter(|it| membership.is_voter(it.id));
            let copies = replicas.iter().filter(|(_, reader)| {
                reader.formation().is_some_and(|it| membership.is_voter(it.replica))
                    && !reader.timeline().conflicts_with(&timeline)
            });
            let led =
                census.leaders.iter().flat_map(|(node, led)| led.iter().map(move |it| (*node, it)));
            let mut disks = newest.replicas();
            disks.retain(|it| it.addresses.grpc.starts_with(SHARED_HOST));
            let shard = Shard {
                disks: disks.iter().map(|it| machine(&it.node)).collect(),
                voters: voters.map(|it| (machine(&it.node), it.id)).collect(),
                copies: copies.map(|(node, _)| *node).collect(),
                leaders: led.filter(|(_, it)| it.0 == id).map(|(node, it)| (node, it.1)).collect(),
                recovery: newest.applied_term().recovery(),
                is_changing: membership.all().count() != COPIES
                    || !membership.learners().is_empty()
                    || !newest.replacements().is_empty()
                    || newest.lineage().running_split().is_some(),
                volumes: newest.volumes().into_iter().map(|volume| volume.name).collect(),
            };
            truth.shards.insert(id, shard);
            truth.map = newest.cluster_map().unwrap_or(truth.map);
        }
        for id in truth.map.shards.keys().chain([&ShardId(0)]) {
            truth.shards.entry(*id).or_default();
        }
        truth
    }

    /// Why health must not say "ok".
    pub(super) fn flaw(&self, health: &Health) -> Option<String> {
        self.shards.iter().find_map(|(id, shard)| {
            let working = shard.copies.iter().filter(|node| Some(**node) != health.hung_node);
            let servers = working.map(|node| Some(node).filter(|it| !shard.disks.contains(it)));
            let copies = BTreeSet::from_iter(servers).len();
            if shard.leaders.iter().any(|(_, term)| term.recovery() != shard.recovery) {
                Some(format!("shard {id} has two histories: {shard:?}"))
            } else {
                (copies < COPIES).then(|| format!("shard {id} has too few copies: {shard:?}"))
            }
        })
    }

    /// Whether each shard has a leader and changes no members, and the map lists them.
    pub(super) fn is_at_rest(&self) -> bool {
        self.shards.iter().all(|(id, shard)| {
            let listed: BTreeSet<_> =
                self.map.shards.get(id).into_iter().flatten().map(machine).collect();
            !shard.is_changing && shard.leaders.len() == 1 && listed.iter().eq(shard.voters.keys())
        })
    }

    pub(super) fn voters(&self, shard: ShardId) -> Vec<usize> {
        self.shards.get(&shard).into_iter().flat_map(|it| it.voters.keys()).copied().collect()
    }

    /// Each node appears once for each of its voters.
    pub(super) fn all_voters(&self) -> Vec<usize> {
        self.shards.keys().flat_map(|shard| self.voters(*shard)).collect()
    }
}

/// Fails if health keeps saying "ok" about a cluster with a flaw.
pub(super) async fn watch_health(
    records: Arc<Records>,
    health: Arc<Mutex<Health>>,
) -> anyhow::Result<()> {
    // This probe writes in each shard. No node would notice a hung disk without writes.
    let probe = async {
        loop {
            let shards = Truth::of(&records.census.lock()).shards.into_values();
            let leaders = BTreeSet::from_iter(shards.flat_map(|it| it.leaders).map(|it| it.0));
            sleep(POLL_INTERVAL).await;
            for leader in leaders {
                fetch(leader, "/health").await;
            }
        }
    };
    let compare = async {
        let mut honest_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let answer = fetch(records.scenario.control_machine(), "/api/v1/cluster/health").await;
            let (truth, mut health) = (Truth::of(&records.census.lock()), health.lock());
            (health.is_ok, health.answer) = (answer["status"] == "ok", answer);
            match truth.flaw(&health).filter(|_| health.is_ok) {
                Some(flaw) => ensure!(honest_at.elapsed() < LIE_MAX, "health says ok, but {flaw}"),
                None => honest_at = Instant::now(),
            }
        }
    };
    tokio::select! {
        never = probe => never,
        lie = compare => lie,
    }
}

async fn fetch(machine: usize, path: &str) -> Value {
    let response = timeout(ANSWER_MAX, request(machine, "GET", path, &Value::Null)).await;
    response.ok().and_then(Result::ok).map(|response| response.body).unwrap_or_default()
}
