//! Discovers and tracks shard leaders for processes that do not learn of them through Raft. These
//! are load balancers, and nodes whose replica was removed or has no contact with a leader.
//!
//! ```text
//!  node ══ShardView══▶ watcher (one per address) ─┐
//!  node ══ShardView══▶ watcher ───────────────────┼─event─▶ shard task ──Route───▶ watch
//!  node ══ShardView══▶ watcher ───────────────────┘          (Routes)  ──servers─▶ watch
//!                                                                      ──status──▶ watch
//!
//!  task         ends when                                  then
//!  shard task   `stop` is cancelled                        its watchers end
//!  watcher      the shard task ends or drops the address   its stream is closed
//! ```
//!
//! A watcher opens a stream, forwards each view, and reopens the stream when it is lost. `routes`
//! derives the route from the views. `detour` leads the route through another node while the leader
//! is unreachable. `temporary` has the routes to shards that a node reaches without a replica.

mod detour;
mod routes;
mod temporary;

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::{ShardId, Term};
use nbd_net::Backoff;
use nbd_rpc::id_search::MixedClusters;
use nbd_rpc::identity::{node_name, replica_id};
use nbd_rpc::{
    CallRefusal, Callee, IdSearch, InvalidAddress, KnownCluster, Outage, Security, forward_if,
    is_refusal, padding, reason, v1, why_not_begun,
};
use nbd_service::{ClusterConfig, LiveCluster, machine, tasks};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};
use tracing::{debug, info, warn};

use self::detour::Detours;
use crate::route::{NbdAddress, Route};
use crate::shard_client::{NodeChannels, sleep_until};

pub use routes::{ConfiguredNode, MemberAddress, Routes, View};
pub(crate) use temporary::TemporaryRoutes;

/// Initial delay before a failed stream is reopened. The delay doubles up to [`BACKOFF_MAX`], and
/// jitter shortens it by up to half.
pub const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// Maximum delay between attempts. Bounds how late a restarted node is noticed.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long a new watcher expects that its node lacks the shard. After a split, each node needs a
/// checkpoint to create the new replica.
const CREATION_MAX: Duration = Duration::from_secs(5);

/// Replaces the backoff in that time, because clients wait for the new shard.
const CREATION_POLL: Duration = Duration::from_millis(40);

/// Timeout for a node to accept a stream and send its first view. A healthy node needs
/// milliseconds. HTTP/2 pings detect a frozen node sooner than this.
const FIRST_VIEW_MAX: Duration = Duration::from_secs(3);

/// Interval between tests of whether the link to a node still passes large packets.
const LINK_TEST_INTERVAL: Duration = Duration::from_secs(2);

/// Capacity of the channel from the watchers to their shard task. Watchers wait when it is full.
const EVENTS_MAX: usize = 64;

/// Callback for metrics. Receives each new status of a shard, and whether the route changed.
pub type Observer = Box<dyn FnMut(&ShardStatus, bool) + Send>;

/// Tracks the routes to all shards of a cluster.
#[derive(Clone)]
pub struct Finder {
    shards: Arc<Mutex<BTreeMap<ShardId, ShardFinder>>>,
    live: LiveCluster,
    observer: Arc<dyn Fn(ShardId) -> Observer + Send + Sync>,
    links: NodeChannels,
    id_search: IdSearch,
    stop: CancellationToken,
}

impl fmt::Debug for Finder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Finder").field("shards", &self.shards).finish_non_exhaustive()
    }
}

/// Tracks the route to one shard.
#[derive(Debug, Clone)]
pub struct ShardFinder {
    route: watch::Receiver<Route>,
    servers: watch::Receiver<Vec<NbdAddress>>,
    status: watch::Receiver<ShardStatus>,
}

/// The state of leader discovery for one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardStatus {
    pub shard: ShardId,
    /// The published route. Its leader may have been unreachable for a while.
    pub route: Route,
    /// The leader itself reports over an open stream that it serves requests. Another node may
    /// forward the stream.
    pub is_confirmed: bool,
    /// Number of node addresses that are watched.
    pub contacts: usize,
    /// Number of contacts with an open stream.
    pub streams: usize,
    /// The nodes that may lead next, the most likely one first. Empty while `is_confirmed` holds.
    pub candidates: Vec<Callee>,
    /// No volume of the shard has `@` in its name. Stays known while the shard is down.
    pub excludes_at_names: bool,
    /// The members that answer, and run on the machine of this process.
    pub on_this_machine: Vec<MemberAddress>,
}

impl Finder {
    /// Starts leader discovery, and follows the nodes and the splits of `live`. Cancel `stop` only
    /// after the last session has ended, because closing a session needs a leader. `observer`
    /// creates each shard's [`Observer`].
    pub fn start(
        live: &LiveCluster,
        security: Security,
        observer: impl Fn(ShardId) -> Observer + Send + Sync + 'static,
        stop: &CancellationToken,
    ) -> Self {
        // Use separate connections, so that leader changes never queue behind session traffic.
        let links = NodeChannels::new(&security);
        let cluster = live.current();
        let (known, nodes) = (
            KnownCluster::new(cluster.name().clone(), cluster.pinned_id(), security),
            live.clone(),
        );
        let in_use = known.clone();
        live.set_id_source(Box::new(move || in_use.id()));
        let id_search =
            IdSearch::following(known, Box::new(move || nodes.current().grpc_addresses()));
        tasks::spawn(stop.clone().run_until_cancelled_owned(id_search.clone().follow()));
        let (shards, observer) = (Arc::default(), Arc::new(observer));
        let finder =
            Self { shards, live: live.clone(), observer, links, id_search, stop: stop.clone() };
        finder.start_all(&cluster);
        let (following, mut live) = (finder.clone(), live.clone());
        tasks::spawn(stop.clone().run_until_cancelled_owned(async move {
            loop {
                following.start_all(&*live.changed().await);
            }
        }));
        finder
    }

    fn start_all(&self, cluster: &ClusterConfig) {
        cluster.shard_map().shards().for_each(|(shard, _)| drop(self.shard(shard)));
    }

    /// The connections over which the nodes report their leaders.
    #[must_use]
    pub const fn links(&self) -> &NodeChannels {
        &self.links
    }

    /// The search for the cluster ID, which all calls of this process must use.
    #[must_use]
    pub const fn id_search(&self) -> &IdSearch {
        &self.id_search
    }

    /// Watches the route to the shard's leader. `None` for an unknown shard.
    #[must_use]
    pub fn route(&self, shard: ShardId) -> Option<watch::Receiver<Route>> {
        Some(self.shard(shard)?.route)
    }

    /// Watches the shard's NBD servers, listed best first. `None` for an unknown shard.
    #[must_use]
    pub fn servers(&self, shard: ShardId) -> Option<watch::Receiver<Vec<NbdAddress>>> {
        Some(self.shard(shard)?.servers)
    }

    /// Watches the shard's discovery status. `None` for an unknown shard.
    #[must_use]
    pub fn status(&self, shard: ShardId) -> Option<watch::Receiver<ShardStatus>> {
        Some(self.shard(shard)?.status)
    }

    /// Watches the discovery status of every shard that is known now, in shard order.
    pub fn statuses(&self) -> impl Iterator<Item = watch::Receiver<ShardStatus>> {
        let all: Vec<_> = self.shards.lock().values().map(|shard| shard.status.clone()).collect();
        all.into_iter()
    }

    /// Starts the shard's task if necessary, because the caller may have learned of a split first.
    fn shard(&self, shard: ShardId) -> Option<ShardFinder> {
        let cluster = self.live.current();
        cluster.shard_map().nodes_of(shard)?;
        let start = || {
            let (nodes, links) = (configured_nodes(&cluster, shard), self.links.clone());
            let observer = (self.observer)(shard);
            let (task, finder) = ShardTask::new(&self.id_search, shard, nodes, links, observer);
            tasks::spawn(task.run(Some(self.live.clone()), self.stop.clone()));
            finder
        };
        Some(self.shards.lock().entry(shard).or_insert_with(start).clone())
    }

    /// Whether any node of any shard answers.
    #[must_use]
    pub fn reaches_a_node(&self) -> bool {
        self.shards.lock().values().any(|shard| shard.status.borrow().streams > 0)
    }
}

impl ShardFinder {
    /// Starts leader discovery for one shard, seeded with `nodes`. Runs until `stop` is cancelled.
    #[must_use]
    pub fn start(
        id_search: &IdSearch,
        shard: ShardId,
        nodes: Vec<ConfiguredNode>,
        links: NodeChannels,
        observer: Observer,
        stop: &CancellationToken,
    ) -> Self {
        let (task, finder) = ShardTask::new(id_search, shard, nodes, links, observer);
        tasks::spawn(task.run(None, stop.clone()));
        finder
    }

    /// Watches the route to the leader.
    #[must_use]
    pub fn route(&self) -> watch::Receiver<Route> {
        self.route.clone()
    }
}

fn configured_nodes(cluster: &ClusterConfig, shard: ShardId) -> Vec<ConfiguredNode> {
    let nodes = cluster.replicas(shard).iter().filter_map(|name| cluster.node(name));
    let nodes = nodes.map(|node| ConfiguredNode {
        node: node.name.clone(),
        grpc: node.addresses.grpc.to_string(),
        nbd: node.addresses.nbd.to_string(),
    });
    nodes.collect()
}

/// Waits for the next configuration. Never returns without `live`.
async fn reloaded(live: Option<&mut LiveCluster>) -> Arc<ClusterConfig> {
    match live {
        Some(live) => live.changed().await,
        None => std::future::pending().await,
    }
}

/// The stream that a watcher keeps open.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Source {
    address: String,
    /// The node at `address` is asked for the leader's views instead of its own.
    forwarded: bool,
}

/// A watcher's report to its shard task.
enum WatchEvent {
    View(View),
    /// The stream broke or could not be opened.
    Lost,
}

/// Owns the discovery state of one shard.
struct ShardTask {
    id_search: IdSearch,
    shard: ShardId,
    configured: Vec<ConfiguredNode>,
    routes: Routes,
    detours: Detours,
    links: NodeChannels,
    /// One watcher for each contact in `routes`, and one for each possible detour.
    watchers: HashMap<Source, AbortOnDropHandle<()>>,
    events_tx: mpsc::Sender<(Source, WatchEvent)>,
    events: mpsc::Receiver<(Source, WatchEvent)>,
    route: watch::Sender<Route>,
    servers: watch::Sender<Vec<NbdAddress>>,
    status: watch::Sender<ShardStatus>,
    observer: Observer,
}

impl ShardTask {
    fn new(
        id_search: &IdSearch,
        shard: ShardId,
        configured: Vec<ConfiguredNode>,
        links: NodeChannels,
        observer: Observer,
    ) -> (Self, ShardFinder) {
        let (events_tx, events) = mpsc::channel(EVENTS_MAX);
        let routes = Routes::new(configured.iter().map(|node| node.grpc.clone()));
        let route = watch::Sender::new(routes.route().clone());
        let status = watch::Sender::new(status(shard, &routes, routes.route().clone()));
        let servers = watch::Sender::new(Vec::new());
        let finder = ShardFinder {
            route: route.subscribe(),
            servers: servers.subscribe(),
            status: status.subscribe(),
        };
        let task = Self {
            id_search: id_search.clone(),
            shard,
            configured,
            routes,
            detours: Detours::default(),
            links,
            watchers: HashMap::new(),
            events_tx,
            events,
            route,
            servers,
            status,
            observer,
        };
        (task, finder)
    }

    async fn run(mut self, mut live: Option<LiveCluster>, stop: CancellationToken) {
        self.publish();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                // The channel never closes, because this task holds a sender.
                Some((source, event)) = self.events.recv() => self.record(&source, event),
                () = sleep_until(self.detours.next_update()) => {}
                cluster = reloaded(live.as_mut()) => {
                    self.configured = configured_nodes(&cluster, self.shard);
                    self.routes.configure(&self.configured);
                }
            }
            if let Some(map) = live.as_ref().and_then(LiveCluster::map) {
                self.routes.require_recovery(map.copies_of(self.shard).recovery);
            }
            self.publish();
        }
    }

    fn record(&mut self, Source { address, forwarded }: &Source, event: WatchEvent) {
        match (forwarded, event) {
            (false, WatchEvent::View(view)) => self.routes.record_view(address, view),
            (false, WatchEvent::Lost) => self.routes.lost(address),
            (true, WatchEvent::View(view)) => self.detours.record(address, Some(&view)),
            (true, WatchEvent::Lost) => self.detours.record(address, None),
        }
    }

    /// Publishes the current state, and starts or stops watchers to match the contacts.
    fn publish(&mut self) {
        self.detours.update(&self.routes, Instant::now());
        let now = self.detours.route(&self.routes);
        let moved = self.route.send_if_modified(|route| {
            let changed = *route != now;
            route.clone_from(&now);
            changed
        });
        if moved {
            self.log_route(&now);
        }
        let mut servers = self.routes.servers(&self.configured);
        if self.id_search.cluster().pinned().is_some() {
            // In a restored copy, other addresses may lead to the original cluster.
            servers.retain(|server| self.routes.is_vouched_for(server, &self.configured));
        }
        if let Some(leader) = now.leader.as_ref().filter(|leader| leader.forwarded) {
            servers.sort_by_key(|server| server.node == leader.node);
        }
        send_changed(&self.servers, servers);
        let status = status(self.shard, &self.routes, now);
        (self.observer)(&status, moved);
        send_changed(&self.status, status);
        let mut wanted = Vec::new();
        for address in self.routes.contacts() {
            wanted.push(Source { address: address.to_owned(), forwarded: false });
            if self.detours.should_ask(&self.routes, address) {
                wanted.push(Source { address: address.to_owned(), forwarded: true });
            }
        }
        self.watchers.retain(|source, _| wanted.contains(source));
        for source in wanted {
            if !self.watchers.contains_key(&source) {
                let watcher = self.watcher(source.clone());
                self.watchers.insert(source, watcher);
            }
        }
    }

    fn log_route(&self, Route { term, leader, .. }: &Route) {
        match leader {
            Some(leader) if leader.forwarded => warn!(
                shard = %self.shard, %term, leader = %leader.node, through = leader.grpc,
                "the leader is unreachable: another node forwards the requests; check the \
                 firewall, and the MTU of the link"
            ),
            Some(leader) => info!(shard = %self.shard, %term, leader = %leader.node,
                                  at = leader.grpc, "route changed"),
            None => info!(shard = %self.shard, %term, "no leader is known"),
        }
    }

    fn watcher(&self, source: Source) -> AbortOnDropHandle<()> {
        debug!(shard = %self.shard, source.address, source.forwarded, "watching node");
        let watcher = Watcher {
            id_search: self.id_search.clone(),
            shard: self.shard,
            source,
            links: self.links.clone(),
            events: self.events_tx.clone(),
        };
        AbortOnDropHandle::new(tokio::spawn(watcher.run()))
    }
}

/// Publishes a value, but wakes the receivers only if the value changed.
pub fn send_changed<T: PartialEq>(sender: &watch::Sender<T>, now: T) {
    sender.send_if_modified(|before| {
        let changed = *before != now;
        *before = now;
        changed
    });
}

fn status(shard: ShardId, routes: &Routes, route: Route) -> ShardStatus {
    let is_forwarded = route.leader.as_ref().is_some_and(|leader| leader.forwarded);
    let is_confirmed = routes.is_confirmed() || is_forwarded;
    ShardStatus {
        shard,
        route,
        is_confirmed,
        candidates: if is_confirmed { Vec::new() } else { routes.candidates() },
        contacts: routes.contacts().count(),
        streams: routes.open_count(),
        excludes_at_names: routes.excludes_at_names(),
        on_this_machine: routes.on_this_machine(),
    }
}

/// Keeps a stream open from one address.
struct Watcher {
    id_search: IdSearch,
    shard: ShardId,
    source: Source,
    links: NodeChannels,
    events: mpsc::Sender<(Source, WatchEvent)>,
}

/// Why a stream ended or could not be opened.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error("{}", reason(.0))]
    Status(#[from] Status),
    #[error(transparent)]
    Malformed(#[from] CallRefusal),
    #[error(transparent)]
    Mixed(#[from] Box<MixedClusters>),
    #[error("no view received within {FIRST_VIEW_MAX:?}: if the node runs, check the link's MTU")]
    Silent,
    #[error("the node closed the stream")]
    Closed,
}

impl WatchError {
    /// Whether the error needs an operator, for example because the node rejects this process.
    fn is_refusal(&self) -> bool {
        match self {
            Self::Status(status) => is_refusal(status),
            Self::Address(_) | Self::Malformed(_) | Self::Mixed(_) => true,
            Self::Silent | Self::Closed => false,
        }
    }
}

impl Watcher {
    async fn run(self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut outage = Outage::default();
        let (mut has_served, began) = (false, Instant::now());
        loop {
            let mut views = 0_u64;
            let Err(error) = self.follow(&mut views).await;
            if self.events.send((self.source.clone(), WatchEvent::Lost)).await.is_err() {
                return;
            }
            if views > 0 {
                has_served = true;
                backoff.reset();
                outage = Outage::default();
            }
            let is_absent = matches!(&error, WatchError::Status(status)
                if why_not_begun(status) == Some(v1::NotBegun::ShardNotHosted));
            if is_absent && !has_served && began.elapsed() < CREATION_MAX {
                tokio::time::sleep(CREATION_POLL).await;
                continue;
            }
            let why = error.to_string();
            if let WatchError::Status(status) = &error
                && why_not_begun(status) == Some(v1::NotBegun::OtherCluster)
            {
                self.id_search.cluster().note_conflict(format!("{}: {why}", self.source.address));
            }
            if outage.is_news(&why, error.is_refusal()) {
                let (shard, address) = (self.shard, &self.source.address);
                if has_served && is_absent {
                    debug!(%shard, address, "the node's replica has moved away");
                } else if self.source.forwarded {
                    debug!(%shard, address, why, "node does not forward to the leader");
                } else if error.is_refusal() {
                    warn!(%shard, address, why, "node refused the leader watch");
                } else {
                    info!(%shard, address, why, "leader watch failed");
                }
            }
            tokio::time::sleep(backoff.next_jittered(rand::random())).await;
        }
    }

    /// Opens a stream, and receives its first view. Both directions carry padding.
    async fn open(&self) -> Result<(Streaming<v1::ShardView>, Option<v1::ShardView>), WatchError> {
        let mut client = self.links.client(None, &self.source.address)?;
        self.id_search.ensure().await.map_err(Box::new)?;
        let cluster = self.id_search.cluster().label(self.shard);
        let target = v1::ShardTarget { cluster, shard: self.shard.0, ..Default::default() };
        let request = v1::WatchRequest { target: Some(target), padding: padding() };
        let request = forward_if(self.source.forwarded, request);
        let open = async {
            let mut stream = client.watch(request).await?.into_inner();
            let first = stream.message().await?;
            Ok::<_, Status>((stream, first))
        };
        let opened = tokio::time::timeout(FIRST_VIEW_MAX, open).await;
        Ok(opened.map_err(|_| WatchError::Silent)??)
    }

    /// Opens a further stream from time to time. If the link drops its padding, the connection
    /// stalls, and its keepalive ends the streams of all shards.
    async fn test_link(&self) -> Infallible {
        loop {
            tokio::time::sleep(LINK_TEST_INTERVAL).await;
            if self.links.claim_test(&self.source.address, LINK_TEST_INTERVAL) {
                drop(self.open().await);
            }
        }
    }

    /// Opens a stream and forwards its views until the stream ends.
    async fn follow(&self, views: &mut u64) -> Result<Infallible, WatchError> {
        let (stream, first) = self.open().await?;
        tokio::select! {
            ended = self.pass_on(stream, first, views) => ended,
            never = self.test_link() => Ok(never),
        }
    }

    async fn pass_on(
        &self,
        mut stream: Streaming<v1::ShardView>,
        mut next: Option<v1::ShardView>,
        views: &mut u64,
    ) -> Result<Infallible, WatchError> {
        while let Some(view) = next {
            *views += 1;
            let event = WatchEvent::View(view_from(view)?);
            if self.events.send((self.source.clone(), event)).await.is_err() {
                // The shard task has ended and is about to abort this watcher.
                return Err(WatchError::Closed);
            }
            next = stream.message().await?;
        }
        Err(WatchError::Closed)
    }
}

/// Validates and converts a view received from a node.
fn view_from(view: v1::ShardView) -> Result<View, CallRefusal> {
    let replica = match view.replica {
        0 => None,
        id => Some(replica_id(id)?),
    };
    let leader = view.leader.map(address_from).transpose()?;
    let itself = leader.as_ref().is_some_and(|leader| Some(leader.replica) == replica);
    if view.serving && !itself {
        return Err(CallRefusal::Malformed("a node is serving but is not the leader"));
    }
    let member = |member: v1::ShardMember| {
        address_from(member.at.ok_or(CallRefusal::Malformed("a member without an address"))?)
    };
    let members = view.members.into_iter().map(member).collect::<Result<_, _>>()?;
    let v1::ShardView { term, serving, excludes_at_names, .. } = view;
    let (term, is_on_this_machine) = (Term(term), view.machine == machine::id());
    Ok(View { replica, term, leader, serving, members, excludes_at_names, is_on_this_machine })
}

fn address_from(at: v1::ReplicaAddress) -> Result<MemberAddress, CallRefusal> {
    let (replica, node) = (replica_id(at.replica)?, node_name(&at.node)?);
    let nbd = Some(at.nbd).filter(|nbd| !nbd.is_empty());
    for address in [Some(&at.grpc), nbd.as_ref()].into_iter().flatten() {
        if address.parse::<nbd_service::HostPort>().is_err() {
            return Err(CallRefusal::Malformed("an address that is not host:port"));
        }
    }
    Ok(MemberAddress { replica, node, grpc: at.grpc, nbd })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_a_bound_and_are_shortened_by_half_at_most() {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let waits: Vec<_> = (0..8).map(|_| backoff.next_jittered(0.0).as_millis()).collect();
        assert_eq!(waits, [20, 40, 80, 160, 320, 640, 1000, 1000]);
        assert_eq!(backoff.next_jittered(1.0).as_millis(), 500);
    }

    fn wire() -> v1::ShardView {
        let at = |replica, grpc: &str| v1::ReplicaAddress {
            replica,
            node: format!("n{replica}"),
            grpc: grpc.to_owned(),
            nbd: String::new(),
        };
        v1::ShardView {
            replica: 2,
            term: 7,
            leader: Some(at(2, "n2:1")),
            serving: true,
            members: vec![
                v1::ShardMember { at: Some(at(1, "n1:1")), voter: true },
                v1::ShardMember { at: Some(at(2, "n2:1")), voter: true },
            ],
            ..Default::default()
        }
    }

    #[test]
    fn views_are_validated() {
        let view = view_from(wire()).unwrap();
        assert_eq!(view.replica.map(nbd_model::ReplicaId::get), Some(2));
        assert_eq!((view.term, view.serving, view.members.len()), (Term(7), true, 2));
        let fresh = v1::ShardView { replica: 0, leader: None, serving: false, ..wire() };
        assert_eq!(view_from(fresh).unwrap().replica, None);

        let mut bad = Vec::new();
        bad.push(v1::ShardView { replica: 1, ..wire() });
        bad.push(v1::ShardView { leader: None, ..wire() });
        bad.push(v1::ShardView { members: vec![v1::ShardMember::default()], ..wire() });
        for break_it in [
            |at: &mut v1::ReplicaAddress| at.replica = 0,
            |at: &mut v1::ReplicaAddress| at.node = "no name".to_owned(),
            |at: &mut v1::ReplicaAddress| at.grpc = "nowhere".to_owned(),
            |at: &mut v1::ReplicaAddress| at.nbd = "nowhere".to_owned(),
        ] {
            let mut view = wire();
            break_it(view.members[0].at.as_mut().unwrap());
            bad.push(view);
        }
        for view in bad {
            assert!(view_from(view.clone()).is_err(), "{view:?}");
        }
    }
}
