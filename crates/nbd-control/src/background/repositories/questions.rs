//! Asks other control APIs through the notes, which needs neither their address nor a token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::background::Background;
use crate::background::tasks::POLL_INTERVAL;

/// The notes of a process have room for this many answers of one kind. Further questions wait.
const ANSWERS_MAX: usize = 2;

/// An answer, or the cause of its failure.
pub(super) type Reply<Q> = Result<<Q as Question>::Answer, String>;

pub(super) trait Question: Serialize + DeserializeOwned + Send + Sync + 'static {
    const TOPIC: &'static str;
    const ANSWER_TOPIC: &'static str;
    /// How long the work on an answer may take.
    const PATIENCE: Duration;
    type Answer: Serialize + DeserializeOwned + Send + Sync + 'static;

    fn answer(self, api: &Arc<Background>) -> BoxFuture<'_, Reply<Self>>;
}

#[derive(Serialize, Deserialize)]
struct Asked<Q> {
    id: u64,
    to: Vec<String>,
    question: Q,
}

/// The replies by the ID of their question. `None` while the work goes on.
type Replies<Q> = BTreeMap<u64, Option<Reply<Q>>>;

/// Withdraws a question, also if its request is dropped.
struct Published<'a>(&'a Background, &'static str);

impl Drop for Published<'_> {
    fn drop(&mut self) {
        self.0.peers.withdraw(self.1);
    }
}

/// The reply of this process.
pub(super) async fn ask_here<Q: Question>(api: &Arc<Background>, question: Q) -> Reply<Q> {
    timeout(Q::PATIENCE, question.answer(api)).await.unwrap_or_else(|_| Err(too_slow(Q::PATIENCE)))
}

/// The replies of those among the control APIs `to` that answer in time.
pub(super) async fn ask<Q: Question>(
    api: &Background,
    to: Vec<String>,
    question: Q,
    deadline: Instant,
) -> BTreeMap<String, Reply<Q>> {
    let (asked, mut replies) = (Asked { id: rand::random(), to, question }, BTreeMap::new());
    let collect = async {
        let _turn = api.repositories.asking.lock().await;
        api.peers.publish(Q::TOPIC, &asked);
        let _published = Published(api, Q::TOPIC);
        while replies.len() < asked.to.len() {
            sleep(POLL_INTERVAL).await;
            for (peer, mut note) in api.peers.notes::<Replies<Q>>(Q::ANSWER_TOPIC) {
                if let Some(Some(reply)) = note.remove(&asked.id) {
                    replies.insert(peer, reply);
                }
            }
        }
    };
    let _ = timeout_at(deadline, collect).await;
    replies
}

/// Publishes each reply for as long as its question stands. Never returns.
pub(super) async fn keep_answering<Q: Question>(api: &Arc<Background>) {
    let mut replies: Replies<Q> = BTreeMap::new();
    let mut work = FuturesUnordered::<BoxFuture<'_, (u64, Reply<Q>)>>::new();
    loop {
        let open = api.peers.notes::<Asked<Q>>(Q::TOPIC);
        replies.retain(|id, reply| reply.is_none() || open.iter().any(|(_, it)| it.id == *id));
        for (_, Asked { id, to, question }) in open {
            let is_new = to.iter().any(|it| it == api.peers.name()) && !replies.contains_key(&id);
            if is_new && replies.len() < ANSWERS_MAX {
                replies.insert(id, None);
                work.push(Box::pin(async move { (id, ask_here(api, question).await) }));
            }
        }
        if replies.is_empty() {
            api.peers.withdraw(Q::ANSWER_TOPIC);
        } else {
            api.peers.publish(Q::ANSWER_TOPIC, &replies);
        }
        tokio::select! {
            Some((id, reply)) = work.next() => drop(replies.insert(id, Some(reply))),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

pub(super) fn too_slow(patience: Duration) -> String {
    format!("there was no result within {} s; check the server and the network", patience.as_secs())
}
