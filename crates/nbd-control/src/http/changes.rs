//! The handler for `/snapshots/{id}/changes`.

use axum::Json;
use nbd_api::{ChangedRange, Changes, RangeKind};
use nbd_health::cluster::CallError;
use nbd_model::limits::CHUNK_BYTES;
use nbd_rpc::v1;

use super::input::{Params, Segments};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::snapshots::{find, own_id};

fn in_different_shards() -> ErrorResponse {
    ErrorResponse::conflict(
        "the snapshots are in different shards: compare snapshots of one volume or its clones",
    )
}

/// List the changed ranges of a snapshot
///
/// The ranges include every byte that differs from the snapshot `since`, and can include more.
/// Without `since`, they are the ranges that have data. Repeat the request until `next` is null. A
/// node of an earlier release causes the problem `upgrade-required`.
#[utoipa::path(
    get, path = "/snapshots/{id}/changes", tag = "snapshots", operation_id = "listSnapshotChanges",
    params(
        ("id" = String, Path, description = "The snapshot's id: 16 hexadecimal digits."),
        ("since" = Option<String>, Query, description =
            "The id of an older or newer snapshot in the same shard. It has zeroes past its end."),
        ("from" = Option<u64>, Query, format = "uint64", description =
            "The first byte to compare: 0, or `next` of the previous page.", multiple_of = 65536),
    ),
    responses((status = 200, description = "A page of ranges.", body = Changes))
)]
pub(super) async fn list(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<Json<Changes>, ErrorResponse> {
    params.only(&["since", "from"], &[])?;
    let from = params.one("from").unwrap_or("0").parse::<u64>().ok();
    let from = from.filter(|from| from.is_multiple_of(CHUNK_BYTES)).ok_or_else(|| {
        ErrorResponse::malformed("from", format!("must be 0 or a multiple of {CHUNK_BYTES}"))
    })?;
    let (shard, snapshot) = own_id(&api, &id).await?;
    let since = match params.one("since") {
        Some(since) => Some(own_id(&api, since).await?),
        None => None,
    };
    let all = api.cluster.shards();
    if since.is_some_and(|(other, _)| all.root_of(other) != all.root_of(shard)) {
        return Err(in_different_shards());
    }
    let since = since.map(|(_, id)| id);
    let request = v1::ListChangesRequest { target: None, snapshot, since, from };
    let reply = api.cluster.list_changes(shard, api.cluster.deadline(), request).await;
    // After a split, the ids no longer show that two snapshots are in one shard.
    if let (Err(CallError::NotFound { .. }), Some(since)) = (&reply, params.one("since"))
        && find(&api, &id).await?.0 != find(&api, since).await?.0
    {
        return Err(in_different_shards());
    }
    let reply = reply?;
    let ranges =
        reply.ranges.into_iter().map(|v1::ChangedRange { offset, length, is_zero }| ChangedRange {
            offset,
            length,
            kind: if is_zero { RangeKind::Zero } else { RangeKind::Data },
        });
    Ok(Json(Changes { ranges: ranges.collect(), next: reply.next }))
}
