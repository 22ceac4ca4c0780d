//! Who may join. The record keeps only the hash of each secret.

use jiff::{SignedDuration, Timestamp};
use nbd_access::Project;
use nbd_api::enrolment::{CreateInvitation, Invitation, InvitationKind, NewInvitation, Secret};
use serde::{Deserialize, Serialize};

use super::{AccessRecord, machines};
use crate::digest::sha256;
use crate::limits::SHARED_BYTES_MAX;
use crate::names::invalid;
use crate::validity::now;
use crate::{Digest, Error, JoinToken, Role};

const SECONDS_DEFAULT: u32 = 3600;
const USES_DEFAULT: u32 = 8;

/// The ID is the start of the secret's hash.
const ID_DIGITS: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Invited {
    pub digest: Digest,
    pub kind: InvitationKind,
    pub name: Option<String>,
    pub project: Option<Project>,
    pub expires: Timestamp,
    pub uses_left: u32,
    pub replace: bool,
    pub is_removed: bool,
    /// These may repeat their join, but get no other keys certified.
    pub used_by: Vec<String>,
}

impl Invited {
    /// The role of the holder with the invited name. An admin's certificate knows no project, so
    /// the admin of a project is a client with a token.
    pub(super) const fn role(&self) -> Role {
        match self.kind {
            InvitationKind::Machine => Role::Node,
            InvitationKind::Admin if self.project.is_none() => Role::Admin,
            InvitationKind::Admin | InvitationKind::Client => Role::Client,
        }
    }

    fn id(&self) -> String {
        self.digest.as_str().chars().take(ID_DIGITS).collect()
    }
}

impl AccessRecord {
    /// Those that can still be used.
    #[must_use]
    pub fn invitations(&self) -> Vec<Invitation> {
        let is_open = |it: &&Invited| !it.is_removed && it.uses_left > 0 && it.expires > now();
        let describe = |it: &Invited| Invitation {
            id: it.id(),
            kind: it.kind,
            name: it.name.clone(),
            project: it.project.as_ref().map(Project::to_string),
            expires: it.expires,
            uses_left: it.uses_left,
            replace: it.replace,
        };
        self.shared().invitations.iter().filter(is_open).map(describe).collect()
    }

    /// Records the secret of `token`, and completes the token with the pin.
    ///
    /// # Errors
    /// The join would fail because of the name, or the record is full.
    pub fn invite(
        &mut self,
        wish: &CreateInvitation,
        mut token: JoinToken,
    ) -> Result<NewInvitation, Error> {
        self.check_invitable(wish)?;
        let project = wish.project.as_deref().map(|text| {
            text.parse().map_err(|_| invalid("project", text)("no project can have this name"))
        });
        let lifetime = SignedDuration::from_secs(wish.seconds.unwrap_or(SECONDS_DEFAULT).into());
        let invited = Invited {
            digest: Digest::of(token.secret_text().0.as_bytes()),
            kind: wish.kind,
            name: wish.name.clone(),
            project: project.transpose()?,
            expires: now() + lifetime,
            uses_left: if wish.name.is_some() { 1 } else { wish.uses.unwrap_or(USES_DEFAULT) },
            replace: wish.replace,
            is_removed: false,
            used_by: Vec::new(),
        };
        let is_machine = wish.kind == InvitationKind::Machine;
        if let Some(name) = &wish.name {
            if is_machine {
                machines::check_name(name)?;
            }
            self.clone().admit(&invited, name)?;
        }
        let ca = self.0.cas.iter().find(|ca| ca.id == self.0.signer);
        let ca = ca.and_then(|ca| nbd_tls::Certificate::from_pem(&ca.certificate));
        token.pin =
            sha256(&ca.ok_or_else(|| Error::signing("the CA's certificate is damaged"))?.der);
        let new = NewInvitation { id: invited.id(), token: token.text(), expires: invited.expires };
        if !self.knows_invitation(&token.secret_text()) {
            self.shared_mut().invitations.push(invited);
        }
        if is_machine {
            self.check_room(SHARED_BYTES_MAX)?;
        } else {
            self.check_room_for_new()?;
        }
        Ok(new)
    }

    #[must_use]
    pub fn knows_invitation(&self, secret: &Secret) -> bool {
        self.find_invitation(secret).is_some()
    }

    /// Returns whether the record knows this ID.
    pub fn remove_invitation(&mut self, id: &str) -> bool {
        self.withdraw(|invited| invited.id() == id);
        self.shared().invitations.iter().any(|invited| invited.id() == id)
    }

    pub(super) fn withdraw(&mut self, is_meant: impl Fn(&Invited) -> bool) {
        for invited in &mut self.shared_mut().invitations {
            invited.is_removed |= is_meant(invited);
        }
    }

    pub(super) fn find_invitation(&self, secret: &Secret) -> Option<usize> {
        let digest = Digest::of(secret.0.as_bytes());
        self.shared().invitations.iter().position(|invited| invited.digest == digest)
    }
}
