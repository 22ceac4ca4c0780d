//! A leader's request for a replica on this node. It keeps an unformed replica waiting to be
//! admitted, and makes a removed one check its membership.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::{NodeName, ShardId};
use nbd_replica_core::disk::checkpoint_thread::EmptyShard;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_service::LiveCluster;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// How long a leader's request keeps a replica. The leader admits it within a few seconds.
const VALID_FOR: Duration = Duration::from_secs(20);

/// Interval between checks. It gives a restarted replica time to join before the first one.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What the task that starts replicas should start.
#[derive(Debug)]
pub(crate) enum NewReplica {
    /// One that joins through these gRPC addresses.
    Joining(ShardId, Vec<String>),
    First(Box<EmptyShard>),
}

/// A request to the task that starts replicas.
#[derive(Debug)]
pub(crate) struct HostOrder {
    pub(crate) replica: NewReplica,
    pub(crate) reply: oneshot::Sender<Result<(), Status>>,
}

/// The last request of a leader for one replica. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Invitation(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    contacts: Vec<String>,
    received: Option<Instant>,
    /// The gRPC address of a leader whose request the replica has not looked at yet.
    caller: Option<String>,
}

impl Invitation {
    /// Records a request. Returns `false` if the replica of `group` has ended already.
    pub(crate) fn renew(&self, group: &GroupHandle, contacts: Vec<String>) -> bool {
        let mut state = self.0.lock();
        (state.contacts, state.received) = (contacts, Some(Instant::now()));
        !group.ended().is_cancelled()
    }

    /// Records who has asked, also if the node refuses the request.
    pub(crate) fn note_caller(&self, grpc: String) {
        self.0.lock().caller = Some(grpc);
    }

    pub(crate) fn take_caller(&self) -> Option<String> {
        self.0.lock().caller.take()
    }

    /// The gRPC addresses of members, which may be newer than those in the map.
    pub(crate) fn contacts(&self) -> Vec<String> {
        self.0.lock().contacts.clone()
    }

    /// Ends the replica once neither a leader nor the map wants it. Its group must not run yet.
    pub(crate) async fn expire(&self, group: &GroupHandle, live: &LiveCluster, node: &NodeName) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !live.follows_map() || live.current().replicas(group.shard()).contains(node) {
                continue;
            }
            // The lock makes a new request either count, or see the end.
            let state = self.0.lock();
            if state.received.is_none_or(|at| at.elapsed() >= VALID_FOR)
                && group.reader().formation().is_none()
            {
                return group.ended().cancel();
            }
        }
    }
}
