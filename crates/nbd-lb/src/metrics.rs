//! The Prometheus metrics of a load balancer, which are always enabled.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `lb_shard_reached` | `shard` | 1 while the leader reports that it is available, else 0 |
//! | `lb_shard_forwarded` | `shard` | 1 while another node forwards to the leader, else 0 |
//! | `lb_shard_term` | `shard` | term of the route |
//! | `lb_shard_contacts` | `shard` | known node addresses for the shard |
//! | `lb_shard_streams` | `shard` | contacts with an open stream |
//! | `lb_shard_count_mismatch` | | 1 while the nodes report another number of shards, else 0 |
//! | `cluster_id_conflicts_total` | | contacts with processes of another cluster |
//! | `lb_route_changes_total` | `shard` | changes of the route's leader, address or term |

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use nbd_front::ShardStatus;
use nbd_front::finder::Observer;
use nbd_model::ShardId;

/// Registers the help texts.
pub(crate) fn describe() {
    nbd_front::KnownCluster::describe_metrics();
    nbd_rpc::Security::describe_metrics();
    for (name, help) in [
        ("lb_shard_reached", "1 while the shard's leader reports that it is available, else 0."),
        ("lb_shard_forwarded", "1 while another node forwards to the unreachable leader, else 0."),
        ("lb_shard_term", "Raft term of the route to the shard's leader."),
        ("lb_shard_contacts", "Known node addresses for the shard."),
        ("lb_shard_streams", "Nodes of the shard with an open status stream."),
        ("lb_shard_count_mismatch", "1 while the nodes report another number of shards, else 0."),
    ] {
        describe_gauge!(name, help);
    }
    describe_counter!("lb_route_changes_total", "Route changes to another leader.");
}

pub(crate) struct ShardMetrics {
    reached: Gauge,
    forwarded: Gauge,
    term: Gauge,
    contacts: Gauge,
    streams: Gauge,
    changes: Counter,
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
const fn float(number: u64) -> f64 {
    number as f64
}

impl ShardMetrics {
    fn new(shard: ShardId) -> Self {
        let shard = shard.to_string();
        Self {
            reached: gauge!("lb_shard_reached", "shard" => shard.clone()),
            forwarded: gauge!("lb_shard_forwarded", "shard" => shard.clone()),
            term: gauge!("lb_shard_term", "shard" => shard.clone()),
            contacts: gauge!("lb_shard_contacts", "shard" => shard.clone()),
            streams: gauge!("lb_shard_streams", "shard" => shard.clone()),
            changes: counter!("lb_route_changes_total", "shard" => shard),
        }
    }

    /// Keeps the metrics of a shard up to date.
    pub(crate) fn observer(shard: ShardId) -> Observer {
        let metrics = Self::new(shard);
        Box::new(move |status, moved| metrics.update(status, moved))
    }

    fn update(&self, status: &ShardStatus, moved: bool) {
        self.reached.set(f64::from(u8::from(status.is_confirmed)));
        let is_forwarded = status.route.leader.as_ref().is_some_and(|leader| leader.forwarded);
        self.forwarded.set(f64::from(u8::from(is_forwarded)));
        self.term.set(float(status.route.term.0));
        self.contacts.set(float(status.contacts as u64));
        self.streams.set(float(status.streams as u64));
        if moved {
            self.changes.increment(1);
        }
    }
}
