//! Ends the sessions that a volume's access rules no longer allow.
//!
//! The labels change first. A front end reads them again after it has opened a session, so only
//! the sessions that exist now can have escaped the change.
//!
//! The log does not record the client of a session. The leader knows it only while the session is
//! attached. A session that stays detached must end too, because it could resume later.

use std::collections::HashSet;

use nbd_access::{Labels, Permission, Principal, Rule};
use nbd_health::cluster::{CallError, Route};
use nbd_model::{ShardId, VolumeId};
use nbd_rpc::v1;
use tokio::time::{Instant, sleep};

use crate::limits::{PAGE_MAX, REATTACH_POLL, REATTACH_WAIT};
use crate::service::scope::Scope;
use crate::service::views::id_of_bytes;

/// The changed rules that may allow less than before.
#[derive(Debug)]
pub(super) struct Revocation {
    rules: Vec<Rule>,
    /// The clients that a detached session may belong to.
    suspects: Vec<Principal>,
}

impl Revocation {
    /// A rule that is in effect already counts too, because the request may be a retry. So does a
    /// new rule, because a failed revocation may have left a writer.
    pub(super) fn new(mut rules: Vec<Rule>, before: &v1::Volume) -> Self {
        rules.retain(|rule| rule.permission < Permission::Write);
        // A first grant must not cost the owner a detached session.
        let narrowed = rules.iter().filter(|rule| {
            rule.permission == Permission::None || before.labels.contains_key(&rule.to_label().0)
        });
        let suspects = narrowed.map(|rule| rule.grantee.member()).collect();
        Self { rules, suspects }
    }

    /// Ends the forbidden sessions of `volume` and its snapshots. `volume` has the new labels.
    pub(super) async fn enforce(
        &self,
        api: &Scope,
        shard: ShardId,
        volume: &v1::Volume,
    ) -> Result<(), CallError> {
        if self.rules.is_empty() {
            return Ok(());
        }
        let labels = Labels::from_iter(volume.labels.clone());
        let mut open = sessions_of(api, shard, volume.id).await?;
        let has_queue = open.iter().any(|session| session.waiting);
        let give_up_at = Instant::now() + REATTACH_WAIT;
        loop {
            let mut detached = HashSet::new();
            for session in open.iter().filter(|it| self.may_forbid(it, &volume.name, &labels)) {
                if session.attachment.is_none() && Instant::now() < give_up_at {
                    detached.insert(id_of_bytes(&session.id));
                } else {
                    end(api, shard, session, has_queue).await?;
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
        let is_forbidden = |client: &Principal| client.permission(volume, labels) < needed;
        let Some(attachment) = &session.attachment else {
            return self.suspects.iter().any(is_forbidden);
        };
        let client = Principal::decode(&attachment.certificate);
        self.rules.iter().any(|rule| rule.grantee.includes(&client)) && is_forbidden(&client)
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
        let (_, page) = api.cluster.list_sessions(shard, deadline.left(), request).await?;
        sessions.extend(page.sessions);
        if !page.more {
            return Ok(sessions);
        }
    }
}

async fn end(
    api: &Scope,
    shard: ShardId,
    session: &v1::SessionView,
    has_queue: bool,
) -> Result<(), CallError> {
    // A detached session may be the owner's, whose device fails if another writer gets in first.
    let keeps_right = session.attachment.is_none();
    let route = Route::from(shard).following(VolumeId(session.volume));
    // The end of a session frees only the last writer of a queue.
    let ended = if has_queue && !keeps_right && !session.writer_id.is_empty() {
        let (volume, writer_id) = (session.volume, session.writer_id.clone());
        let request = v1::FenceWriterRequest { target: None, volume, writer_id };
        api.cluster.fence_writer(route, api.cluster.deadline(), request).await.map(drop)
    } else {
        let session = session.id.clone();
        let request = v1::EndSessionRequest { target: None, session, keeps_right };
        api.cluster.end_session(route, api.cluster.deadline(), request).await.map(drop)
    };
    match ended {
        Ok(()) | Err(CallError::NotFound { .. }) => {}
        Err(error) => return Err(error),
    }
    let (who, export) = (api.caller.to_string(), &session.name);
    let certificate = session.attachment.as_ref().map(|it| it.certificate.as_str());
    let session = format!("{:032x}", id_of_bytes(&session.id));
    tracing::info!(target: "audit", who, export, session, certificate, outcome = "session revoked");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_read_rule_ends_only_the_attached_writers_of_its_grantee() {
        let rule = Rule { grantee: "billing".parse().unwrap(), permission: Permission::Read };
        let labels = Labels::from([(rule.to_label().0, "read".to_owned())]);
        let revocation = Revocation::new(vec![rule], &v1::Volume::default());
        let ends = |client: Option<Principal>, read_only| {
            let attachment = client
                .map(|it| v1::SessionAttachment { certificate: it.encode(), ..<_>::default() });
            let session = v1::SessionView { attachment, read_only, ..<_>::default() };
            revocation.may_forbid(&session, "shop/db", &labels)
        };
        let alice = Principal::decode("billing/alice");
        let namesake = Principal { project: None, name: alice.to_string() };
        assert!(ends(Some(alice.clone()), false));
        assert!(!ends(Some(alice), true));
        assert!(!ends(Some(namesake), false));
        assert!(!ends(None, false));
    }
}
