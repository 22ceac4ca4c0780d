//! The access record in the cluster map. Reads use this process's map, and need no leader.
//!
//! - [`change`]: commits a change.
//! - [`processes`]: which processes have loaded it.
//! - [`rotation`]: when a change of the CA may go on.
//! - [`upkeep`]: the CA's files on this machine.

mod change;
mod processes;
mod rotation;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use nbd_access::Principal;
use nbd_api::ProblemType;
use nbd_api::access::TokenRole;
use nbd_ca::{AccessRecord, Authority};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_model::FormatLevel;
use nbd_tls::{Mode, Tls};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::processes::check_majorities;
use super::problem::ErrorResponse;
use super::state::Api;
use crate::limits::ENROLMENTS_PER_SECOND_MAX;
use crate::tokens::{Role, TokenOwner};

/// Its lock is a leaf lock.
#[derive(Debug, Default)]
pub(crate) struct AccessState {
    /// The start of a second and its requests to join: of strangers, and of the invited.
    enrolments: Mutex<[Option<(Instant, u32)>; 2]>,
}

/// Whether callers without a token need a certificate. An operator who requires TLS expects that
/// strangers are kept out, and encryption alone would not do that.
pub(crate) fn needs_certificate(tls: Option<&Tls>) -> bool {
    tls.is_some_and(|tls| tls.policy().http == Mode::Require)
}

/// Whether a process with `tls` trusts a CA of `record`. After a loss of the CA, it does not until
/// shard 0 has a leader again.
pub(crate) fn trusts_any(tls: &Tls, record: &AccessRecord) -> bool {
    let (own, listed) = (tls.ca_certificates(), record.ca_certificates());
    listed.iter().filter_map(|pem| nbd_tls::Certificate::from_pem(pem)).any(|ca| own.contains(&ca))
}

impl Api {
    pub(crate) fn access_record(&self) -> Option<Arc<AccessRecord>> {
        self.cluster.access_record()
    }

    /// The record, for a caller that reads or changes who has access.
    pub(crate) fn managed_record(&self) -> Result<Arc<AccessRecord>, ErrorResponse> {
        let record = self.access_record().ok_or_else(no_record)?;
        self.require_authentication().map(|()| record)
    }

    /// An invitation leads to the CA's key, so an API that is open to anybody makes none.
    pub(crate) fn require_authentication(&self) -> Result<(), ErrorResponse> {
        if self.tokens.is_some() || needs_certificate(self.tls.as_ref()) {
            return Ok(());
        }
        Err(ErrorResponse::conflict(
            "anybody may use this control API, so it manages no access: set `http` in its \
             policy.toml to require, or give it --token-file",
        ))
    }

    pub(crate) fn authority(&self) -> Result<Authority, ErrorResponse> {
        let detail =
            "this control API renews no certificates and signs nothing: start it with --ca DIR";
        self.ca.clone().ok_or_else(|| ErrorResponse::conflict(detail))
    }

    /// Whether the cluster has format level 8. All its machines then refuse revoked names, and read
    /// their short form.
    pub(crate) async fn knows_revoked_names(&self) -> Result<bool, ErrorResponse> {
        let shard = self.cluster.shard(MAP_SHARD, self.cluster.deadline()).await?;
        Ok(FormatLevel::reported(shard.format_level) >= FormatLevel::ENDED_BRANCHES)
    }

    /// Whether a token can identify a caller. Otherwise tokens are ignored.
    pub(crate) fn uses_tokens(&self) -> bool {
        self.tokens.is_some()
            || (needs_certificate(self.tls.as_ref()) && self.access_record().is_some())
    }

    /// Looks in the token file, and then in the record.
    pub(crate) fn find_token(&self, token: &str) -> Option<TokenOwner> {
        self.tokens.as_ref().and_then(|file| file.find(token)).or_else(|| {
            let record = self.access_record()?;
            let (name, role, project) = record.find_token(token)?;
            let role = match role {
                TokenRole::Reader => Role::Reader,
                TokenRole::Admin => Role::Admin,
            };
            Some(TokenOwner {
                principal: Principal { project: project.cloned(), name: name.to_owned() },
                role,
            })
        })
    }

    /// Strangers are counted apart, so that they keep no invited machine out.
    pub(crate) fn count_enrolment(&self, is_invited: bool) -> Result<(), ErrorResponse> {
        let window = &mut self.access.enrolments.lock()[usize::from(is_invited)];
        window.take_if(|(start, _)| start.elapsed() >= Duration::from_secs(1));
        let (_, count) = window.get_or_insert_with(|| (Instant::now(), 0));
        if *count >= ENROLMENTS_PER_SECOND_MAX {
            let detail = "too many requests to join: try again in a second";
            return Err(ErrorResponse::new(ProblemType::TooManyRequests, detail));
        }
        *count += 1;
        Ok(())
    }
}

pub(crate) fn no_record() -> ErrorResponse {
    ErrorResponse::conflict(
        "this cluster keeps its certificates and tokens in files: `nbdctl ca adopt --dir DIR` \
         moves its CA into the cluster",
    )
}
