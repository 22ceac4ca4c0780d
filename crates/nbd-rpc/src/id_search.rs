//! Learns the cluster ID from the configured nodes.
//!
//! The nodes of each shard vote, so that one wrong address cannot lead a process to another
//! cluster. A process adopts no ID while shards disagree, and it keeps the first ID that it adopts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nbd_model::{ClusterId, ShardId};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::v1::control_client::ControlClient;
use crate::v1::status_reply::Role;
use crate::{BoxFuture, CONNECT_TIMEOUT, Channels, KnownCluster, is_refusal, v1};

/// The first pause between rounds of questions. A new cluster gets its ID within moments.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The longest pause between rounds. A cluster at format level 1 is asked forever.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The configured nodes belong to two clusters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node at {} has the cluster ID {}, but the node at {} has {}: correct the addresses in \
     the configuration, or set cluster_id", .0.address, .0.id, .1.address, .1.id
)]
pub struct MixedClusters(Claim, Claim);

/// A node's statement that its replica has an ID.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Claim {
    address: String,
    id: ClusterId,
}

/// The result of one round of questions.
#[derive(Debug, Default)]
pub struct Survey {
    /// For each shard, the ID that most of its answering nodes have.
    pub ids: Vec<Option<ClusterId>>,
    /// For each shard, whether most of its nodes have that ID. Removed nodes do not count.
    pub has_majority: Vec<bool>,
    /// Whether shard 0 has recorded that all shards have its ID.
    pub in_all_shards: bool,
    mixed: Option<MixedClusters>,
    has_answers: bool,
    /// Whether no further answer can change `ids`.
    is_final: bool,
}

/// Asks the configured nodes for the cluster ID. Clones share their state.
#[derive(Debug, Clone)]
pub struct IdSearch(Arc<Inner>);

/// Returns the gRPC addresses of the nodes of each configured shard.
pub type NodeSource = Box<dyn Fn() -> Vec<Vec<String>> + Send + Sync>;

struct Inner {
    cluster: KnownCluster,
    nodes: NodeSource,
    shard_count: usize,
    /// Held during a round, so that concurrent callers share it.
    asking: tokio::sync::Mutex<()>,
    rounds: AtomicU64,
    /// `None` until a node has answered.
    verdict: Mutex<Option<Result<(), MixedClusters>>>,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl IdSearch {
    /// `shards` has the gRPC addresses of the nodes of each configured shard.
    #[must_use]
    pub fn new(cluster: KnownCluster, shards: Vec<Vec<String>>) -> Self {
        Self::following(cluster, Box::new(move || shards.clone()))
    }

    /// Like [`Self::new`], for addresses that a reload can change.
    #[must_use]
    pub fn following(cluster: KnownCluster, nodes: NodeSource) -> Self {
        let shard_count = nodes().len();
        let verdict = Mutex::new(cluster.pinned().map(|_| Ok(())));
        let (asking, rounds) = Default::default();
        Self(Arc::new(Inner { cluster, nodes, shard_count, asking, rounds, verdict }))
    }

    #[must_use]
    pub fn cluster(&self) -> &KnownCluster {
        &self.0.cluster
    }

    /// Whether all shards are known to have the ID.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.shards().all(|shard| self.0.cluster.id_of(shard).is_some())
    }

    /// Judges the answers so far, without asking.
    ///
    /// # Errors
    /// This process has no ID, and the nodes disagree.
    pub fn check(&self) -> Result<(), MixedClusters> {
        // The cluster map can bring the ID after a tie.
        self.0.verdict.lock().clone().filter(|_| self.0.cluster.id().is_none()).unwrap_or(Ok(()))
    }

    /// Like [`Self::check`], but first asks the nodes if none has ever answered. Call it before
    /// each call to a shard.
    #[must_use]
    pub fn ensure(&self) -> BoxFuture<'_, Result<(), MixedClusters>> {
        Box::pin(async move {
            if self.0.verdict.lock().is_none() {
                self.ask().await;
            }
            self.check()
        })
    }

    /// Runs a round of questions or waits for the running one, unless the search is done.
    #[must_use]
    pub fn ask(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let before = self.0.rounds.load(Ordering::Relaxed);
            let _asking = self.0.asking.lock().await;
            if !self.is_done() && self.0.rounds.load(Ordering::Relaxed) == before {
                self.adopt(self.survey().await);
                self.0.rounds.fetch_add(1, Ordering::Relaxed);
            }
        })
    }

    /// Asks until the search is done.
    #[must_use]
    pub fn follow(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut pause = PAUSE_MIN;
            loop {
                self.ask().await;
                if self.is_done() {
                    return;
                }
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        })
    }

    /// Asks all nodes once, and adopts nothing. Takes at most [`CONNECT_TIMEOUT`].
    #[must_use]
    pub fn survey(&self) -> BoxFuture<'_, Survey> {
        Box::pin(async move {
            let (channels, mut calls) = (Channels::new(self.0.cluster.security()), JoinSet::new());
            let shards = (self.0.nodes)();
            let mut asked: Vec<&String> = Vec::new();
            for address in shards.iter().flatten() {
                if asked.contains(&address) {
                    continue;
                }
                asked.push(address);
                let request =
                    v1::GetNodeRequest { cluster: self.0.cluster.peer_label(), with_space: false };
                let (channel, address) = (channels.to(None, address), address.clone());
                calls.spawn(async move {
                    let mut client = ControlClient::new(channel.ok()?);
                    match timeout(CONNECT_TIMEOUT, client.get_node(request)).await.ok()? {
                        Ok(reply) => Some((address, reply.into_inner())),
                        // The node runs, but it has no vote.
                        Err(status) if is_refusal(&status) => Some((address, Default::default())),
                        Err(_) => None,
                    }
                });
            }
            let (mut replies, mut survey) = (Vec::new(), Survey::of(&shards, &[]));
            while !survey.is_final
                && let Some(reply) = calls.join_next().await
            {
                replies.extend(reply.ok().flatten());
                survey = Survey::of(&shards, &replies);
            }
            survey
        })
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> {
        (0..).map(ShardId).take(self.0.shard_count)
    }

    fn adopt(&self, survey: Survey) {
        let cluster = &self.0.cluster;
        if let Some(mixed) = survey.mixed.filter(|_| cluster.id().is_none()) {
            cluster.note_conflict(mixed.to_string());
            *self.0.verdict.lock() = Some(Err(mixed));
            return;
        }
        let mut is_strict = survey.in_all_shards;
        for (shard, id) in self.shards().zip(survey.ids) {
            // A shard with another ID must refuse this process, so the calls have to name the ID.
            is_strict |= id.is_some_and(|id| cluster.learn(shard, id).is_err());
        }
        if is_strict {
            cluster.require_in_all_shards();
        }
        if survey.has_answers {
            *self.0.verdict.lock() = Some(Ok(()));
        }
    }
}

impl Survey {
    fn of(shards: &[Vec<String>], replies: &[(String, v1::GetNodeReply)]) -> Self {
        let mut survey =
            Self { has_answers: !replies.is_empty(), is_final: true, ..Self::default() };
        let mut first: Option<Claim> = None;
        for (shard, nodes) in (0..).zip(shards) {
            let (mut claims, mut without_id, mut removed) = (Vec::new(), 0, 0);
            for (address, reply) in replies.iter().filter(|(address, _)| nodes.contains(address)) {
                let Some(hosted) = reply.shards.iter().find(|hosted| hosted.shard == shard) else {
                    continue;
                };
                let role = hosted.status.as_ref().map(v1::StatusReply::role);
                match reply.cluster_id.parse() {
                    Ok(id) if hosted.has_cluster_id => {
                        claims.push(Claim { address: address.clone(), id });
                    }
                    // A node outside the group may never get the ID.
                    _ if role == Some(Role::Removed) => removed += 1,
                    _ if role == Some(Role::Forming) => {}
                    _ => without_id += 1,
                }
            }
            let votes = |claim: &Claim| claims.iter().filter(|other| other.id == claim.id).count();
            let best = claims.iter().max_by_key(|claim| votes(claim));
            let most = best.map_or(0, votes);
            survey.is_final &= 2 * most.max(without_id) > nodes.len();
            survey.has_majority.push(2 * most + removed > nodes.len());
            let best = best.filter(|_| most >= without_id);
            survey.ids.push(best.map(|claim| claim.id));
            let Some(best) = best else { continue };
            let tied = claims.iter().filter(|claim| votes(claim) == most);
            if let Some(rival) = tied.chain(&first).find(|claim| claim.id != best.id) {
                survey.mixed = Some(MixedClusters(rival.clone(), best.clone()));
            }
            first.get_or_insert_with(|| best.clone());
        }
        if let Some(Some(id)) = survey.ids.first() {
            let has_id = |reply: &v1::GetNodeReply| reply.cluster_id.parse() == Ok(*id);
            survey.in_all_shards =
                replies.iter().any(|(_, reply)| reply.id_in_all_shards && has_id(reply));
        }
        survey
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets two shards of three nodes answer. A digit is an ID, `-` is a replica without an ID, and
    /// a space is a silent node.
    fn answer(search: &IdSearch, answers: &str) {
        let reply = |(node, answer): (u32, char)| {
            let id = answer.to_digit(10).map(|id| ClusterId::from_random(id.into()));
            let shard = v1::NodeShard {
                shard: node / 3,
                has_cluster_id: id.is_some(),
                ..Default::default()
            };
            let (cluster_id, shards) = (crate::known_cluster::id_to_wire(id), vec![shard]);
            let reply = v1::GetNodeReply { cluster_id, shards, ..Default::default() };
            (answer != ' ').then(|| (format!("n{node}:1"), reply))
        };
        let replies: Vec<_> = (0..).zip(answers.chars()).filter_map(reply).collect();
        search.adopt(Survey::of(&(search.0.nodes)(), &replies));
    }

    fn search() -> IdSearch {
        let nodes = |first: u32| (first..first + 3).map(|node| format!("n{node}:1")).collect();
        IdSearch::new("demo".parse().unwrap(), vec![nodes(0), nodes(3)])
    }

    fn ids(search: &IdSearch) -> [u8; 2] {
        [0, 1].map(|shard| search.cluster().id_of(ShardId(shard)).map_or(0, |id| id.to_bytes()[0]))
    }

    #[test]
    fn the_nodes_of_each_shard_outvote_a_wrong_address() {
        for (answers, expected) in [
            ("------", Some([0, 0])),
            ("1     ", Some([1, 0])),
            ("11----", Some([1, 0])),
            ("211111", Some([1, 1])),
            // An original at format level 1, and one node of its copy.
            ("2-----", Some([0, 0])),
            ("12 111", None),
            ("111222", None),
        ] {
            let search = search();
            answer(&search, answers);
            assert_eq!(search.check().ok().map(|()| ids(&search)), expected, "{answers:?}");
            assert!(expected.is_some() || search.cluster().id().is_none(), "{answers:?}");
        }
    }

    #[test]
    fn the_first_id_stays_and_is_demanded_from_a_shard_with_another() {
        let search = search();
        answer(&search, "111   ");
        answer(&search, "222222");
        assert_eq!((search.check(), ids(&search)), (Ok(()), [1, 1]));
    }
}
