//! The running control APIs. They exchange notes and take leases through the leader of shard 0,
//! because they need not know each other's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::cluster::{CallError, Cluster};
use nbd_model::cluster_map::CONTROL_SILENCE_MAX;
use nbd_rpc::v1;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A change is reported at once, but at most this often.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The last report only speeds up the successor, so it must not hold up a shutdown.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(300);

/// Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct Peers {
    instance: u64,
    name: String,
    state: watch::Sender<State>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    own: Peer,
    /// The number of [`Lease`] values with each name.
    wanted: BTreeMap<String, usize>,
    others: BTreeMap<u64, Peer>,
    /// The leases that the last full reply has given to this process.
    granted: BTreeSet<String>,
    digest: u64,
    /// When the last answered report was sent.
    answered: Option<Instant>,
}

#[derive(Debug, Default)]
struct Peer {
    name: String,
    notes: BTreeMap<String, Value>,
    leases: BTreeSet<String>,
}

/// The wish to be the only control API that does some work. Dropping it gives the lease up.
///
/// A process that stood still can believe in its lease a moment too long.
#[derive(Debug)]
pub(crate) struct Lease {
    peers: Peers,
    name: String,
}

impl Peers {
    pub(crate) fn new(name: String, instance: u64) -> Self {
        let state = State { own: Peer { name: name.clone(), ..<_>::default() }, ..<_>::default() };

        Self { instance, name, state: watch::Sender::new(state), changed: Arc::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// All running control APIs, with this one.
    pub(crate) fn names(&self) -> Vec<String> {
        self.state.borrow().by_name().into_keys().cloned().collect()
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.state.borrow().has_leader()
    }

    /// Nodes can read a note, so its secrets must be sealed.
    pub(crate) fn publish(&self, topic: &str, note: &impl Serialize) {
        match serde_json::to_value(note) {
            Ok(note) => self.change(|state| {
                state.own.notes.insert(topic.to_owned(), note.clone()) != Some(note)
            }),
            Err(error) => error!(%error, topic, "cannot encode a note: report this bug"),
        }
    }

    pub(crate) fn withdraw(&self, topic: &str) {
        self.change(|state| state.own.notes.remove(topic).is_some());
    }

    /// Each note on `topic`, after the name of its control API.
    pub(crate) fn notes<T: DeserializeOwned>(&self, topic: &str) -> Vec<(String, T)> {
        let read = |it: &Peer| Some((it.name.clone(), T::deserialize(it.notes.get(topic)?).ok()?));
        self.state.borrow().by_name().into_values().filter_map(read).collect()
    }

    pub(crate) fn lease(&self, name: &str) -> Lease {
        self.change(|state| {
            *state.wanted.entry(name.to_owned()).or_default() += 1;
            true
        });
        Lease { peers: self.clone(), name: name.to_owned() }
    }

    pub(crate) fn holder(&self, lease: &str) -> Option<String> {
        self.state.borrow().all().find(|it| it.leases.contains(lease)).map(|it| it.name.clone())
    }

    /// Reports while `work` runs and `is_needed` holds. At the end, it gives up all leases.
    pub(crate) async fn report_during(
        &self,
        cluster: &Cluster,
        is_needed: impl Fn() -> bool,
        work: impl Future<Output = ()>,
    ) {
        let reports = async {
            loop {
                if is_needed()
                    && let Err(error) = self.report(cluster).await
                {
                    debug!(%error, "cannot report to the leader of shard 0");
                    self.state.send_modify(State::expire);
                }
                sleep(REPORT_INTERVAL_MIN).await;
                let _ = timeout(REPORT_INTERVAL, self.changed.notified()).await;
            }
        };
        tokio::select! {
            () = work => {}
            () = reports => {}
        }
        if self.has_leader() {
            let last = v1::ReportControlRequest { is_last: true, ..self.request() };
            let _ = cluster.report_control(MAP_SHARD, LAST_REPORT_TIMEOUT, last).await;
        }
    }

    async fn report(&self, cluster: &Cluster) -> Result<(), CallError> {
        self.state.send_modify(State::expire);
        let sent = Instant::now();
        let reply = cluster.report_control(MAP_SHARD, REPORT_TIMEOUT, self.request()).await?;
        if reply.map_version > 0 {
            cluster.await_map(reply.map_version, REPORT_TIMEOUT).await?;
        }
        self.state.send_modify(|state| state.take(reply, self.instance, sent));
        Ok(())
    }

    fn request(&self) -> v1::ReportControlRequest {
        let State { own, wanted, digest, .. } = &*self.state.borrow();
        let (leases, wanted) = wanted.keys().cloned().partition(|it| own.leases.contains(it));
        let (name, notes) = (own.name.clone(), Value::from_iter(own.notes.clone()).to_string());
        let report = Some(v1::ControlReport { instance: self.instance, name, notes, leases });
        v1::ReportControlRequest { report, wanted, known: *digest, ..<_>::default() }
    }

    /// `change` returns whether the leader must hear of it.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        if self.state.send_if_modified(change) {
            self.changed.notify_one();
        }
    }
}

impl State {
    fn all(&self) -> impl Iterator<Item = &Peer> {
        self.others.values().chain([&self.own])
    }

    /// For some seconds after a crash, the leader also lists the previous process of a name.
    fn by_name(&self) -> BTreeMap<&String, &Peer> {
        self.all().map(|peer| (&peer.name, peer)).collect()
    }

    fn has_leader(&self) -> bool {
        self.answered.is_some_and(|at| at.elapsed() < CONTROL_SILENCE_MAX)
    }

    fn holds(&self, lease: &str) -> bool {
        self.has_leader() && self.own.leases.contains(lease)
    }

    fn expire(&mut self) {
        if !self.has_leader() {
            (self.own.leases, self.others, self.digest) = Default::default();
        }
    }

    fn take(&mut self, reply: v1::ReportControlReply, own: u64, sent: Instant) {
        if std::mem::replace(&mut self.digest, reply.digest) != reply.digest {
            if !reply.is_partial {
                self.others.clear();
            }
            for v1::ControlReport { instance, name, notes, leases } in reply.reports {
                let notes = serde_json::from_str(&notes).unwrap_or_default();
                let leases = leases.into_iter().collect();
                self.others.insert(instance, Peer { name, notes, leases });
            }
            self.granted = self.others.remove(&own).unwrap_or_default().leases;
        }
        let held = self.granted.iter().filter(|lease| self.wanted.contains_key(*lease));
        (self.own.leases, self.answered) = (held.cloned().collect(), Some(sent));
    }
}

impl Lease {
    pub(crate) fn is_held(&self) -> bool {
        self.peers.state.borrow().holds(&self.name)
    }

    /// Afterwards, the map of this process has all that the previous holder has stored.
    pub(crate) async fn acquired(&self) {
        // The channel stays open, because `self` has a sender.
        let _ = self.peers.state.subscribe().wait_for(|it| it.holds(&self.name)).await;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.peers.change(|state| {
            match state.wanted.remove(&self.name) {
                Some(count @ 2..) => _ = state.wanted.insert(self.name.clone(), count - 1),
                _ => _ = state.own.leases.remove(&self.name),
            }
            true
        });
    }
}
