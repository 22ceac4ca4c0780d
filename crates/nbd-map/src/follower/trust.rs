//! Writes the CAs and revocations of each map into the TLS directory of the process.
//!
//! They then also hold at the next start, before any node answers. With a read-only mount, such as
//! a Secret, the process keeps the revocations in memory.

use std::io::ErrorKind;
use std::time::Duration;

use nbd_api::enrolment::Trust;
use nbd_service::workers::run_blocking;
use tokio::time::timeout;
use tracing::error;

use super::MapFollower;

/// Also mends files that somebody has overwritten with an old copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl MapFollower {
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
            let (tls, ca_certificates) = (tls.clone(), access.ca_certificates.clone());
            let trust =
                Trust { ca_certificates, revocation_lists: access.revocation_lists.clone() };
            let install = move || match nbd_ca::install_trust(tls.dir(), &trust) {
                // A list's number also confirms the CAs, so a change of the CA needs the files.
                Err(nbd_ca::Error::Io { cause, .. })
                    if cause.kind() == ErrorKind::ReadOnlyFilesystem
                        && tls.has_only_cas(&trust.ca_certificates) =>
                {
                    tls.load_revocations(trust.revocation_lists);
                    Ok(None)
                }
                result => result.map(|is_new| is_new.then(|| tls.reload())),
            };
            let error = run_blocking(install).await.err().map(|error| error.to_string());
            if error.is_some() && error != logged {
                error!(error, "cannot store the cluster's revocations: check the TLS directory");
            }
            logged = error;
            let _ = timeout(CHECK_INTERVAL, next).await;
        }
    }
}
