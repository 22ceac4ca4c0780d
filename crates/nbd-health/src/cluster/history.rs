//! Reads and writes the history, of which each node has a part.

use std::collections::BTreeMap;

use nbd_model::ShardId;
use nbd_rpc::v1::history_client::HistoryClient;
use nbd_rpc::{MESSAGE_BYTES_MAX, v1, with_timeout};
use tokio::time::timeout;
use tonic::{Code, Response, Status};
use tracing::debug;

use super::{Cluster, fan_out};
use crate::limits::NODE_DEADLINE;

/// An event is dropped after this many nodes have not taken it.
const ATTEMPTS_MAX: usize = 3;

/// The records of all nodes that answer, without copies.
#[derive(Debug)]
pub struct Gathered<T> {
    pub items: Vec<T>,
    /// The nodes that do not answer.
    pub missing: Vec<String>,
    pub has_answer: bool,
}

impl Cluster {
    /// Gives an event to one node, preferably to the leader of its shard.
    pub async fn add_event(&self, event: v1::Event) {
        let cluster = self.id_search().cluster().node_label();
        let contacts = self.contacts(ShardId(event.shard.unwrap_or(0)));
        let request = v1::AddEventRequest { cluster, event: Some(event) };
        for grpc in contacts.iter().take(ATTEMPTS_MAX) {
            let Ok(channel) = self.inner.channels.to(None, grpc) else { continue };
            let (mut client, request) = (HistoryClient::new(channel), request.clone());
            if let Ok(Ok(_)) = timeout(NODE_DEADLINE, client.add_event(request)).await {
                return;
            }
        }
        debug!(event = ?request.event, "no node has taken an event");
    }

    /// The newest matching events, newest first.
    pub async fn events(&self, query: v1::ListEventsRequest) -> Gathered<v1::Event> {
        self.events_without(query, &[]).await
    }

    /// Like [`events`](Self::events), but does not ask the `skipped` nodes.
    pub async fn events_without(
        &self,
        query: v1::ListEventsRequest,
        skipped: &[String],
    ) -> Gathered<v1::Event> {
        let query =
            v1::ListEventsRequest { cluster: self.id_search().cluster().node_label(), ..query };
        let gathered = self.gather(skipped, |mut client| {
            let request = with_timeout(NODE_DEADLINE, query.clone());
            async move { Ok(client.list_events(request).await?.map(|reply| reply.events)) }
        });
        let mut gathered = gathered.await;
        gathered.items.sort_unstable_by_key(|event| std::cmp::Reverse(event.position()));
        gathered.items.dedup_by_key(|event| event.position());
        gathered.items.truncate(query.limit as usize);
        gathered
    }

    /// One sample for each node and period, oldest first.
    pub async fn samples(&self, query: v1::ListSamplesRequest) -> Gathered<v1::Sample> {
        let cluster = self.id_search().cluster().node_label();
        let ask = |silent: Vec<String>, skipped_nodes, with_own| {
            let query = v1::ListSamplesRequest {
                cluster: cluster.clone(),
                skipped_nodes,
                with_own,
                ..query.clone()
            };
            async move {
                self.gather(&silent, |mut client| {
let request = with_timeout(NODE_DEADLINE, query.clone());
async move { Ok(client.list_samples(request).await?.map(|reply| reply.samples)) }
}).await
            }
        };
        // Copies would triple the replies. Only a silent node or a new disk needs them.
        let nodes = Vec::from_iter(self.config().nodes().iter().map(|it| it.name.to_string()));
        let mut gathered = ask(Vec::new(), nodes.clone(), true).await;
        let first_s = gathered.items.iter().map(|sample| sample.start_s).min();
        let oldest = gathered.items.iter().filter(|sample| Some(sample.start_s) == first_s);
        let complete = Vec::from_iter(oldest.map(|sample| sample.node.clone()));
        if nodes.iter().any(|node| !complete.contains(node)) {
            let copies = ask(gathered.missing.clone(), complete, false).await.items;
            gathered.items.extend(copies);
        }
        // A neighbour may have missed a part of a period, so the most complete copy wins.
        gathered.items.sort_by_key(|sample| sample.seconds);
        let keyed = gathered.items.into_iter().map(|it| ((it.start_s, it.node.clone()), it));
        let mut distinct = BTreeMap::new();
        distinct.extend(keyed);
        Gathered { items: distinct.into_values().collect(), ..gathered }
    }

    async fn gather<T: Send + 'static, F>(
        &self,
        skipped: &[String],
        call: impl Fn(HistoryClient) -> F,
    ) -> Gathered<T>
    where
        F: Future<Output = Result<Response<Vec<T>>, Status>> + Send + 'static,
    {
        let config = self.config();
        let asked = config.nodes().iter().filter(|it| !skipped.contains(&it.name.to_string()));
        let nodes = asked.map(|it| (it.name.clone(), it.addresses.grpc.to_string()));
        let replies = fan_out(Vec::from_iter(nodes), |(name, grpc)| {
            let client = self.inner.channels.to(Some(&name), &grpc).ok().map(HistoryClient::new);
            let reply = client.map(|it| call(it.max_decoding_message_size(MESSAGE_BYTES_MAX)));
            let items = async move {
                match timeout(NODE_DEADLINE, reply?).await.ok()? {
                    Ok(reply) => Some(reply.into_inner()),
                    Err(status) => (status.code() == Code::Unimplemented).then(Vec::new),
                }
            };
            async move { (name, items.await) }
        });
        let mut gathered = Gathered { items: Vec::new(), missing: Vec::new(), has_answer: false };
        for (name, items) in replies.await {
            gathered.has_answer |= items.is_some();
            match items {
                Some(items) => gathered.items.extend(items),
                None => gathered.missing.push(name.to_string()),
            }
        }
        gathered
    }
}
