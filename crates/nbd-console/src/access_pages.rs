//! The pages about who may connect: certificates, invitations and tokens.

#![expect(missing_docs, reason = "most fields hold a resource of the control API, by its name")]

use askama::Template;
use nbd_api::access::{IssuedCertificate, ListedToken, NewToken, Revoked};
use nbd_api::enrolment::{Invitation, NewInvitation};

use crate::format::{Text as _, Time as _};
use crate::{Frame, action};

/// Why a cluster offers none of these actions, and what to do.
pub const NO_RECORD: &str = "this cluster keeps no record of certificates and tokens, so it \
    cannot invite or revoke. If it has a CA in files, `nbdctl ca adopt --dir DIR` moves that \
    record into the cluster";

/// Everybody who may connect or join.
#[derive(Debug, Template)]
#[template(path = "access.html", whitespace = "minimize")]
pub struct AccessPage {
    pub frame: Frame,
    /// `None` if the cluster has no access record.
    pub lists: Option<AccessLists>,
}

/// The content of the access record.
#[derive(Debug)]
pub struct AccessLists {
    pub certificates: Vec<IssuedCertificate>,
    pub invitations: Vec<Invitation>,
    pub tokens: Vec<ListedToken>,
}

impl AccessLists {
    /// The newest certificate of each client and admin that is not revoked. Those of machines end
    /// with the removal of their node.
    fn clients(&self) -> Vec<&IssuedCertificate> {
        let valid = self.certificates.iter().rev().filter(|it| it.revoked_at.is_none());
        let mut clients = Vec::from_iter(valid.filter(|it| it.machine.is_none()));
        clients.retain(|it| matches!(it.role.as_str(), "client" | "admin"));
        clients.sort_by(|one, other| one.name.cmp(&other.name));
        clients.dedup_by(|next, kept| next.name == kept.name);
        clients
    }
}

/// A result that no later request can show.
#[derive(Debug)]
pub enum Receipt {
    Invitation(NewInvitation),
    Token(NewToken),
    /// Some processes have not confirmed it.
    Revocation(Revoked),
}

/// The answer to a form. It has no address of its own, so no secret is ever in a URL.
#[derive(Debug, Template)]
#[template(path = "receipt.html", whitespace = "minimize")]
pub struct ReceiptPage {
    pub frame: Frame,
    pub receipt: Receipt,
    /// The address of the page that follows.
    pub next: String,
}

impl ReceiptPage {
    const fn title(&self) -> &'static str {
        match self.receipt {
            Receipt::Invitation(_) => "New invitation",
            Receipt::Token(_) => "New token",
            Receipt::Revocation(_) => "Revoked, but not yet everywhere",
        }
    }

    /// The text that the user copies.
    fn secret(&self) -> Option<String> {
        match &self.receipt {
            Receipt::Invitation(new) => Some(format!("nbdctl join {}", new.token.0)),
            Receipt::Token(new) => Some(new.token.0.clone()),
            Receipt::Revocation(_) => None,
        }
    }
}
