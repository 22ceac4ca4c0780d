//! The bearer tokens that every control API accepts.

use jiff::Timestamp;
use nbd_access::Project;
use nbd_api::access::{ListedToken, TokenRole};
use nbd_api::enrolment::Secret;
use nbd_api::text::is_invisible;
use serde::{Deserialize, Serialize};

use super::AccessRecord;
use crate::limits::NAME_BYTES_MAX;
use crate::names::invalid;
use crate::validity::now;
use crate::{Digest, Error};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Token {
    pub name: String,
    pub role: TokenRole,
    pub project: Option<Project>,
    pub digest: Digest,
    /// It came with the certificate of the same name, and ends with it.
    pub is_enrolled: bool,
    pub created_at: Timestamp,
    pub removed_at: Option<Timestamp>,
}

impl AccessRecord {
    #[must_use]
    pub fn tokens(&self) -> Vec<ListedToken> {
        let describe = |token: &Token| ListedToken {
            name: token.name.clone(),
            role: token.role,
            project: token.project.as_ref().map(Project::to_string),
            created_at: token.created_at,
        };
        self.valid_tokens().map(describe).collect()
    }

    /// The name, the role and the project of a valid token.
    #[must_use]
    pub fn find_token(&self, secret: &str) -> Option<(&str, TokenRole, Option<&Project>)> {
        let digest = Digest::of(secret.as_bytes());
        let token = self.valid_tokens().find(|token| token.digest == digest)?;
        Some((&token.name, token.role, token.project.as_ref()))
    }

    /// # Errors
    /// The name is invalid or taken, or the record is full.
    pub fn add_token(
        &mut self,
        name: &str,
        role: TokenRole,
        project: Option<Project>,
        secret: &Secret,
    ) -> Result<(), Error> {
        // The name stands in the audit log, and in the URL that removes the token.
        if name.len() > NAME_BYTES_MAX
            || name.trim_matches('.').is_empty()
            || name.contains(|c| c == ':' || is_invisible(c))
        {
            return Err(invalid("name", name)("use 1 to 64 visible characters, without colons"));
        }
        let digest = Digest::of(secret.0.as_bytes());
        if self.shared().tokens.iter().any(|token| token.digest == digest) {
            return Ok(());
        }
        if self.valid_tokens().any(|token| token.name == name) {
            return Err(Error::Refused(format!(
                "the token {name:?} exists: choose another name, or run `nbdctl token rm`"
            )));
        }
        let (name, created_at) = (name.to_owned(), now());
        self.shared_mut().tokens.push(Token {
            name,
            role,
            project,
            digest,
            is_enrolled: false,
            created_at,
            removed_at: None,
        });
        self.check_room_for_new()
    }

    /// Returns whether the record knows such a token, also as a removed one.
    pub fn remove_token(&mut self, name: &str) -> bool {
        self.remove_tokens(|token| token.name == name);
        self.shared().tokens.iter().any(|token| token.name == name)
    }

    pub(super) fn remove_tokens(&mut self, is_meant: impl Fn(&Token) -> bool) {
        let mut has_changed = false;
        for token in &mut self.shared_mut().tokens {
            if token.removed_at.is_none() && is_meant(token) {
                (token.removed_at, has_changed) = (Some(now()), true);
            }
        }
        self.0.crl_number += u64::from(has_changed);
    }

    fn valid_tokens(&self) -> impl Iterator<Item = &Token> {
        self.shared().tokens.iter().filter(|token| token.removed_at.is_none())
    }
}
