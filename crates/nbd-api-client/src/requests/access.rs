//! Invitations, tokens and certificates. Each removal may be repeated.

use nbd_api::access::{
    AdoptCa, Certificates, ControlProcess, CreateToken, ListedToken, NewToken, Revoked, RotateCa,
    Rotation,
};
use nbd_api::enrolment::{CaKeys, CreateInvitation, Invitation, NewInvitation, PublicCa};
use nbd_api::{RenewCertificate, RenewedCertificate};

use super::{Deleted, List};
use crate::{Request, Url};

/// May be repeated: nobody has the secret of a lost answer, and it expires.
pub fn create_invitation(body: &CreateInvitation) -> Request<NewInvitation> {
    Request::post(Url::new("/invitations"), body).repeatable()
}

pub fn list_invitations() -> List<Invitation> {
    Request::get(Url::new("/invitations"))
}

pub fn delete_invitation(id: &str) -> Request<Deleted> {
    Request::delete(Url::new("/invitations").then(id)).repeatable()
}

pub fn create_token(body: &CreateToken) -> Request<NewToken> {
    Request::post(Url::new("/tokens"), body)
}

pub fn list_tokens() -> List<ListedToken> {
    Request::get(Url::new("/tokens"))
}

pub fn delete_token(name: &str) -> Request<Revoked> {
    Request::delete(Url::new("/tokens").then(name)).repeatable()
}

pub fn list_certificates() -> Request<Certificates> {
    Request::get(Url::new("/ca/certificates"))
}

/// Needs no token.
pub fn public_ca() -> Request<PublicCa> {
    Request::get(Url::new("/ca"))
}

pub fn revoke_certificates(name_or_serial: &str) -> Request<Revoked> {
    Request::delete(Url::new("/ca/certificates").then(name_or_serial)).repeatable()
}

/// Like [`revoke_certificates`], also for a name or serial number that the cluster does not know.
pub fn revoke_unknown(name_or_serial: &str) -> Request<Revoked> {
    let url = Url::new("/ca/certificates").then(name_or_serial);
    Request::delete(url.with("unknown", true)).repeatable()
}

/// May be repeated.
pub fn reissue_certificate(body: &RenewCertificate) -> Request<RenewedCertificate> {
    Request::post(Url::new("/certificates/reissue"), body).repeatable()
}

/// May be repeated.
pub fn adopt_ca(body: &AdoptCa) -> Request<Certificates> {
    Request::post(Url::new("/ca/adopt"), body).repeatable()
}

/// May be repeated.
pub fn rotate_ca(body: &RotateCa) -> Request<Rotation> {
    Request::post(Url::new("/ca/rotate"), body).repeatable()
}

pub fn ca_keys() -> Request<CaKeys> {
    Request::get(Url::new("/ca/keys"))
}

pub fn control_process() -> Request<ControlProcess> {
    Request::get(Url::new("/cluster/process"))
}
