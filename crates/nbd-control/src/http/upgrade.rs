//! Handlers for `/cluster/upgrade`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use nbd_api::{Upgrade, UpgradeBlocker};
use nbd_health::cluster::fan_out;
use nbd_health::overview::Overview;
use nbd_model::{EventKind, FormatLevel, ShardId};
use nbd_rpc::v1;

use super::input::Params;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// The number of blockers that an error names.
const BLOCKERS_NAMED_MAX: usize = 5;

async fn inspect(api: &Api) -> Result<Upgrade, ErrorResponse> {
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    overview.upgrade().ok_or_else(|| ErrorResponse::unavailable("no shard answers"))
}

/// Show the format levels
///
/// Returns the format level of each shard, and the processes that are not ready for a higher level.
#[utoipa::path(
    get, path = "/cluster/upgrade", tag = "cluster", operation_id = "getUpgrade",
    responses((status = 200, description = "The format levels.", body = Upgrade))
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Upgrade>, ErrorResponse> {
    params.none()?;
    inspect(&api).await.map(Json)
}

/// Raise the format level
///
/// Raises all shards to the target level. Earlier releases then refuse the data directories, and
/// this cannot be undone. Changes nothing while a process is not ready. After a 503, some shards
/// may have the new level; repeat the request.
#[utoipa::path(
    post, path = "/cluster/upgrade", tag = "cluster", operation_id = "raiseFormatLevel",
    responses((status = 200, description = "The new format levels.", body = Upgrade))
)]
pub(super) async fn raise(api: Scope, params: Params) -> Result<Json<Upgrade>, ErrorResponse> {
    params.none()?;
    let mut upgrade = inspect(&api).await?;
    refuse_blockers(&upgrade.blockers)?;
    let deadline = api.deadline();
    while upgrade.level < upgrade.target_level {
        let level = upgrade.level + 1;
        let behind = upgrade.shards.iter_mut().filter(|shard| shard.level < Some(level));
        let behind: Vec<ShardId> = behind
            .map(|shard| {
                shard.level = Some(level);
                ShardId(shard.shard)
            })
            .collect();
        let replies = fan_out(behind, |shard| {
            let (cluster, request) = (
                api.cluster.clone(),
                v1::RaiseFormatLevelRequest { to: None, level, only_new_nodes: false },
            );
            async move { cluster.raise_format_level(shard, deadline.left(), request).await }
        });
        replies.await.into_iter().try_for_each(|reply| reply.map(drop))?;
        upgrade.level = level;
        api.record(v1::Event::of(
            EventKind::ClusterUpgraded,
            format!("raised the format level to {level}"),
        ));
        if level > FormatLevel::GROWTH.get() {
            // A split just before the raise has left its new shard at the old level.
            let now = inspect(&api).await?;
            if now.shards.len() > upgrade.shards.len() {
                upgrade = now;
            }
        }
        if level == FormatLevel::CLUSTER_ID.get() {
            api.cluster.await_id(deadline.left()).await;
        }
        if level == FormatLevel::GROWTH.get() {
            // The caller's next request may need the map. The level is raised in any case.
            _ = api.cluster.await_map(0, deadline.left()).await;
        }
    }
    Ok(Json(upgrade))
}

fn refuse_blockers(blockers: &[UpgradeBlocker]) -> Result<(), ErrorResponse> {
    if let Some(silent) = blockers.iter().find(|blocker| blocker.process.is_none()) {
        return Err(ErrorResponse::unavailable(silent.reason.clone()));
    }
    if blockers.is_empty() {
        return Ok(());
    }
    let describe = |UpgradeBlocker { shard, process, reason }: &UpgradeBlocker| {
        format!("{} in shard {shard}: {reason}", process.as_deref().unwrap_or_default())
    };
    let named: Vec<String> = blockers.iter().take(BLOCKERS_NAMED_MAX).map(describe).collect();
    Err(ErrorResponse::conflict(format!("the format level cannot rise yet. {}", named.join("; "))))
}
