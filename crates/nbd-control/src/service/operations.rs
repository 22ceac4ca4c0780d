//! Finds an operation by its id, for a caller.

use nbd_api::Operation;
use nbd_health::operations::{OperationId, flatten};
use nbd_health::overview::Overview;

use super::problem::ErrorResponse;
use super::scope::Scope;
use super::volumes::find;

/// Parses `id` and derives the operation's current state from the cluster.
pub(crate) async fn fetch_operation(
    api: &Scope,
    id: &str,
) -> Result<(OperationId, Operation), ErrorResponse> {
    let unknown = || ErrorResponse::not_found(format!("there is no operation {id:?}"));
    let parsed: OperationId = id.parse().map_err(|_| unknown())?;
    if let OperationId::Flatten { volume } = &parsed {
        let operation = flatten_operation(api, volume).await?;
        return Ok((parsed, operation));
    }
    if api.caller.project.is_some() {
        return Err(unknown());
    }
    let overview = match parsed.shard() {
        Some(shard) if !api.cluster.shards().contains(shard) => return Err(unknown()),
        Some(shard) => Overview::of(&api.cluster, [shard], api.cluster.deadline()).await,
        None => Overview::with_plan(&api.cluster, api.list_deadline()).await,
    };
    let operation = overview.operation(&parsed)?.ok_or_else(unknown)?;
    Ok((parsed, operation))
}

/// Derives the state of the operation that flattens the volume `name`.
async fn flatten_operation(api: &Scope, name: &str) -> Result<Operation, ErrorResponse> {
    match find(api, name, api.deadline()).await {
        Ok((shard, reply)) => Ok(flatten::of_volume(shard, name, reply.parent.as_ref())),
        Err(error) if error.is_not_found() => Ok(flatten::of_missing_volume(name)),
        Err(error) => Err(error),
    }
}
