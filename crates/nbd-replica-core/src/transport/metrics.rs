//! The metrics of the transport.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `raft_connected` | `peer`, `lane` | 1 while the outgoing stream is established, else 0 |
//! | `raft_sent_messages_total` | `peer`, `lane` | messages handed to the connection |
//! | `raft_sent_bytes_total` | `peer`, `lane` | bytes of sent messages, excluding framing |
//! | `raft_dropped_messages_total` | `peer` | messages not sent: no connection, or a full queue |
//! | `raft_ignored_messages_total` | `reason` | received messages that were discarded |
//!
//! `peer` is `unknown` if the recipient has no known address. `reason` is `shard` if this node does
//! not host the shard, and `receiver` or `sender` if that replica contradicts the address book.

use metrics::{Counter, Gauge, counter, gauge};
use nbd_model::NodeName;

use super::Lane;

/// Metrics of the outgoing traffic to one peer.
pub(super) struct PeerMetrics {
    pub(super) lanes: [LaneMetrics; Lane::ALL.len()],
}

/// Metrics of one lane to a peer.
#[derive(Clone)]
pub(super) struct LaneMetrics {
    pub(super) connected: Gauge,
    pub(super) sent_messages: Counter,
    pub(super) sent_bytes: Counter,
    pub(super) dropped: Counter,
}

impl PeerMetrics {
    pub(super) fn new(peer: &NodeName) -> Self {
        let peer = peer.as_str().to_owned();
        let dropped = counter!("raft_dropped_messages_total", "peer" => peer.clone());
        let lanes = Lane::ALL.map(|lane| {
            let lane = lane.name();
            LaneMetrics {
                connected: gauge!("raft_connected", "peer" => peer.clone(), "lane" => lane),
                sent_messages:
                    counter!("raft_sent_messages_total", "peer" => peer.clone(), "lane" => lane),
                sent_bytes:
                    counter!("raft_sent_bytes_total", "peer" => peer.clone(), "lane" => lane),
                dropped: dropped.clone(),
            }
        });
        Self { lanes }
    }
}

/// Counters of messages that do not match the address book or the format level.
pub(super) struct DropMetrics {
    pub(super) unknown_peer: Counter,
    pub(super) ignored_shard: Counter,
    pub(super) ignored_receiver: Counter,
    pub(super) ignored_sender: Counter,
    pub(super) ignored_level: Counter,
}

impl DropMetrics {
    pub(super) fn new() -> Self {
        let ignored = |reason| counter!("raft_ignored_messages_total", "reason" => reason);
        Self {
            unknown_peer: counter!("raft_dropped_messages_total", "peer" => "unknown"),
            ignored_shard: ignored("shard"),
            ignored_receiver: ignored("receiver"),
            ignored_sender: ignored("sender"),
            ignored_level: ignored("format_level"),
        }
    }
}
