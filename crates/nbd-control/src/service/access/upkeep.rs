//! Keeps the CA's directory on this machine and the record in the map in step.

use std::sync::Arc;
use std::time::Duration;

use nbd_api::enrolment::Trust;
use nbd_api_client::requests;
use nbd_ca::{AccessRecord, Addresses, Authority, ROOT, RenewalRequest, install_trust};
use nbd_service::workers::run_blocking;
use nbd_tls::Tls;
use tokio::time::sleep;
use tracing::{info, warn};

use super::change::note_removals;
use super::trusts_any;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

const INTERVAL: Duration = Duration::from_secs(1);

/// The texts are for this machine's log, so they name its files.
struct Failure(String);

impl From<nbd_ca::Error> for Failure {
    fn from(error: nbd_ca::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<ErrorResponse> for Failure {
    fn from(error: ErrorResponse) -> Self {
        Self(error.problem().detail.clone())
    }
}

impl Api {
    /// Never returns.
    pub(crate) async fn keep_access(self: Arc<Self>) {
        let mut logged = None;
        loop {
            let renewed = self.renew_invalid().await;
            let error = renewed.and(self.align().await).err().map(|failure| failure.0);
            if error.is_some() && error != logged {
                warn!(error, "the CA's directory and the cluster differ: trying again");
            }
            logged = error;
            sleep(INTERVAL).await;
        }
    }

    /// The files that each holder should have.
    pub(crate) fn trust(&self) -> Option<Trust> {
        let access = self.cluster.map()?.access.clone()?;
        Some(Trust {
            ca_certificates: access.ca_certificates.clone(),
            revocation_lists: access.revocation_lists.clone(),
        })
    }

    /// A process renews by a request, for which its certificate must still be valid.
    async fn renew_invalid(&self) -> Result<(), Failure> {
        let Some(ca) = self.ca.clone() else { return Ok(()) };
        let renew = move || match Addresses::load(&ca.directory(ROOT)) {
            Some(_) => ca.renew_invalid(),
            None => Ok(Vec::new()),
        };
        for new in run_blocking(renew).await? {
            warn!(name = new.name, "replaced a certificate that was not valid by this clock");
        }
        Ok(())
    }

    async fn align(&self) -> Result<(), Failure> {
        let Some((ca, map)) = self.ca.clone().zip(self.cluster.map()) else { return Ok(()) };
        if map.access.is_none() {
            // The cluster is new, or a recovery has lost the record.
            if let Some(copy) = run_blocking(move || ca.shared_copy()).await? {
                self.publish_access(copy).await?;
            }
            return Ok(());
        }
        let Some(record) = self.access_record() else { return Ok(()) };
        if record.has_bundle()
            && let Some(tls) = self.tls.clone()
            && !tls.has_only_cas(&record.ca_certificates().concat())
        {
            // The leader takes the change only over TLS, so the nodes trust the new CA too.
            self.change_access(move |record, ca| Ok(record.follow_bundle(ca, &tls)?)).await?;
            warn!("the cluster has changed to the CA of its Secrets: invite its clients again");
            return Ok(());
        }
        if let Some(tls) = self.tls.clone().filter(|tls| !trusts_any(tls, &record)) {
            let (ca, record) = (ca.clone(), Arc::clone(&record));
            if run_blocking(move || record.has_lost_ca(&ca)).await {
                self.change_access(move |record, ca| Ok(record.follow_new_ca(ca, &tls)?)).await?;
                warn!("the cluster has changed to the CA of `nbdctl init --new-ca`");
                return Ok(());
            }
        }
        if record.should_pack() && self.knows_revoked_names().await.unwrap_or(false) {
            self.change_access(|record, _| {
                record.pack();
                Ok(())
            })
            .await?;
            return Ok(());
        }
        let keys = self.fetch_keys(&ca, &record).await;
        let root = self.keep_root(&ca, Arc::clone(&record)).await;
        let is_aligned = run_blocking(move || {
            let mut noted = AccessRecord::clone(&record);
            note_removals(&mut noted, &map);
            let is_aligned = noted == *record && ca.store_copy(&record)?;
            // Until then, the record may still have the former address of this machine.
            let dir = ca.directory(ROOT);
            if is_aligned && Addresses::load(&dir).is_some() {
                record.addresses().save(&dir)?;
            }
            Ok::<_, Failure>(is_aligned)
        });
        if !is_aligned.await? {
            // Each change first merges the copy, and revokes the nodes that have left.
            self.change_access(|_, _| Ok(())).await?;
        }
        keys.and(root)
    }

    /// Gets the key of the next CA from another control API.
    async fn fetch_keys(&self, ca: &Authority, record: &Arc<AccessRecord>) -> Result<(), Failure> {
        let (mut peers, mut keys) = (record.addresses().api.into_iter(), None);
        loop {
            let (ca, record) = (ca.clone(), Arc::clone(record));
            let store = move || {
                keys.map_or(Ok(()), |keys| ca.store_keys(&record, &keys))
                    .map(|()| ca.has_keys(&record))
            };
            if run_blocking(store).await? {
                return Ok(());
            }
            let lacking = || Failure("no control API hands out a missing key of the CA".to_owned());
            keys = self.ask_peer(peers.next().ok_or_else(lacking)?, requests::ca_keys()).await.ok();
        }
    }

    /// Root may run no command for years, so this process keeps root's directory usable.
    async fn keep_root(&self, ca: &Authority, record: Arc<AccessRecord>) -> Result<(), Failure> {
        let (dir, trust) = (ca.directory(ROOT), self.trust());
        let refresh = move || {
            let Some(trust) = trust.filter(|_| Addresses::load(&dir).is_some()) else {
                return Ok(None);
            };
            install_trust(&dir, &trust)?;
            let own =
                Tls::open_client(&dir).map_err(|error| Failure(error.to_string()))?.certificate();
            Ok::<_, Failure>(
                own.filter(|own| record.check_renewal(own).is_ok()).map(|own| (dir, own)),
            )
        };
        let Some((dir, own)) = run_blocking(refresh).await? else { return Ok(()) };
        let store = move || RenewalRequest::stored_in(&dir).map(|request| (request, dir));
        let (request, dir) = run_blocking(store).await?;
        let pem = request.pem().to_owned();
        let certificate =
            self.change_access(move |record, ca| Ok(record.sign_renewal(ca, &own, &pem)?)).await?;
        run_blocking(move || request.install_client(&dir, &certificate)).await?;
        info!("certificate of root renewed");
        Ok(())
    }
}
