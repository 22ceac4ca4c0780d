//! Changes the access record: commit first, then answer.
//!
//! This process may have an old map. So the leader of shard 0 also confirms the record behind each
//! refusal, and behind each request that changes nothing.

use std::sync::Arc;

use nbd_ca::{AccessRecord, Authority};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_model::{ClusterMap, EventKind, NodeName};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1::{self, Event};
use nbd_service::workers::run_blocking;

use super::no_record;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// Runs on a blocking thread, and again after each conflict with another change.
pub(crate) trait Change<T>:
    Fn(&mut AccessRecord, &Authority) -> Result<T, ErrorResponse> + Send + Sync + 'static
{
}

impl<T, F> Change<T> for F where
    F: Fn(&mut AccessRecord, &Authority) -> Result<T, ErrorResponse> + Send + Sync + 'static
{
}

/// One attempt of a change.
struct Draft<T> {
    request: v1::SetAccessRequest,
    answer: Result<T, ErrorResponse>,
    /// The removed nodes that it revokes on the way.
    left: Vec<String>,
}

impl Api {
    /// Commits `change`. When this returns, the map of this process has the result.
    pub(crate) async fn change_access<T: Send + 'static>(
        &self,
        change: impl Change<T>,
    ) -> Result<T, ErrorResponse> {
        let (map, deadline) = (self.cluster.map().ok_or_else(no_record)?, self.deadline());
        let swap = |request| async move {
            let reply = self.cluster.set_access(MAP_SHARD, deadline.left(), request).await?;
            Ok((reply.is_accepted, self.cluster.await_map(reply.version, deadline.left()).await?))
        };
        let Draft { answer, left, .. } = commit(self.authority()?, map, change, swap).await?;
        for node in left {
            let message = format!("revoked the certificates of the removed node {node}");
            self.record_as(
                String::new(),
                Event::of(EventKind::CertificateRevoked, message).of_node(&node),
            );
        }
        answer
    }

    /// Puts the first record into the map, unless the map has one.
    pub(crate) async fn publish_access(&self, record: AccessRecord) -> Result<(), ErrorResponse> {
        let (ca, deadline) = (self.authority()?, self.deadline());
        let request = run_blocking(move || signed(&record, &ca)).await?;
        let reply = self.cluster.set_access(MAP_SHARD, deadline.left(), request).await?;
        self.cluster.await_map(reply.version, deadline.left()).await?;
        Ok(())
    }
}

/// `swap` returns whether the leader has accepted a request, and the map after it.
async fn commit<T: Send + 'static, S>(
    ca: Authority,
    mut map: Arc<ClusterMap>,
    change: impl Change<T>,
    swap: impl Fn(v1::SetAccessRequest) -> S,
) -> Result<Draft<T>, ErrorResponse>
where
    S: Future<Output = Result<(bool, Arc<ClusterMap>), ErrorResponse>>,
{
    let change = Arc::new(change);
    loop {
        let (ca, change) = (ca.clone(), Arc::clone(&change));
        let mut draft = run_blocking(move || draft(&ca, &map, &*change)).await?;
        let (is_accepted, newer) = swap(std::mem::take(&mut draft.request)).await?;
        if is_accepted || is_planted(Fault::AnswerBeforeCommit) {
            return Ok(draft);
        }
        map = newer;
    }
}

fn draft<T>(
    ca: &Authority,
    map: &ClusterMap,
    change: &impl Change<T>,
) -> Result<Draft<T>, ErrorResponse> {
    let access = map.access.as_ref().ok_or_else(no_record)?;
    let (before, expected) = (AccessRecord::parse(&access.record)?, access.revision);
    let mut record = before.clone();
    let left = note_removals(&mut record, map);
    // A lost revocation must count before a renewal. The upkeep reports a failure of this merge.
    let mut merged = record.clone();
    if ca.merge_into(&mut merged).is_ok() {
        record = merged;
    }
    record.prune();
    let answer = change(&mut record, ca);
    if answer.is_err() || record == before {
        let request = v1::SetAccessRequest { expected, revision: expected, ..<_>::default() };
        return Ok(Draft { request, answer, left: Vec::new() });
    }
    let mut request = v1::SetAccessRequest { expected, ..signed(&record, ca)? };
    if record.revocation_number() == before.revocation_number() {
        // Each signature differs, and would make all holders write their files.
        request.revocation_lists.clone_from(&access.revocation_lists);
    }
    Ok(Draft { request, answer, left })
}

pub(super) fn note_removals(record: &mut AccessRecord, map: &ClusterMap) -> Vec<String> {
    let removed = map.removed.iter();
    record.note_removals_beside(
        removed.map(|(name, directory)| (name.as_str(), *directory, map.is_removed(name))),
        &Vec::from_iter(map.nodes.keys().map(NodeName::as_str)),
    )
}

fn signed(record: &AccessRecord, ca: &Authority) -> Result<v1::SetAccessRequest, nbd_ca::Error> {
    let trust = record.trust(ca)?;
    Ok(v1::SetAccessRequest {
        revision: rand::random::<u64>() | 1,
        ca_certificates: trust.ca_certificates,
        revocation_lists: trust.revocation_lists,
        record: record.text()?,
        ..<_>::default()
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use nbd_api::enrolment::{CreateInvitation, Enrol, InvitationKind, NewMachine};
    use nbd_ca::{JoinToken, RenewalRequest};
    use nbd_model::cluster_map::MapAccess;

    use super::*;

    fn map_with(revision: u64, record: String) -> Arc<ClusterMap> {
        let access = Some(MapAccess { revision, record, ..<_>::default() }.into());
        ClusterMap { access, ..<_>::default() }.into()
    }

    /// Two control APIs with the same map each get a join with the last use. Counts the successes.
    async fn joins_with_the_last_use() -> usize {
        let (dir, [nbd, api]) = (tempfile::tempdir().unwrap(), ["a:1", "a:2"].map(String::from));
        let machine = NewMachine {
            name: "a".into(),
            hosts: Vec::new(),
            nbd,
            api,
            level_max: 7,
            data_directory: None,
        };
        let ca = Authority::found(dir.path(), "prod", &machine).unwrap();
        let (mut record, kind) = (ca.shared_copy().unwrap().unwrap(), InvitationKind::Client);
        let token = JoinToken {
            kind,
            cluster_id: [1; 16],
            addresses: Vec::new(),
            pin: [0; 32],
            secret: [2; 32],
        };
        let wish = CreateInvitation {
            kind,
            name: Some("web".into()),
            project: None,
            seconds: None,
            uses: None,
            replace: true,
        };
        record.invite(&wish, token.clone()).unwrap();
        let first = map_with(1, record.text().unwrap());
        let leader = RefCell::new(Arc::clone(&first));
        let swap = |request: v1::SetAccessRequest| {
            let is_current = leader.borrow().access.as_ref().unwrap().revision == request.expected;
            if is_current && request.revision != request.expected {
                leader.replace(map_with(request.revision, request.record));
            }
            std::future::ready(Ok((is_current, Arc::clone(&leader.borrow()))))
        };
        let mut joins = 0;
        for _ in 0..2 {
            let requests = vec![RenewalRequest::new().unwrap().pem().to_owned()];
            let request = Enrol { secret: token.secret_text(), requests, machine: None };
            let joined = commit(
                ca.clone(),
                Arc::clone(&first),
                move |record, ca| Ok(record.enrol(ca, &request)?),
                &swap,
            );
            joins += usize::from(joined.await.unwrap().answer.is_ok());
        }
        joins
    }

    #[tokio::test]
    async fn of_two_joins_with_the_last_use_one_succeeds() {
        assert_eq!(joins_with_the_last_use().await, 1);
        nbd_planted::plant(Some(Fault::AnswerBeforeCommit));
        assert_eq!(joins_with_the_last_use().await, 2, "the check misses the planted fault");
        nbd_planted::plant(None);
    }
}
