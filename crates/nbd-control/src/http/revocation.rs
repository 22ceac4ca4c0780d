//! Ends the sessions that a volume's access rules no longer allow.
//!
//! The labels change first. A front end reads them again after it has opened a session, so only
//! the sessions that exist now can have escaped the change.
//!
//! The log does not record the client of a session. The leader knows it only while the session is
//! attached. A session that stays detached must end too, because it could resume later.

use std::collections::HashSet;

use nbd_access::{Labels, Permission, Principal, Rule};
use nbd_model::ShardId;
use nbd_rpc::v1;
use tokio::time::{Instant, sleep};

use super::scope::Scope;
use super::sessions::id_of_bytes;
use crate::cluster::CallError;
use crate::limits::{PAGE_MAX, REATTACH_POLL, REATTACH_WAIT};

/// The changed rules that may allow less than before.
#[derive(Debug)]
pub(super) struct Revocation(Vec<Rule>);

impl Revocation {
    /// A rule that is in effect already counts too, because the request may be a retry.
    pub(super) fn new(mut changes: Vec<Rule>, before: &v1::Volume) -> Self {
        changes.retain(|rule| match rule.permission {
            Permission::None => true,
            Permission::Read => before.labels.contains_key(&rule.to_label().0),
            Permission::Write | Permission::Manage => false,
        });
        Self(changes)
    }

    /// Ends the forbidden sessions of `volume` and its snapshots. `volume` has the new labels.
    pub(super) async fn enforce(
        &self,
        api: &Scope,
        shard: ShardId,
        volume: &v1::Volume,
    ) -> Result<(), CallError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let labels = Labels::from_iter(volume.labels.clone());
        let mut open = sessions_of(api, shard, volume.id).await?;
        let give_up_at = Instant::now() + REATTACH_WAIT;
        loop {
            let mut detached = HashSet::new();
            for session in open.iter().filter(|it| self.may_forbid(it, &volume.name, &labels)) {
                if session.attachment.is_none() && Instant::now() < give_up_at {
                    detached.insert(id_of_bytes(&session.id));
                } else {
                    end(api, shard, session).await?;
                }
            }
            if detached.is_empty() {
                return Ok(());
            }
            sleep(REATTACH_POLL).await;
            open = sessions_of(api, shard, volume.id).await?;
            open.retain(|session| detached.contains(&id_of_bytes(&session.id)));
        }
    }

    /// For an attached session, the answer is certain.
    fn may_forbid(&self, session: &v1::SessionView, volume: &str, labels: &Labels) -> bool {
        let needed = if session.read_only { Permission::Read } else { Permission::Write };
        self.0.iter().any(|Rule { grantee, .. }| {
            let client = match &session.attachment {
                Some(attachment) => Principal::parse_member(&attachment.certificate),
                None => Some(grantee.member()),
            };
            client.is_some_and(|it| grantee.includes(&it) && it.permission(volume, labels) < needed)
        })
    }
}

async fn sessions_of(
    api: &Scope,
    shard: ShardId,
    volume: u64,
) -> Result<Vec<v1::SessionView>, CallError> {
    let (deadline, mut sessions) = (api.deadline(), Vec::<v1::SessionView>::new());
    loop {
        let after = sessions.last().map(|last| last.id.clone()).unwrap_or_default();
        let request = v1::ListSessionsRequest { target: None, volume, after, limit: PAGE_MAX };
        let page = api.cluster.list_sessions(shard, deadline.left(), request).await?;
        sessions.extend(page.sessions);
        if !page.more {
            return Ok(sessions);
        }
    }
}

async fn end(api: &Scope, shard: ShardId, session: &v1::SessionView) -> Result<(), CallError> {
    let request = v1::EndSessionRequest { target: None, session: session.id.clone() };
    match api.cluster.end_session(shard, api.cluster.deadline(), request).await {
        Ok(_) | Err(CallError::NotFound { .. }) => {}
        Err(error) => return Err(error),
    }
    let (who, export) = (api.caller.to_string(), &session.name);
    let certificate = session.attachment.as_ref().map(|it| it.certificate.as_str());
    let session = format!("{:032x}", id_of_bytes(&session.id));
    tracing::info!(target: "audit", who, export, session, certificate, outcome = "session revoked");
    Ok(())
}
