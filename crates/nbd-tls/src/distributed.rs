//! The CAs and revocations that the cluster distributes, while they are not in the files.

use tokio::sync::{mpsc, oneshot};

use crate::Tls;
use crate::files::Files;

/// What takes the place of files that a process cannot write. The texts are in PEM format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Unstored {
    #[default]
    Nothing,
    /// These lists count as a part of `ca-crl.pem`, also for [`Tls::revocation_number`].
    Lists(String),
    /// These certificates replace `ca-cert.pem`.
    Cas(String),
}

/// Delays new clients, until it releases them or is dropped. See [`Tls::hold_clients`].
#[derive(Debug)]
pub struct HeldClients {
    arrivals: mpsc::UnboundedReceiver<Held>,
    first: Option<Held>,
}

/// A client goes on when this is dropped.
type Held = oneshot::Sender<()>;

#[derive(Debug, Default)]
pub(crate) struct Distributed {
    unstored: Unstored,
    store_error: Option<String>,
    /// The last argument of [`Tls::load_revocations`]. Most maps repeat it.
    lists: String,
    holder: Option<mpsc::UnboundedSender<Held>>,
}

impl Tls {
    /// Puts revocation lists in PEM format into effect. It needs no disk, so it does not block.
    pub fn load_revocations(&self, lists: String) {
        // A second caller with the same lists must not return before they are in effect.
        let mut distributed = self.distributed();
        if distributed.lists != lists {
            self.add_revoked(&lists);
            distributed.lists = lists;
        }
    }

    /// Uses `unstored` until the next call, and reports `error` as its cause. This blocks.
    pub fn load_unstored(&self, unstored: Unstored, error: Option<String>) {
        let mut distributed = self.distributed();
        distributed.store_error = error;
        if distributed.unstored != unstored {
            distributed.unstored = unstored;
            drop(distributed);
            self.reload();
        }
    }

    /// Why the directory lacks CAs or revocations of the cluster, as last reported.
    #[must_use]
    pub fn store_error(&self) -> Option<String> {
        self.distributed().store_error.clone()
    }

    /// Makes the handshakes of clients and admins wait, so that the caller can fetch revocations.
    #[must_use]
    pub fn hold_clients(&self) -> HeldClients {
        let (holder, arrivals) = mpsc::unbounded_channel();
        self.distributed().holder = Some(holder);
        HeldClients { arrivals, first: None }
    }

    /// Waits as a new client must, while [`HeldClients`] exists.
    pub async fn wait_while_held(&self) {
        let (held, released) = oneshot::channel();
        let is_held = self.distributed().holder.as_ref().is_some_and(|it| it.send(held).is_ok());
        if is_held {
            let _ = released.await;
        }
    }
}

impl HeldClients {
    /// Ends once a client waits. Cancel safe.
    pub async fn arrived(&mut self) {
        if self.first.is_none() {
            self.first = self.arrivals.recv().await;
        }
        if self.first.is_none() {
            // Another holder has taken over.
            std::future::pending().await
        }
    }

    /// Lets the waiting clients go on. Later ones wait again.
    pub fn release(&mut self) {
        self.first = None;
        while self.arrivals.try_recv().is_ok() {}
    }
}

impl Distributed {
    pub(crate) fn complete(&self, files: &mut Files) {
        match &self.unstored {
            Unstored::Nothing => {}
            Unstored::Lists(lists) => files.add_revocations(lists),
            Unstored::Cas(certificates) => files.replace_cas(certificates),
        }
    }
}
