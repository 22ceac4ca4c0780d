//! Lets a joined client return whose certificate has expired, or has not begun.
//!
//! No handshake accepts that certificate. So the client signs a request with its present key, and
//! the record says whose key that is. A replayed request gives only a certificate, and no key.

use rcgen::PublicKey;

use super::AccessRecord;
use crate::limits::SHARED_CLIENT_BYTES_MAX;
use crate::record::Holder;
use crate::renewal::parse_request;
use crate::signer::{Signer, key_digest};
use crate::validity::now;
use crate::{Authority, Error, Validity};

impl AccessRecord {
    /// Whether [`Self::reissue`] knows the key of `request`, and `tls` knows no revocation of it.
    /// A control API of an earlier release can merge a forgotten client back, without that.
    #[must_use]
    pub fn knows_client(&self, request: &str, tls: &nbd_tls::Tls) -> bool {
        let index = parse_request(request).ok().and_then(|it| self.find_client(&it.public_key));
        let newest = index.and_then(|index| self.0.holders[index].certificates.last());
        newest.is_some_and(|newest| !tls.lists_as_revoked(&newest.serial))
    }

    /// Returns a valid certificate for the key in `request`, in PEM format. The record grows only
    /// if the client's newest certificate is invalid.
    ///
    /// # Errors
    /// The key is not the newest one of a joined client, or that client is revoked.
    pub fn reissue(&mut self, ca: &Authority, request: &str) -> Result<String, Error> {
        let key = parse_request(request)?.public_key;
        let index = self.find_client(&key).ok_or(Error::UnknownKey)?;
        let holder = &mut self.0.holders[index];
        let newest = holder.certificates[holder.certificates.len() - 1].clone();
        // The client may not trust the next CA yet. It follows a rotation by an ordinary renewal.
        let issuer = self.0.cas.iter().find(|it| it.id == newest.ca).ok_or(Error::UnknownKey)?;
        let mut signer = Signer::load(&ca.ca_dir(), issuer)?;
        signer.records_keys = true;
        let start = Validity::starting(newest.issued_at, holder.lifetime()).not_before;
        if (start..newest.not_after).contains(&now()) {
            return signer.sign(&self.0.cluster, holder, &key, &newest, start);
        }
        let validity = Validity::starting(now(), holder.lifetime());
        let certificate = signer.certify(&self.0.cluster, holder, &key, validity)?;
        self.check_room(SHARED_CLIENT_BYTES_MAX).map(|()| certificate)
    }

    fn find_client(&self, key: &PublicKey) -> Option<usize> {
        let digest = Some(key_digest(key));
        let is_meant = |holder: &Holder| {
            holder.enrolment.as_ref().is_some_and(|it| it.machine.is_none())
                && !holder.is_revoked()
                && holder.certificates.last().is_some_and(|newest| newest.key == digest)
        };
        self.0.holders.iter().position(is_meant)
    }
}
