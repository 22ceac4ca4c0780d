//! The CAs and revocations that the cluster distributes, while they are not in the files.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::Tls;
use crate::files::Files;
use crate::names::RevokedNames;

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
    arrival: Arc<Notify>,
    release: watch::Sender<()>,
}

/// The clients' side of [`HeldClients`]. They go on when `release` changes or closes.
#[derive(Debug, Clone)]
struct Hold {
    arrival: Arc<Notify>,
    release: watch::Receiver<()>,
}

#[derive(Debug, Default)]
pub(crate) struct Distributed {
    unstored: Unstored,
    store_error: Option<String>,
    /// The last argument of [`Tls::load_revocations`]. Most maps repeat it.
    lists: String,
    /// The newest map version for [`Tls::load_revoked_names`], and the revision of its record.
    names_source: (u64, u64),
    hold: Option<Hold>,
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

    /// Puts the revoked names of the map `version` into effect, unless a newer map came first.
    /// `read` runs once for each `revision` of the access record.
    pub fn load_revoked_names(
        &self,
        (version, revision): (u64, u64),
        read: impl FnOnce() -> Option<RevokedNames>,
    ) {
        let mut distributed = self.distributed();
        let (newest, loaded) = distributed.names_source;
        if version <= newest {
            return;
        }
        distributed.names_source = (version, revision);
        if revision != loaded
            && let Some(names) = read()
        {
            self.set_revoked_names(names);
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
        let held = HeldClients { arrival: Arc::default(), release: watch::Sender::new(()) };
        let (arrival, release) = (Arc::clone(&held.arrival), held.release.subscribe());
        self.distributed().hold = Some(Hold { arrival, release });
        held
    }

    /// Waits as a new client must, while [`HeldClients`] exists.
    pub async fn wait_while_held(&self) {
        let Some(Hold { arrival, mut release }) = self.distributed().hold.clone() else { return };
        release.mark_unchanged();
        arrival.notify_one();
        let _ = release.changed().await;
    }
}

impl HeldClients {
    /// Ends once a client waits. Cancel safe.
    pub async fn arrived(&self) {
        self.arrival.notified().await;
    }

    /// Lets the waiting clients go on. Later ones wait again.
    pub fn release(&self) {
        self.release.send_replace(());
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
