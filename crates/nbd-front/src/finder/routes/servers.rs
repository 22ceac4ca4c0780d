//! Lists the NBD servers of a shard.
//!
//! Any member serves the shard's volumes, but the leader saves a hop. Addresses come, in order of
//! trust, from the configuration, from the node itself, and from other nodes. A configured NBD
//! address counts only if the node has answered at its configured gRPC address. NBD does not
//! identify clusters, and a stale address may belong to another server.

use nbd_model::NodeName;

use super::{Contact, Routes, View};
use crate::route::NbdAddress;

/// A node from this process's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredNode {
    pub node: NodeName,
    /// `host:port` of the gRPC server.
    pub grpc: String,
    /// `host:port` of the NBD server.
    pub nbd: String,
}

impl Routes {
    /// The NBD servers to attach to, best first: the leader's, then those of the other members.
    /// There may be several addresses for one node.
    #[must_use]
    pub fn servers(&self, configured: &[ConfiguredNode]) -> Vec<NbdAddress> {
        let mut servers = Vec::new();
        for node in self.serving_nodes() {
            let known = self.configured_address(node, configured).into_iter();
            for nbd in known.chain(self.reported_addresses(node)) {
                let at = NbdAddress { node: node.clone(), nbd: nbd.to_owned() };
                if !servers.contains(&at) {
                    servers.push(at);
                }
            }
        }
        servers
    }

    /// Whether the server's node has an open stream, and the node itself or the configuration names
    /// the address. The stream proves that the node belongs to this cluster.
    #[must_use]
    pub fn is_vouched_for(&self, server: &NbdAddress, configured: &[ConfiguredNode]) -> bool {
        let NbdAddress { node, nbd } = server;
        let is_own = |view: &View| {
            view.members.iter().any(|it| it.node == *node && it.nbd.as_ref() == Some(nbd))
        };
        let is_configured = self.configured_address(node, configured) == Some(nbd);
        let mut open = self.contacts.values().filter(|it| it.open && own_node(it) == Some(node));
        open.any(|contact| is_configured || contact.view.as_ref().is_some_and(is_own))
    }

    /// The leader's node, if known, followed by the other members in the best view.
    fn serving_nodes(&self) -> Vec<&NodeName> {
        let mut nodes: Vec<_> = self.route.leader.iter().map(|leader| &leader.node).collect();
        if let Some(view) = self.best_view() {
            for member in &view.members {
                if !nodes.contains(&&member.node) {
                    nodes.push(&member.node);
                }
            }
        }
        nodes
    }

    /// The view with the highest term, preferring open streams.
    fn best_view(&self) -> Option<&View> {
        let views =
            self.contacts.values().filter_map(|contact| Some((contact, contact.view.as_ref()?)));
        views
            .filter(|(_, view)| self.is_current(view.term))
            .max_by_key(|(contact, view)| (contact.open, view.term, view.serving))
            .map(|(_, view)| view)
    }

    fn configured_address<'a>(
        &self,
        node: &NodeName,
        configured: &'a [ConfiguredNode],
    ) -> Option<&'a str> {
        let configured = configured.iter().find(|configured| configured.node == *node)?;
        let contact = self.contacts.get(&configured.grpc)?;
        (own_node(contact)? == node).then_some(configured.nbd.as_str())
    }

    /// The NBD addresses of `node` in its own views and in the best view.
    fn reported_addresses<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a str> {
        let itself = self.contacts.values().filter(|contact| own_node(contact) == Some(node));
        let itself = itself.filter_map(|contact| contact.view.as_ref());
        let views = itself.chain(self.best_view());
        views.filter_map(|view| {
            view.members.iter().find(|member| member.node == *node)?.nbd.as_deref()
        })
    }
}

/// The node that sent the contact's latest view.
fn own_node(contact: &Contact) -> Option<&NodeName> {
    let view = contact.view.as_ref()?;
    let own = view.members.iter().find(|member| Some(member.replica) == view.replica)?;
    Some(&own.node)
}
