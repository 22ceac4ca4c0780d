//! The plain connections of a process that has a TLS directory.
//!
//! Connections with the same peer form a group, and each group has one task. The task retires all
//! connections of its group when the policy becomes `require`. For a called node, it also tries a
//! handshake every [`TLS_RETRY_INTERVAL`], and retires them when one succeeds. The owners of the
//! connections then reconnect, as after any failure.
//!
//! | metric | label | meaning |
//! | --- | --- | --- |
//! | `tls_plain_connections` | `reason` | the connections in this list |

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::{fmt, io};

use metrics::{Gauge, gauge};
use nbd_net::Connector;
use nbd_tls::{Mode, Protocol};
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::info;

use super::connect::Failure;
use super::{Callee, Shared};
use crate::limits::{PLAIN_GROUPS_MAX, PLAIN_TEXT_BYTES_MAX, TLS_RETRY_INTERVAL};
use crate::v1;

/// The other end of a plain connection. Called nodes sort first, because only they have a reason.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Callee(Callee),
    Caller(IpAddr),
}

/// Why a connection does not use TLS.
#[derive(Debug)]
pub(super) struct PlainReason {
    /// One of a few words, for the metric.
    pub(super) label: &'static str,
    /// At most [`PLAIN_TEXT_BYTES_MAX`].
    pub(super) text: String,
    /// The node runs, so the failure needs an operator.
    pub(super) is_refusal: bool,
    /// The node says that this side's certificate is revoked.
    pub(super) is_revoked: bool,
}

/// The list. Its lock is a leaf lock.
#[derive(Debug, Default)]
pub(super) struct PlainConnections(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    /// Only a group's task removes the group.
    groups: BTreeMap<Peer, Group>,
    next_number: u64,
}

#[derive(Debug)]
struct Group {
    /// The reason of the latest attempt.
    reason: PlainReason,
    /// The series of `reason`. It counts all of `open`.
    gauge: Gauge,
    open: HashMap<u64, Arc<Signal>>,
}

/// Keeps one connection in the list, until it is dropped or retired.
pub(super) struct Entry {
    shared: Arc<Shared>,
    peer: Peer,
    number: u64,
    signal: Arc<Signal>,
}

/// Tells the owner of a connection to close it. A relay polls this for every request, so a poll
/// takes only one uncontended lock.
#[derive(Debug, Default)]
struct Signal {
    why: OnceLock<&'static str>,
    owner: Mutex<Option<Waker>>,
}

impl Shared {
    /// Adds a connection to the list, and starts the task of its group if there is none.
    pub(super) fn list_plain(self: Arc<Self>, peer: Peer, reason: PlainReason) -> Entry {
        let (signal, mut list) = (Arc::<Signal>::default(), self.plain.0.lock());
        list.next_number += 1;
        let (number, is_new) = (list.next_number, !list.groups.contains_key(&peer));
        let group = list.groups.entry(peer.clone()).or_insert_with(Group::new);
        group.set_reason(reason);
        group.open.insert(number, Arc::clone(&signal));
        group.gauge.increment(1);
        drop(list);
        if is_new {
            tokio::spawn(Arc::clone(&self).supervise(peer.clone()));
        }
        Entry { shared: self, peer, number, signal }
    }

    /// The task of a group. It ends with the group.
    async fn supervise(self: Arc<Self>, peer: Peer) {
        let why = tokio::select! {
            () = self.plain_forbidden() => "TLS is required now",
            works = self.tls_works(&peer) => if works { "TLS works now" } else { return },
        };
        let Some(group) = self.plain.0.lock().groups.remove(&peer) else { return };
        group.gauge.decrement(group.open.len() as f64);
        if !group.open.is_empty() {
            info!(%peer, count = group.open.len(), why, "closing plain connections");
        }
        group.open.values().for_each(|signal| signal.raise(why));
    }

    async fn plain_forbidden(&self) {
        let mut changes = self.tls.changes();
        while !self.forbids_plain() {
            changes.changed().await;
        }
    }

    /// Waits until a handshake with `peer` succeeds. Returns `false` if the group has become empty
    /// before, and is removed.
    async fn tls_works(&self, peer: &Peer) -> bool {
        loop {
            sleep(TLS_RETRY_INTERVAL).await;
            if self.plain.remove_if_empty(peer) {
                return false;
            }
            if let Peer::Callee(callee) = peer
                && self.mode() != Mode::Off
            {
                match self.try_tls(&Connector::default(), callee, Protocol::Grpc).await {
                    Ok(_) => return true,
                    Err(Failure::Tls(reason)) => self.plain.set_reason(peer, reason),
                    Err(Failure::Unreachable(_)) => {}
                }
            }
        }
    }
}

impl PlainConnections {
    /// At most [`PLAIN_GROUPS_MAX`] groups.
    pub(super) fn to_wire(&self) -> Vec<v1::PlainConnections> {
        let mut rows: Vec<v1::PlainConnections> = Vec::new();
        for (peer, group) in &self.0.lock().groups {
            let (incoming, peer) = (matches!(peer, Peer::Caller(_)), bounded(&peer.to_string()));
            let (count, reason) =
                (u32::try_from(group.open.len()).unwrap_or(u32::MAX), &group.reason.text);
            // The calls to a named node and to any node are separate groups at one address.
            match rows.last_mut().filter(|last| last.peer == peer && last.reason == *reason) {
                Some(last) => last.count += count,
                None if count == 0 => {}
                None => {
                    let reason = reason.clone();
                    rows.push(v1::PlainConnections { incoming, peer, count, reason });
                }
            }
        }
        rows.truncate(PLAIN_GROUPS_MAX);
        rows
    }

    fn set_reason(&self, peer: &Peer, reason: PlainReason) {
        if let Some(group) = self.0.lock().groups.get_mut(peer) {
            group.set_reason(reason);
        }
    }

    fn remove_if_empty(&self, peer: &Peer) -> bool {
        let groups = &mut self.0.lock().groups;
        groups.get(peer).is_some_and(|group| group.open.is_empty()) && groups.remove(peer).is_some()
    }
}

impl Group {
    fn new() -> Self {
        Self { reason: PlainReason::new("", ""), gauge: Gauge::noop(), open: HashMap::new() }
    }

    fn set_reason(&mut self, reason: PlainReason) {
        if reason.label != self.reason.label {
            let count = self.open.len() as f64;
            self.gauge.decrement(count);
            self.gauge = gauge!("tls_plain_connections", "reason" => reason.label);
            self.gauge.increment(count);
        }
        self.reason = reason;
    }
}

impl Entry {
    pub(super) fn poll_retired(&self, context: &Context<'_>) -> Poll<io::Error> {
        // Register first, so that a signal between the two steps is not lost.
        match &mut *self.signal.owner.lock() {
            Some(owner) => owner.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        let Some(why) = self.signal.why.get() else { return Poll::Pending };
        let text = format!("the plain connection was closed, because {why}");
        Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, text))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(group) = self.shared.plain.0.lock().groups.get_mut(&self.peer)
            && group.open.remove(&self.number).is_some()
        {
            group.gauge.decrement(1);
        }
    }
}

impl Signal {
    fn raise(&self, why: &'static str) {
        self.why.get_or_init(|| why);
        let owner = self.owner.lock().take();
        if let Some(owner) = owner {
            owner.wake();
        }
    }
}

impl PlainReason {
    pub(super) fn new(label: &'static str, text: &str) -> Self {
        Self { label, text: bounded(text), is_refusal: true, is_revoked: false }
    }
}

fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(PLAIN_TEXT_BYTES_MAX)].to_owned()
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Callee(callee) => f.write_str(&callee.address),
            Self::Caller(address) => write!(f, "{address}"),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("peer", &self.peer).finish_non_exhaustive()
    }
}
