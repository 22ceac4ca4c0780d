//! The records of the control APIs in the cluster map. Reads need no leader.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_api::{HealthWarning, ProblemType, WarningKind};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_model::ClusterMap;
use nbd_model::cluster_map::{RECORD_BYTES_MAX, RecordKind};
use nbd_rpc::v1;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::problem::ErrorResponse;
use super::state::Api;

const NAME_BYTES_MAX: usize = 32;

/// Each change goes to all processes. So a record has settings and results, and no progress.
pub(crate) trait Record:
    Serialize + DeserializeOwned + Default + Clone + PartialEq + Send + Sync + 'static
{
    const KIND: RecordKind;
}

/// A revision, and its record unless that is unreadable.
type Parsed = (u64, Option<Arc<dyn Any + Send + Sync>>);

#[derive(Debug, Default)]
pub(crate) struct Records {
    /// The map on this process's disk at its start. It counts until a node answers.
    saved: Option<Arc<ClusterMap>>,
    /// A leaf lock.
    parsed: Mutex<BTreeMap<RecordKind, Parsed>>,
    /// Held during a change, so that only other processes can cause a conflict.
    changing: tokio::sync::Mutex<()>,
}

impl Records {
    pub(crate) fn new(saved: Option<ClusterMap>) -> Self {
        Self { saved: saved.map(Arc::new), ..Self::default() }
    }

    fn read<R: Record>(&self, map: Option<&ClusterMap>) -> (u64, Option<Arc<R>>) {
        let Some(stored) = map.and_then(|map| map.records.get(&R::KIND)) else {
            return (0, Some(Arc::default()));
        };
        let mut all = self.parsed.lock();
        let parsed = all.entry(R::KIND).or_default();
        if parsed.0 != stored.revision {
            let record = serde_json::from_str::<R>(&stored.text).ok();
            *parsed = (stored.revision, record.map(|record| Arc::new(record) as _));
        }
        (parsed.0, parsed.1.clone().and_then(|record| record.downcast().ok()))
    }

    /// An unreadable record looks empty, which must not pass for good news.
    pub(crate) fn warnings(&self) -> Vec<HealthWarning> {
        let warning = |kind: &RecordKind| {
            let message = format!("a control API cannot read the cluster's {}", kind.as_str());
            HealthWarning::new(WarningKind::RecordUnreadable, message, "upgrade all control APIs")
        };
        self.parsed.lock().iter().filter(|(_, it)| it.1.is_none()).map(|it| warning(it.0)).collect()
    }
}

impl Api {
    pub(crate) fn stored<R: Record>(&self) -> Arc<R> {
        let map = self.cluster.map().or_else(|| self.records.saved.clone());
        self.records.read(map.as_deref()).1.unwrap_or_default()
    }

    /// Commits `change`, which runs again after a conflict. When this returns, the map of this
    /// process has the result. The leader also confirms the record behind a refusal.
    pub(crate) async fn change_stored<R: Record, T>(
        &self,
        change: impl Fn(&mut R) -> Result<T, ErrorResponse> + Send + Sync,
    ) -> Result<T, ErrorResponse> {
        let (deadline, noun) = (self.deadline(), R::KIND.as_str());
        let _changing = tokio::time::timeout_at(deadline.0, self.records.changing.lock()).await;
        loop {
            let (expected, before) = self.records.read::<R>(self.cluster.map().as_deref());
            let before = before.ok_or_else(|| {
                ErrorResponse::conflict(format!("cannot read the {noun}: upgrade this control API"))
            })?;
            let mut record = R::clone(&before);
            let answer = change(&mut record);
            let (revision, text) = if answer.is_ok() && record != *before {
                (rand::random::<u64>() | 1, encode(&record)?)
            } else {
                (expected, String::new())
            };
            let kind = R::KIND as u32;
            let request = v1::SetRecordRequest { to: None, kind, expected, revision, text };
            let reply = self.cluster.set_record(MAP_SHARD, deadline.left(), request).await?;
            self.cluster.await_map(reply.version, deadline.left()).await?;
            if reply.is_accepted {
                return answer;
            }
        }
    }
}

fn encode<R: Record>(record: &R) -> Result<String, ErrorResponse> {
    let text = serde_json::to_string(record)
        .map_err(|error| ErrorResponse::new(ProblemType::Internal, error.to_string()))?;
    if text.len() > RECORD_BYTES_MAX {
        let detail = format!("the cluster has no room for more {}: remove one", R::KIND.as_str());
        return Err(ErrorResponse::new(ProblemType::LimitReached, detail));
    }
    Ok(text)
}

/// Checks the name of a repository, job or receiver. It is safe in a URL and in a shell.
pub(crate) fn check_name(field: &str, name: &str) -> Result<(), ErrorResponse> {
    if name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    {
        return Ok(());
    }
    let detail = format!(
        "must have 1 to {NAME_BYTES_MAX} characters of A-Z a-z 0-9 . _ -, and begin with a letter \
         or digit"
    );
    Err(ErrorResponse::invalid(field, detail))
}
