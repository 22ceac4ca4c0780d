//! Derives the route to a shard's leader from each node's latest view. Pure: no clock, no I/O.
//!
//! A *contact* is an address that may belong to a node of the shard. Contacts are configured or
//! learned from views. A contact is *open* while its stream is connected.
//!
//! Precedence, highest first:
//!
//! 1. The highest term with a known leader. A candidate, which has a higher term but no leader,
//!    does not override a leader.
//! 2. Within a term, the leader's own view, which shows exactly when it starts and stops serving.
//!    Reports from other nodes count only while the leader's stream is closed.
//! 3. The previous route. A leader whose stream is lost may return soon, and waiting for it costs
//!    no more than waiting for a successor. The route changes only when a view names another
//!    leader, or the leader reports that it no longer leads.
//!
//! Once a view has shown that the shard was recovered, the leaders of earlier groups never count.

mod servers;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::{NodeName, ReplicaId, Term};
use nbd_rpc::Callee;

use crate::route::{LeaderAddress, Route};

pub use servers::ConfiguredNode;

/// Maximum contacts per shard; further reported addresses are ignored. A shard has at most 7
/// configured replicas, plus a few during replacements. Each has its configured address, and every
/// peer may report a different one.
pub(super) const CONTACTS_MAX: usize = 64;

/// A replica and the addresses of its node, as reported in a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddress {
    pub replica: ReplicaId,
    pub node: NodeName,
    /// `host:port`, as seen from the reporting node.
    pub grpc: String,
    /// `host:port` of the NBD server, as seen from the reporting node.
    pub nbd: Option<String>,
}

/// One node's view of the shard. `serving` implies that `leader` is the node's own `replica`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The node's own replica, once it has one.
    pub replica: Option<ReplicaId>,
    pub term: Term,
    /// The leader of `term`, if the node knows one.
    pub leader: Option<MemberAddress>,
    /// The node itself leads and serves requests.
    pub serving: bool,
    pub members: Vec<MemberAddress>,
    /// The node knows that no volume of the shard has or can get `@` in its name.
    pub excludes_at_names: bool,
    /// The node runs on the machine of this process.
    pub is_on_this_machine: bool,
}

/// The contacts of one shard, and the route derived from their views.
#[derive(Debug, Clone)]
pub struct Routes {
    /// Keyed by address. Only a reload removes configured contacts.
    contacts: BTreeMap<String, Contact>,
    route: Route,
    /// The highest [recovery number](Term::recovery) that any view has had.
    recovery: u64,
    excludes_at_names: bool,
}

#[derive(Debug, Clone, Default)]
struct Contact {
    configured: bool,
    /// The stream is connected and has delivered `view`.
    open: bool,
    /// The latest view, kept after the stream is lost.
    view: Option<View>,
}

/// A node's report that a replica leads.
struct LeaderClaim {
    term: Term,
    /// The report comes from the leader itself.
    own: bool,
    leader: LeaderAddress,
}

impl Routes {
    /// Starts with the configured addresses and no leader.
    pub fn new(configured: impl IntoIterator<Item = String>) -> Self {
        let contact = || Contact { configured: true, ..Contact::default() };
        let contacts = configured.into_iter().map(|address| (address, contact())).collect();
        Self { contacts, route: Route::default(), recovery: 0, excludes_at_names: false }
    }

    /// Replaces the configured contacts. A former one stays as long as a view reports it, so that
    /// a file without the leader does not interrupt clients.
    pub fn configure(&mut self, nodes: &[ConfiguredNode]) {
        let reported = self.reported();
        self.contacts.retain(|address, contact| {
            let was_configured = std::mem::take(&mut contact.configured);
            let is_configured = nodes.iter().any(|node| node.grpc == *address);
            is_configured || !was_configured || reported.contains(address)
        });
        for node in nodes {
            self.contacts.entry(node.grpc.clone()).or_default().configured = true;
        }
        let mut excess = self.contacts.len().saturating_sub(CONTACTS_MAX);
        self.contacts.retain(|_, contact| {
            let is_dropped = excess > 0 && !contact.configured;
            excess -= usize::from(is_dropped);
            !is_dropped
        });
        self.update();
    }

    #[must_use]
    pub const fn route(&self) -> &Route {
        &self.route
    }

    /// Whether the leader itself reports over an open stream that it serves requests.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        let leader = self.route.leader.as_ref();
        leader.is_some_and(|leader| self.reports_serving(leader.replica) == Some(true))
    }

    /// Whether no volume of the shard has `@` in its name. The set of such names only shrinks, so
    /// the answer stays valid while the shard is down.
    pub(super) const fn excludes_at_names(&self) -> bool {
        self.excludes_at_names
    }

    /// The nodes with an open stream. Followers campaign in this order: by their replica ids.
    pub(super) fn candidates(&self) -> Vec<Callee> {
        let callee = |it: MemberAddress| Callee { address: it.grpc, node: Some(it.node) };
        self.open_members(|_| true).into_iter().map(callee).collect()
    }

    /// The members with an open stream that run on the machine of this process.
    pub(super) fn on_this_machine(&self) -> Vec<MemberAddress> {
        self.open_members(|view| view.is_on_this_machine && self.is_current(view.term))
    }

    /// Each member comes once, with the gRPC address at which this process reaches it.
    fn open_members(&self, is_wanted: impl Fn(&View) -> bool) -> Vec<MemberAddress> {
        let members = self.open().filter(|(_, view)| is_wanted(view)).filter_map(|(_, view)| {
            let own = view.members.iter().find(|member| Some(member.replica) == view.replica)?;
            let grpc = self.address_of(own.replica)?.to_owned();
            Some((own.replica, MemberAddress { grpc, ..own.clone() }))
        });
        members.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The addresses to keep streams open from.
    pub fn contacts(&self) -> impl Iterator<Item = &str> {
        self.contacts.keys().map(String::as_str)
    }

    /// Whether the stream from `address` is connected.
    #[must_use]
    pub fn is_open(&self, address: &str) -> bool {
        self.contacts.get(address).is_some_and(|contact| contact.open)
    }

    /// The number of connected streams.
    #[must_use]
    pub fn open_count(&self) -> usize {
        self.open().count()
    }

    /// Records a view received from `address`. Ignores addresses that are not contacts.
    pub fn record_view(&mut self, address: &str, view: View) {
        let Some(contact) = self.contacts.get_mut(address) else { return };
        let reported: Vec<_> =
            view.members.iter().chain(&view.leader).map(|member| member.grpc.clone()).collect();
        self.recovery = self.recovery.max(view.term.recovery());
        (contact.open, contact.view) = (true, Some(view));
        for address in reported {
            if self.contacts.len() < CONTACTS_MAX {
                self.contacts.entry(address).or_default();
            }
        }
        self.update();
    }

    /// Avoids the groups from before the recovery with this number.
    pub fn require_recovery(&mut self, recovery: u64) {
        if recovery > self.recovery {
            self.recovery = recovery;
            self.update();
        }
    }

    /// Records that the stream from `address` broke or could not be opened.
    pub fn lost(&mut self, address: &str) {
        if let Some(contact) = self.contacts.get_mut(address) {
            contact.open = false;
            self.update();
        }
    }

    fn update(&mut self) {
        self.route = self.decide();
        // A leader may take the knowledge back: a recovery can restore a deleted volume.
        let views = || self.open().map(|(_, view)| view).filter(|view| self.is_current(view.term));
        self.excludes_at_names = match views().filter(|it| it.serving).max_by_key(|it| it.term) {
            Some(leader) => leader.excludes_at_names,
            None => self.excludes_at_names || views().any(|view| view.excludes_at_names),
        };
        self.prune_contacts();
        debug_assert!(self.contacts.len() <= CONTACTS_MAX.max(self.configured_count()));
    }

    fn configured_count(&self) -> usize {
        self.contacts.values().filter(|contact| contact.configured).count()
    }

    /// The address and view of each open contact.
    fn open(&self) -> impl Iterator<Item = (&str, &View)> {
        self.contacts.iter().filter_map(|(address, contact)| {
            let view = contact.view.as_ref().filter(|_| contact.open)?;
            Some((address.as_str(), view))
        })
    }

    /// Whether `replica` itself reports that it serves. `None` if it has no open stream.
    fn reports_serving(&self, replica: ReplicaId) -> Option<bool> {
        let own = self.open().filter(|(_, view)| view.replica == Some(replica));
        own.map(|(_, view)| view.serving).reduce(|one, other| one || other)
    }

    /// Whether `term` belongs to the group of the latest recovery.
    const fn is_current(&self, term: Term) -> bool {
        term.recovery() == self.recovery
    }

    fn decide(&self) -> Route {
        let now = &self.route;
        let known = self.open().map(|(_, view)| view.term).max();
        let is_still_valid = now
            .leader
            .as_ref()
            .filter(|_| self.is_current(now.term))
            .is_some_and(|leader| self.reports_serving(leader.replica) != Some(false));
        // A configured address beats a reported one. On a tie, keep the current route, so that it
        // does not flap between two addresses.
        let rank = |claim: &LeaderClaim| {
            let contact = self.contacts.get(&claim.leader.grpc);
            let is_configured = claim.own && contact.is_some_and(|contact| contact.configured);
            (claim.term, claim.own, is_configured, Some(&claim.leader) == now.leader.as_ref())
        };
        let best = self.claims().max_by(|one, other| rank(one).cmp(&rank(other)));
        // If no node has reached the current route's term, the cluster was recreated.
        let is_recreated = known < Some(now.term);
        match best {
            Some(LeaderClaim { term, own, leader })
                if term >= now.term || !is_still_valid || (own && is_recreated) =>
            {
                Route { term, leader: Some(leader), serving: false }
            }
            _ if is_still_valid => now.clone(),
            _ => Route { term: known.unwrap_or(now.term), leader: None, serving: false },
        }
    }

    fn claims(&self) -> impl Iterator<Item = LeaderClaim> {
        self.open().filter(|(_, view)| self.is_current(view.term)).filter_map(|(address, view)| {
            let MemberAddress { replica, node, grpc, .. } = view.leader.clone()?;
            let grpc = if view.serving {
                address.to_owned()
            } else if self.reports_serving(replica).is_none() {
                self.address_of(replica).map_or(grpc, str::to_owned)
            } else {
                return None;
            };
            let leader = LeaderAddress { replica, node, grpc, local: false, forwarded: false };
            Some(LeaderClaim { term: view.term, own: view.serving, leader })
        })
    }

    /// An address from which `replica` has sent a view, and which is thus reachable from here.
    fn address_of(&self, replica: ReplicaId) -> Option<&str> {
        let own = |contact: &Contact| contact.view.as_ref().and_then(|view| view.replica);
        let mut contacts = self.contacts.iter();
        let (address, _) = contacts.find(|(_, contact)| own(contact) == Some(replica))?;
        Some(address)
    }

    /// The addresses that open views mention.
    fn reported(&self) -> BTreeSet<String> {
        let members = self.open().flat_map(|(_, view)| view.members.iter().chain(&view.leader));
        members.map(|member| member.grpc.clone()).collect()
    }

    /// Drops learned addresses that no open view mentions. If the views mention none, keeps all
    /// addresses, because they may be the only way to reconnect.
    fn prune_contacts(&mut self) {
        let reported = self.reported();
        if !reported.is_empty() {
            self.contacts.retain(|address, contact| {
                contact.configured || contact.open || reported.contains(address)
            });
        }
    }
}
