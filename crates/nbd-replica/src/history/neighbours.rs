//! Copies the records of this node to the next two nodes that answer, in the order of their names.
//!
//! The history of a dead node thus stays readable. The same calls show which nodes have stopped
//! answering. Only the nearest node before a silent one reports it, so an outage gives one event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::{EventKind, NodeName};
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::v1::history_client::HistoryClient;
use nbd_rpc::{Channels, is_refusal, v1, with_timeout};
use nbd_service::tasks::TaskSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{History, now_us};
use crate::members::formation::NodeIdentity;

/// The number of other nodes that have each record.
const COPIES: usize = 2;

/// The most nodes that one round calls.
const CALLED_MAX: usize = 8;

/// The most records in one call. They fit into a message of 4 MiB.
const BATCH_RECORDS: usize = 512;

const ROUND_PAUSE: Duration = Duration::from_secs(1);

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

const LAST_ROUND_TIMEOUT: Duration = Duration::from_millis(300);

/// A node is down after this long without an answer. A restart is usually shorter.
const DOWN_AFTER: Duration = Duration::from_secs(5);

/// The same for a node that has not answered yet, because machines start at different times.
const NEVER_UP_AFTER: Duration = Duration::from_secs(30);

pub(crate) struct Neighbours {
    pub(crate) history: History,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) addresses: Addresses,
    pub(crate) channels: Channels,
}

struct Neighbour {
    /// How many of this node's records it has.
    copied: u64,
    answers: bool,
    /// The time of its last answer, or else of the first call.
    heard_us: u64,
    down_at: Instant,
}

impl Neighbour {
    fn new() -> Self {
        let down_at = Instant::now() + NEVER_UP_AFTER;
        Self { copied: 0, answers: true, heard_us: now_us(), down_at }
    }
}

impl Neighbours {
    /// Runs until `stop`. A last round tells the neighbours that this is no crash.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut known = BTreeMap::new();
        while stop.run_until_cancelled(sleep(ROUND_PAUSE)).await.is_some() {
            stop.run_until_cancelled(self.round(&mut known)).await;
        }
        _ = timeout(LAST_ROUND_TIMEOUT, self.round(&mut known)).await;
    }

    async fn round(&self, known: &mut BTreeMap<NodeName, Neighbour>) {
        let nodes = self.next_nodes(known);
        known.retain(|node, _| nodes.contains(node));
        let mut calls = TaskSet::new();
        for node in &nodes {
            let neighbour = known.entry(node.clone()).or_insert_with(Neighbour::new);
            calls.spawn(self.call(node.clone(), neighbour.copied));
        }
        while let Some(Ok((node, copied))) = calls.join_next().await {
            let Some(neighbour) = known.get_mut(&node) else { continue };
            neighbour.answers = copied.is_some();
            if let Some(copied) = copied {
                let down_at = Instant::now() + DOWN_AFTER;
                *neighbour = Neighbour { copied, down_at, ..Neighbour::new() };
            }
        }
        for (node, neighbour) in nodes.iter().map(|node| (node, &known[node])) {
            self.report(node, neighbour);
            if neighbour.answers {
                break;
            }
        }
    }

    /// The nodes after this one, up to the second that has answered the last call.
    fn next_nodes(&self, known: &BTreeMap<NodeName, Neighbour>) -> Vec<NodeName> {
        let (cluster, me) = (self.addresses.cluster().current(), &self.identity.node);
        let mut others = Vec::from_iter(cluster.nodes().iter().map(|node| &node.name));
        others.retain(|node| *node != me);
        others.sort_by_key(|node| (*node < me, *node));
        let mut answering = 0;
        let is_needed = |node: &&NodeName| {
            let is_needed = answering < COPIES;
            answering += usize::from(known.get(*node).is_none_or(|it| it.answers));
            is_needed
        };
        others.into_iter().take_while(is_needed).take(CALLED_MAX).cloned().collect()
    }

    /// Returns how many records the node has afterwards, or `None` if it does not answer.
    fn call(
        &self,
        node: NodeName,
        copied: u64,
    ) -> impl Future<Output = (NodeName, Option<u64>)> + use<> {
        let (records, count) = self.history.with_state(|it| it.own_after(copied, BATCH_RECORDS));
        let (cluster, me) = (self.identity.cluster.node_label(), self.identity.node.to_string());
        let request =
            with_timeout(CALL_TIMEOUT, v1::CopyRecordsRequest { cluster, node: me, records });
        let channel =
            self.addresses.of(&node).and_then(|it| self.channels.to(Some(&node), &it.grpc).ok());
        async move {
            let Some(channel) = channel else { return (node, None) };
            let copied = match timeout(
                CALL_TIMEOUT,
                HistoryClient::new(channel).copy_records(request),
            )
            .await
            {
                Ok(Ok(_)) => Some(count),
                // The node runs, but keeps no history of this cluster.
                Ok(Err(status)) if status.code() == Code::Unimplemented || is_refusal(&status) => {
                    Some(count)
                }
                Ok(Err(_)) | Err(_) => None,
            };
            (node, copied)
        }
    }

    /// Records a change. The events hold the last state, so it outlasts a restart of this node.
    fn report(&self, node: &NodeName, neighbour: &Neighbour) {
        let kinds =
            ["node_down", "node_up", "node_started", "node_stopped"].map(str::to_owned).into();
        let query =
            v1::ListEventsRequest { node: node.to_string(), kinds, limit: 1, ..Default::default() };
        let last = self.history.with_state(|state| state.records.events(&query).pop());
        let (was_down, me) = (
            last.as_ref().is_some_and(|it| it.kind.parse() == Ok(EventKind::NodeDown)),
            &self.identity.node,
        );
        let event = if was_down && neighbour.answers {
            v1::Event::of(EventKind::NodeUp, format!("node {node} answers again"))
        } else if !was_down && !neighbour.answers && Instant::now() >= neighbour.down_at {
            let time_us = neighbour.heard_us.max(last.map_or(0, |last| last.time_us + 1));
            let message = format!("node {node} is down: {me} gets no answer from it");
            v1::Event { time_us, ..v1::Event::of(EventKind::NodeDown, message).warning() }
        } else {
            return;
        };
        self.history.record(event.of_node(node.as_str()));
    }
}
