//! The channel from a group to the driver of its resyncs.

use std::sync::Arc;

use nbd_consensus::SnapshotOffer;
use nbd_model::ReplicaInfo;
use nbd_shard::InstallPlan;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

/// An offered snapshot, and the replica to copy it from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    pub snapshot: SnapshotOffer,
    pub source: ReplicaInfo,
}

/// Messages from the group that the driver has not received yet.
#[derive(Debug, Default)]
struct PendingMessages {
    /// The latest offer, which supersedes older ones.
    offer: Option<Offer>,
    install: Option<InstallPlan>,
    dropped: bool,
}

#[derive(Debug, Default)]
struct Shared {
    pending: Mutex<PendingMessages>,
    filled: Notify,
}

/// Sends messages from the group to the driver. Only [`Self::abandon`] waits.
#[derive(Debug, Clone)]
pub struct ResyncHandle {
    shared: Arc<Shared>,
    abandon: mpsc::Sender<oneshot::Sender<()>>,
}

/// Receives the group's messages in the driver.
#[derive(Debug)]
pub struct ResyncInbox {
    shared: Arc<Shared>,
    abandon: tokio::sync::Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
}

/// A message from the group to the driver.
#[derive(Debug)]
pub enum GroupMessage {
    Offered(Offer),
    Install(InstallPlan),
    Dropped,
}

/// Creates the channel from a group to its driver.
pub fn inbox() -> (ResyncHandle, ResyncInbox) {
    let shared = Arc::new(Shared::default());
    let (abandon, requests) = mpsc::channel(1);
    let handle = ResyncHandle { shared: Arc::clone(&shared), abandon };
    (handle, ResyncInbox { shared, abandon: requests.into() })
}

impl ResyncHandle {
    /// Requests a resync. The group repeats this while the replica is too far behind for the log.
    pub fn offered(&self, snapshot: SnapshotOffer, source: ReplicaInfo) {
        self.send(|pending| pending.offer = Some(Offer { snapshot, source }));
    }

    /// Requests the installation of the snapshot that the driver reported as ready.
    pub fn install(&self, plan: InstallPlan) {
        self.send(|pending| pending.install = Some(plan));
    }

    /// Discards the snapshot that the driver reported as ready.
    pub(crate) fn dropped(&self) {
        self.send(|pending| pending.dropped = true);
    }

    /// Ends the running resync, and discards pending messages. On return, the driver sends nothing
    /// more to the store or the group until the next offer. No installation may be in progress.
    ///
    /// Call this before the shard is emptied. A resync that continued would skip the chunks that it
    /// has already copied, and install a snapshot without them.
    pub async fn abandon(&self) {
        let (reply, abandoned) = oneshot::channel();
        // Both calls fail only if the driver has stopped, which also ends its resync.
        let _ = self.abandon.send(reply).await;
        let _ = abandoned.await;
    }

    fn send(&self, what: impl FnOnce(&mut PendingMessages)) {
        what(&mut self.shared.pending.lock());
        self.shared.filled.notify_one();
    }
}

impl ResyncInbox {
    /// Waits for the group's next message. Cancel safe.
    pub async fn next(&self) -> GroupMessage {
        loop {
            if let Some(message) = self.take() {
                return message;
            }
            self.shared.filled.notified().await;
        }
    }

    /// Waits for [`ResyncHandle::abandon`], and discards the messages before it. Cancel safe.
    pub async fn abandon_requested(&self) -> Option<oneshot::Sender<()>> {
        let reply = self.abandon.lock().await.recv().await?;
        *self.shared.pending.lock() = PendingMessages::default();
        Some(reply)
    }

    fn take(&self) -> Option<GroupMessage> {
        let mut pending = self.shared.pending.lock();
        if let Some(plan) = pending.install.take() {
            return Some(GroupMessage::Install(plan));
        }
        if std::mem::take(&mut pending.dropped) {
            return Some(GroupMessage::Dropped);
        }
        pending.offer.take().map(GroupMessage::Offered)
    }
}
