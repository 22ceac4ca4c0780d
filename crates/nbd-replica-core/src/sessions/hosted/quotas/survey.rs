//! Asks the leaders of all shards what a project has.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use nbd_front::{BoxFuture, GroupStopped, RunError};
use nbd_model::quota::Amount;
use nbd_model::{ShardId, ShardOrigin};
use nbd_service::tasks::TaskSet;
use tokio::time::timeout;

use super::locks::Key;
use super::{HostedShard, NotAdmitted};

/// Shorter than one attempt of the control API, so that the user learns which shard is down.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// What a project has in one shard.
#[derive(Debug)]
pub struct ProjectPart {
    pub applied: Amount,
    /// What the leader is about to add. `applied` may include it already.
    pub pending: Amount,
    /// The shards that were split from this one, at the instant of `applied`.
    pub splits: Vec<ShardOrigin>,
}

/// Reaches the leaders of other shards.
pub trait OtherShards: fmt::Debug + Send + Sync {
    /// Gets [`HostedShard::project_part`] from the leader of `shard`. Tries until it is dropped.
    fn project_part<'a>(&'a self, shard: ShardId, project: &'a str) -> BoxFuture<'a, ProjectPart>;
}

impl HostedShard {
    /// Includes each growth that was pending before the call, and can still take effect.
    pub async fn project_part(&self, project: &str) -> Result<ProjectPart, RunError> {
        // The order matters. A growth that is no longer pending is applied after the barrier, or
        // never.
        let key = Key::Project(self.group.shard(), project.to_owned());
        let pending = self.hosting.quota_locks.pending(&key);
        self.group.barrier().await?;
        Ok(ProjectPart { pending, ..self.applied_part(project) })
    }

    fn applied_part(&self, project: &str) -> ProjectPart {
        let (applied, lineage) = self.group.reader().project_amount(project);
        let splits = lineage.splits().iter().map(|split| split.origin).collect();
        ProjectPart { applied, pending: Amount::ZERO, splits }
    }

    /// The parts of all shards, without the caller's own growth. Follows the splits that the
    /// answers name, so each volume counts once, however old the map is.
    pub(super) async fn survey(
        &self,
        project: &str,
    ) -> Result<BTreeMap<ShardId, ProjectPart>, NotAdmitted> {
        let settings = &self.hosting.settings;
        let (mut parts, mut calls) = (BTreeMap::new(), TaskSet::new());
        for root in 0..settings.shard_count.get() {
            calls.spawn(self.part_in(ShardId(root), project.to_owned()));
        }
        while let Some(answer) = calls.join_next().await {
            let (shard, part) = answer.map_err(|_| RunError::Stopped(GroupStopped))??;
            for origin in &part.splits {
                settings.live.learn_split(*origin);
                calls.spawn(self.part_in(origin.shard, project.to_owned()));
            }
            parts.insert(shard, part);
        }
        Ok(parts)
    }

    fn part_in(
        &self,
        shard: ShardId,
        project: String,
    ) -> impl Future<Output = Result<(ShardId, ProjectPart), NotAdmitted>> + Send + use<> {
        let own = (shard == self.group.shard()).then(|| self.applied_part(&project));
        let others = Arc::clone(&self.hosting.other_shards);
        async move {
            let part = match own {
                Some(part) => Ok(part),
                None => timeout(ANSWER_MAX, others.project_part(shard, &project)).await,
            };
            part.map(|part| (shard, part)).map_err(|_| NotAdmitted::Unchecked { project, shard })
        }
    }
}
