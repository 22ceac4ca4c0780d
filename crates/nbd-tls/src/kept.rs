//! Peers that read their certificate only at their start, as qemu does.
//!
//! An open connection outlives its certificate and its CA. Such a peer thus works until it has to
//! reconnect, and is refused then.

use std::time::SystemTime;

use crate::loaded::Loaded;
use crate::verify::time_defect;
use crate::{Certificate, Stream, Tls, warning_time};

/// Marks the stream of such a peer.
#[derive(Debug)]
pub(crate) struct Kept {
    purpose: String,
    /// The issuer of a chain with an intermediate CA is never among the CAs in effect.
    had_issuer: bool,
    /// Such a peer may trust no other CA, so it would refuse this side after a rotation.
    had_same_issuer: bool,
}

/// A connected peer that could not connect again, now or soon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutdatedPeer {
    /// As given to [`Tls::watch_kept_certificate`].
    pub purpose: String,
    /// The certificate has expired, or its CA is being replaced.
    pub is_refused: bool,
    pub not_after: SystemTime,
}

impl Tls {
    /// Records that the peer of `stream` will present the same certificate when it reconnects.
    pub fn watch_kept_certificate(&self, stream: &Stream, purpose: &str) {
        if let Some((secured, peer)) = stream.tls().zip(stream.peer_certificate()) {
            let loaded = self.loaded();
            secured.kept.get_or_init(|| Kept {
                purpose: purpose.to_owned(),
                had_issuer: has_issuer(&loaded, peer),
                had_same_issuer: has_same_issuer(&loaded, peer),
            });
        }
    }

    /// The watched peers that deserve a warning, the most urgent first.
    #[must_use]
    pub fn outdated_peers(&self) -> Vec<OutdatedPeer> {
        let (loaded, now) = (self.loaded(), SystemTime::now());
        let mut peers = Vec::from_iter(self.open_streams().iter().filter_map(|stream| {
            let (kept, peer) = stream.kept.get().zip(stream.peer())?;
            let is_retired = kept.had_issuer && !has_issuer(&loaded, peer)
                || kept.had_same_issuer && !has_same_issuer(&loaded, peer);
            let (is_refused, not_after) =
                (is_retired || time_defect(peer).is_some(), peer.not_after);
            let is_due = is_refused || now + warning_time(peer.lifetime()) > not_after;
            is_due.then(|| OutdatedPeer { purpose: kept.purpose.clone(), is_refused, not_after })
        }));
        peers.sort_by_key(|peer| (!peer.is_refused, peer.not_after));
        peers
    }
}

fn has_issuer(loaded: &Loaded, certificate: &Certificate) -> bool {
    loaded.authorities.certificates.iter().any(|ca| ca.id.0 == certificate.id.0)
}

fn has_same_issuer(loaded: &Loaded, certificate: &Certificate) -> bool {
    loaded.own.as_ref().is_some_and(|own| own.certificate.id.0 == certificate.id.0)
}
