//! Compares the number of shards in this process's configuration with the number that nodes report.
//!
//! The number decides which shard holds a volume. A process with another number would miss existing
//! volumes, and create empty ones of the same names in other shards.
//!
//! The nodes of every shard are asked, because the nodes of a wrongly added shard agree with the
//! wrong file. One misconfigured node cannot outvote the other nodes of its shard.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::v1::control_client::ControlClient;
use crate::{BoxFuture, CONNECT_TIMEOUT, Channels, KnownCluster, v1};

/// Timeout for the answer of one node.
const CALL_TIMEOUT: Duration = CONNECT_TIMEOUT;

/// Interval between rounds of questions, until the number is confirmed.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// The nodes of a shard report another number of shards than this process has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the configuration of this process has {configured} shards, but the node at {address} has \
     {reported}: the number of shards is fixed, so restore the original list of shards. \
     First export any volume that was created with the wrong list"
)]
pub struct ShardCountMismatch {
    pub configured: usize,
    pub reported: NonZeroU32,
    /// The gRPC address of a node that reports the other number.
    pub address: String,
}

/// Asks the configured nodes for the number of shards. Clones share the answers.
#[derive(Debug, Clone)]
pub struct ShardCountCheck {
    cluster: KnownCluster,
    answers: Arc<Mutex<Answers>>,
}

/// The latest answer of each node, for each configured shard.
#[derive(Debug)]
struct Answers(Vec<Vec<NodeAnswer>>);

#[derive(Debug)]
struct NodeAnswer {
    address: String,
    /// `None` until the node answers. Earlier releases report no number.
    count: Option<NonZeroU32>,
}

impl ShardCountCheck {
    /// `shards` has the gRPC addresses of the nodes of each configured shard.
    #[must_use]
    pub fn new(cluster: KnownCluster, shards: Vec<Vec<String>>) -> Self {
        Self { cluster, answers: Arc::new(Mutex::new(Answers::new(shards))) }
    }

    /// Asks these nodes from now on, unless the number is confirmed. The number of `shards` must
    /// stay the same.
    pub fn set_nodes(&self, shards: Vec<Vec<String>>) {
        self.answers.lock().set_nodes(shards);
    }

    /// Judges the answers so far, without asking.
    ///
    /// # Errors
    /// In some shard, at least half of the reported numbers differ from the configured one.
    pub fn check(&self) -> Result<(), ShardCountMismatch> {
        self.answers.lock().check()
    }

    /// Like [`Self::check`], but first asks the nodes, unless the number is confirmed. This takes
    /// at most a second. Call it before creating a volume.
    #[must_use]
    pub fn ask(&self) -> BoxFuture<'_, Result<(), ShardCountMismatch>> {
        Box::pin(async move {
            let channels = Channels::new(self.cluster.security());
            let mut calls = JoinSet::new();
            for address in self.addresses_to_ask() {
                let (cluster, channel) =
                    (self.cluster.name().to_string(), channels.to(None, &address));
                calls.spawn(async move {
                    let count = async {
                        let mut client = ControlClient::new(channel.ok()?);
                        let call =
                            client.get_node(v1::GetNodeRequest { cluster, with_space: false });
                        let reply = timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
                        NonZeroU32::new(reply.into_inner().shard_count)
                    };
                    (address, count.await)
                });
            }
            while !self.is_confirmed()
                && let Some(answer) = calls.join_next().await
            {
                match answer {
                    Ok((address, Some(count))) => self.answers.lock().record(&address, count),
                    Ok((address, None)) => self.answers.lock().record_silence(&address),
                    Err(_) => {}
                }
            }
            self.check()
        })
    }

    /// Asks the nodes until the number is confirmed. Passes the first result and each changed one
    /// to `report`.
    #[must_use]
    pub fn follow(
        self,
        mut report: Box<dyn FnMut(Result<(), ShardCountMismatch>) + Send>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut last = None;
            loop {
                let result = self.ask().await;
                if last.replace(result.clone()).as_ref() != Some(&result) {
                    report(result.clone());
                }
                if result.is_ok() && self.is_confirmed() {
                    return;
                }
                sleep(ROUND_INTERVAL).await;
            }
        })
    }

    fn is_confirmed(&self) -> bool {
        self.answers.lock().is_confirmed()
    }

    fn addresses_to_ask(&self) -> Vec<String> {
        let (answers, mut addresses) = (self.answers.lock(), Vec::new());
        if !answers.is_confirmed() {
            for node in answers.0.iter().flatten() {
                if !addresses.contains(&node.address) {
                    addresses.push(node.address.clone());
                }
            }
        }
        addresses
    }
}

impl Answers {
    fn new(shards: Vec<Vec<String>>) -> Self {
        let unknown = |address| NodeAnswer { address, count: None };
        Self(shards.into_iter().map(|nodes| nodes.into_iter().map(unknown).collect()).collect())
    }

    fn set_nodes(&mut self, shards: Vec<Vec<String>>) {
        if self.is_confirmed() {
            return;
        }
        for node in std::mem::replace(self, Self::new(shards)).0.into_iter().flatten() {
            if let Some(count) = node.count {
                self.record(&node.address, count);
            }
        }
    }

    fn record(&mut self, address: &str, count: NonZeroU32) {
        for node in self.0.iter_mut().flatten().filter(|node| node.address == address) {
            node.count = Some(count);
        }
    }

    /// Forgets a differing answer of a node that reports no number now. The operator may have
    /// stopped a misconfigured node, or returned it to an earlier release. A differing answer that
    /// a majority of the shard gave stays.
    fn record_silence(&mut self, address: &str) {
        let configured = self.0.len();
        let differs =
            |node: &NodeAnswer| node.count.is_some_and(|n| n.get() as usize != configured);
        for nodes in &mut self.0 {
            if 2 * nodes.iter().filter(|node| differs(node)).count() <= nodes.len() {
                for node in nodes.iter_mut().filter(|node| node.address == address && differs(node))
                {
                    node.count = None;
                }
            }
        }
    }

    fn is_configured(&self, count: NonZeroU32) -> bool {
        count.get() as usize == self.0.len()
    }

    fn agreeing(&self, nodes: &[NodeAnswer]) -> usize {
        nodes.iter().filter_map(|node| node.count).filter(|n| self.is_configured(*n)).count()
    }

    /// Whether a majority of the nodes of each shard agrees.
    fn is_confirmed(&self) -> bool {
        self.0.iter().all(|nodes| 2 * self.agreeing(nodes) > nodes.len())
    }

    fn check(&self) -> Result<(), ShardCountMismatch> {
        for nodes in &self.0 {
            let answered = nodes.iter().filter_map(|node| Some((node, node.count?)));
            let mut others = answered.filter(|(_, count)| !self.is_configured(*count));
            if others.clone().count() >= self.agreeing(nodes)
                && let Some((node, reported)) = others.next()
            {
                let (configured, address) = (self.0.len(), node.address.clone());
                return Err(ShardCountMismatch { configured, reported, address });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two shards of three nodes, and the number that each node reports. 0 means no number.
    fn answers(counts: [u32; 6]) -> Answers {
        let nodes = |first: usize| (first..first + 3).map(|node| format!("n{node}:1")).collect();
        let mut answers = Answers::new(vec![nodes(0), nodes(3)]);
        for (node, count) in counts.into_iter().enumerate() {
            if let Some(count) = NonZeroU32::new(count) {
                answers.record(&format!("n{node}:1"), count);
            }
        }
        answers
    }

    #[tokio::test]
    async fn a_refusal_ends_when_the_only_differing_node_has_stopped() {
        // Nothing listens at port 1, so no node answers.
        let nodes: Vec<String> = (1..=3).map(|node| format!("127.0.0.{node}:1")).collect();
        for (differing, passes) in [(1, true), (2, false)] {
            let check = ShardCountCheck::new("test".parse().unwrap(), vec![nodes.clone()]);
            for node in &nodes[..differing] {
                check.answers.lock().record(node, NonZeroU32::new(3).unwrap());
            }
            assert!(check.check().is_err());
            assert_eq!(check.ask().await.is_ok(), passes, "{differing} nodes differed");
        }
    }

    #[test]
    fn a_reload_drops_only_the_answers_of_removed_nodes() {
        let nodes = |first: &str| vec![vec![first.to_owned()], vec!["n3:1".to_owned()]];
        let mut refused = answers([3, 0, 0, 2, 2, 2]);
        refused.set_nodes(nodes("n0:1"));
        assert!(refused.check().is_err());
        refused.set_nodes(nodes("new:1"));
        assert!(refused.check().is_ok() && !refused.is_confirmed());
        let mut confirmed = answers([2; 6]);
        confirmed.set_nodes(nodes("new:1"));
        assert!(confirmed.is_confirmed());
    }

    #[test]
    fn the_nodes_of_each_shard_decide() {
        for (counts, passes, is_confirmed) in [
            // Earlier releases, or nodes that are down.
            ([0, 0, 0, 0, 0, 0], true, false),
            ([0, 0, 0, 2, 2, 2], true, false),
            // One misconfigured node.
            ([3, 2, 2, 2, 2, 0], true, true),
            ([3, 2, 0, 2, 2, 2], false, false),
            // The second shard was added later, on new nodes.
            ([0, 1, 0, 2, 2, 2], false, false),
        ] {
            let answers = answers(counts);
            let found = (answers.check().is_ok(), answers.is_confirmed());
            assert_eq!(found, (passes, is_confirmed), "{counts:?}");
        }
    }
}
