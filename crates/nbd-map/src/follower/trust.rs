//! Puts the CAs and revocations of each map into effect, and writes them into the TLS directory.
//!
//! They hold in memory even if the disk is full or read-only. The files make them hold at the next
//! start too, before any node answers. The files can be old, so the first clients wait for a map.

use std::io::ErrorKind;
use std::time::Duration;

use nbd_api::enrolment::Trust;
use nbd_ca::AccessRecord;
use nbd_rpc::BoxFuture;
use nbd_service::tls::{HeldClients, Tls, Unstored};
use nbd_service::workers::run_blocking;
use tokio::time::timeout;
use tracing::{error, info};

use super::{Answer, MapFollower, PAUSE_MAX};

/// Also mends files that somebody has overwritten with an old copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The longest delay of a client. An admin must reach the control API even if all nodes hang.
const HOLD_MAX: Duration = Duration::from_secs(2);

impl MapFollower {
    /// Applies the revocations of the newest map. No failed or hung disk can prevent that.
    pub(super) fn load_revocations(&self) {
        if let Some(tls) = self.cluster.security().tls()
            && let Some(map) = self.live.map()
            && let Some(access) = &map.access
        {
            tls.load_revocations(access.revocation_lists.clone());
            // The control APIs report a record that they cannot read.
            let names = || Some(AccessRecord::parse(&access.record).ok()?.revoked_names());
            tls.load_revoked_names((map.version, access.revision), names);
        }
    }

    /// Puts the tokens and revocations of the newest map into effect that a node sends within 2 s.
    #[must_use]
    pub fn refresh_access(&self) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            let answer = self.ask(HOLD_MAX, true).await;
            // Another task may have taken the map, and not yet its revocations.
            self.load_revocations();
            answer
        })
    }

    /// Asks for the map before it lets clients in, until this process has had contact with a node.
    pub(super) async fn check_first_clients(
        &self,
        held: Option<HeldClients>,
        is_lost: impl Fn() -> bool,
    ) {
        let Some(held) = held else { return };
        while is_lost() {
            if timeout(PAUSE_MAX, held.arrived()).await.is_ok() {
                if self.refresh_access().await != Answer::Missing {
                    return;
                }
                held.release();
            }
        }
    }

    /// Returns only if the process has no TLS directory.
    pub(super) async fn keep_trust(&self) {
        let Some(tls) = self.cluster.security().tls() else { return };
        let mut logged = None;
        loop {
            let map = self.live.map_after(0).await;
            let next = self.live.map_after(map.version);
            let Some(access) = &map.access else {
                next.await;
                continue;
            };
            // The number of a stored list also confirms the revoked names.
            self.load_revocations();
            let (tls, ca_certificates) = (tls.clone(), access.ca_certificates.clone());
            let trust =
                Trust { ca_certificates, revocation_lists: access.revocation_lists.clone() };
            let error = run_blocking(move || store(&tls, &trust)).await.err();
            match &error {
                _ if error == logged => {}
                Some(error) => error!(
                    error,
                    "cannot store the cluster's CAs and revocations: check the TLS directory and \
                     its disk"
                ),
                None => info!("the cluster's CAs and revocations are stored again"),
            }
            logged = error;
            let _ = timeout(CHECK_INTERVAL, next).await;
        }
    }
}

/// Writes the files, or else keeps their content in memory. **Blocks.**
fn store(tls: &Tls, trust: &Trust) -> Result<(), String> {
    let error = match nbd_ca::install_trust(tls.dir(), trust) {
        Ok(is_new) => {
            tls.load_unstored(Unstored::Nothing, None);
            if is_new {
                tls.reload();
            }
            return Ok(());
        }
        Err(error) => error,
    };
    let unstored = nbd_ca::missing_trust(tls.dir(), trust);
    let nbd_ca::Error::Io { cause, .. } = &error else {
        tls.load_unstored(unstored, None);
        return Err(error.to_string());
    };
    // A mounted Secret is read-only on purpose, and gets its lists from `nbd-kube`.
    let is_expected =
        cause.kind() == ErrorKind::ReadOnlyFilesystem && matches!(unstored, Unstored::Lists(_));
    let error = (!is_expected).then(|| error.to_string());
    tls.load_unstored(unstored, error.clone());
    error.map_or(Ok(()), Err)
}
