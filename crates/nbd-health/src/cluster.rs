//! The gRPC client for the cluster's nodes.
//!
//! Followers forward calls to their leader, so any replica of a shard can be called. A *contact* is
//! the gRPC address of such a replica.
//!
//! - `retry`: tries the contacts until one replies or the deadline passes.
//! - [`calls`]: one method for each call.
//! - [`error`]: classifies failed calls.
//! - [`history`]: events and samples, from all nodes.
//! - `id`: keeps calls away from other clusters.
//! - [`map`]: the cluster map, as far as this process knows it.
//! - `splits`: routes that survive the split of a shard.

pub mod calls;
pub mod error;
mod fan_out;
pub mod history;
mod id;
pub mod map;
pub(crate) mod retry;
mod splits;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use nbd_ca::AccessRecord;
use nbd_map::{MapFollower, StartContacts};
use nbd_model::ShardId;
use nbd_rpc::{Channels, IdSearch, KnownCluster, Security, ShardCountCheck, v1};
use nbd_service::{ClusterConfig, LiveCluster};
use parking_lot::Mutex;

pub(crate) use self::error::Denial;
pub use self::error::{CallError, Conflict};
pub use self::fan_out::fan_out;
pub use self::splits::{AllShards, NewShard, Route};

/// A client for all shards, with a cache of their addresses. Clones share their state.
#[derive(Debug, Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    live: LiveCluster,
    deadline: Duration,
    channels: Channels,
    shard_count: ShardCountCheck,
    id_search: IdSearch,
    start_contacts: StartContacts,
    /// Whether this process has had a current map since its start.
    had_current_map: Arc<AtomicBool>,
    /// A leaf lock, never held across I/O.
    discovered: Mutex<HashMap<ShardId, ShardContacts>>,
    /// A leaf lock.
    sightings: Mutex<splits::Sightings>,
    /// The revision of the access record that was parsed last, and the result. A leaf lock.
    access: Mutex<(u64, Option<Arc<AccessRecord>>)>,
}

/// The addresses discovered from a shard's replies.
#[derive(Debug, Default)]
struct ShardContacts {
    /// The contact to try first: the leader, or the one that answered last.
    first: Option<String>,
    /// Addresses of the shard's members.
    members: Vec<String>,
}

impl Cluster {
    /// `deadline` is how long a request may wait for a shard.
    pub fn new(live: LiveCluster, security: Security, deadline: Duration) -> Self {
        let config = live.current();
        let (channels, discovered) = (Channels::new(&security), Mutex::default());
        let known = KnownCluster::new(config.name().clone(), config.pinned_id(), security);
        let shard_count = ShardCountCheck::new(known.clone(), config.grpc_addresses());
        let (nodes, in_use) = (live.clone(), known.clone());
        live.set_id_source(Box::new(move || in_use.id()));
        let id_search =
            IdSearch::following(known, Box::new(move || nodes.current().grpc_addresses()));
        let sightings = Mutex::default();
        let inner = Inner {
            live,
            deadline,
            channels,
            shard_count,
            id_search,
            start_contacts: StartContacts::default(),
            had_current_map: Arc::default(),
            discovered,
            sightings,
            access: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Gets the cluster map from the nodes.
    pub fn maps(&self) -> MapFollower {
        MapFollower::new(self.inner.live.clone(), self.id_search().cluster().clone())
            .through(self.inner.channels.clone())
            .noting_current(Arc::clone(&self.inner.had_current_map))
    }

    pub fn start_contacts(&self) -> &StartContacts {
        &self.inner.start_contacts
    }

    /// Learns and keeps the cluster ID.
    pub fn id_search(&self) -> &IdSearch {
        &self.inner.id_search
    }

    /// Compares the configured number of shards with that of the nodes.
    pub fn shard_count_check(&self) -> &ShardCountCheck {
        &self.inner.shard_count
    }

    /// The configuration that is in effect now.
    pub fn config(&self) -> Arc<ClusterConfig> {
        self.inner.live.current()
    }

    /// Why the last reload of the configuration failed, if it did.
    pub fn reload_error(&self) -> Option<String> {
        self.inner.live.reload_error()
    }

    /// Forgets the discovered addresses after each reload, because they may be the old ones.
    pub async fn follow_reloads(self) {
        let mut live = self.inner.live.clone();
        loop {
            // The age of a new shard counts from the map's arrival, and not from the next request.
            self.new_shards();
            let config = live.changed().await;
            self.inner.shard_count.set_nodes(config.grpc_addresses());
            self.inner.discovered.lock().clear();
        }
    }

    pub fn deadline(&self) -> Duration {
        self.inner.deadline
    }

    /// The shard that owns this name, as far as this process knows.
    pub fn shard_of(&self, volume: &str) -> ShardId {
        self.config().shard_map().shard_of(volume.as_bytes())
    }

    /// The gRPC address of a node that the configuration lists.
    pub fn configured_address(&self, node: &str) -> Option<String> {
        let config = self.config();
        let node = config.nodes().iter().find(|known| known.name.as_str() == node)?;
        Some(node.addresses.grpc.to_string())
    }

    /// The gRPC address of a member's node. The configuration takes precedence, because a leader of
    /// an earlier release reports the address from when the replica joined. In a restored copy,
    /// that address belongs to the original cluster.
    pub fn address_of(&self, replica: &v1::ReplicaInfo) -> Option<String> {
        let reported = || Some(replica.addresses.as_ref()?.grpc.clone());
        self.configured_address(&replica.node).or_else(reported)
    }

    /// The shard's contacts, best first. Discovered addresses come before configured ones.
    fn contacts(&self, shard: ShardId) -> Vec<String> {
        let mut contacts = Vec::new();
        let mut add = |address: String| {
            if !contacts.contains(&address) {
                contacts.push(address);
            }
        };
        if let Some(discovered) = self.inner.discovered.lock().get(&shard) {
            discovered.first.iter().chain(&discovered.members).cloned().for_each(&mut add);
        }
        let config = self.config();
        let nodes = config.replicas(shard).iter().filter_map(|name| config.node(name));
        nodes.map(|node| node.addresses.grpc.to_string()).for_each(add);
        contacts
    }

    /// Makes `contact` the first choice for the shard, after it has replied.
    fn prefer_contact(&self, shard: ShardId, contact: &str) {
        let mut discovered = self.inner.discovered.lock();
        let discovered = discovered.entry(shard).or_default();
        if discovered.first.as_deref() != Some(contact) {
            discovered.first = Some(contact.to_owned());
        }
    }

    /// Caches the addresses of the shard's members and prefers the leader.
    fn update_contacts(&self, shard: ShardId, reply: &v1::MembersReply) {
        let address = |member: &v1::Member| {
            let replica = member.replica.as_ref()?;
            Some((replica.id, self.address_of(replica)?))
        };
        let members: Vec<_> = reply.members.iter().filter_map(address).collect();
        let leader = members.iter().find(|(id, _)| *id == reply.leader);
        let mut discovered = self.inner.discovered.lock();
        let discovered = discovered.entry(shard).or_default();
        if let Some((_, address)) = leader {
            discovered.first = Some(address.clone());
        }
        discovered.members = members.into_iter().map(|(_, address)| address).collect();
    }
}
