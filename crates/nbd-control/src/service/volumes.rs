//! Finds a volume by its name, or volumes by their labels.

use nbd_access::{Labels, Permission};
use nbd_health::cluster::CallError;
use nbd_health::paging::{Merged, merge_shards};
use nbd_model::ShardId;
use nbd_rpc::v1;

use super::problem::{ErrorResponse, incomplete};
use super::redirects;
use super::scope::Scope;
use super::state::{Api, Deadline};

/// Finds a volume that the caller manages.
pub(crate) async fn find(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, v1::GetVolumeReply), ErrorResponse> {
    look_up(api, name, Permission::Manage, deadline, false).await
}

/// Finds a volume that the request does not change, even if the shard of its name is down.
pub(crate) async fn find_with(
    api: &Scope,
    name: &str,
    needed: Permission,
    deadline: Deadline,
) -> Result<(ShardId, v1::GetVolumeReply), ErrorResponse> {
    look_up(api, name, needed, deadline, true).await
}

/// Finds a volume's id, for calls that change it.
pub(crate) async fn id_of(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, u64), ErrorResponse> {
    let (shard, reply) = find(api, name, deadline).await?;
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    Ok((shard, volume.id))
}

/// One page of the volumes with this prefix and these labels, ordered by name.
pub(crate) async fn labelled(
    api: &Api,
    prefix: &str,
    labels: &nbd_api::Labels,
    after: Option<String>,
    limit: usize,
) -> Result<Merged<(ShardId, v1::Volume)>, CallError> {
    let request = v1::ListVolumesRequest {
        prefix: prefix.to_owned(),
        labels: labels.clone().into_iter().collect(),
        order: v1::VolumeOrder::Name.into(),
        ..v1::ListVolumesRequest::default()
    };
    let name = |(_, volume): &(ShardId, v1::Volume)| volume.name.clone();
    merge_shards(&api.cluster, None, limit, after, name, |route, after: Option<String>, limit| {
        let (cluster, time) = (api.cluster.clone(), api.list_deadline());
        let after = after.map(|name| v1::VolumePosition { name, value: 0 });
        let request = v1::ListVolumesRequest { after, limit, ..request.clone() };
        async move {
            let shard = route.shard;
            let reply = cluster.list_volumes(route, time, request).await?;
            Ok((Vec::from_iter(reply.volumes.into_iter().map(|it| (shard, it))), reply.more))
        }
    })
    .await
}

/// Hides a volume of another project. It asks no shard, whose delay could reveal the volume.
pub(crate) fn check_managed(api: &Scope, name: &str) -> Result<(), ErrorResponse> {
    if api.caller.manages(name) { Ok(()) } else { Err(unknown(name)) }
}

pub(crate) fn unknown(name: &str) -> ErrorResponse {
    ErrorResponse::not_found(format!("there is no volume {name:?}"))
}

/// Finds a volume by its name. Without the permission `needed`, it looks like a missing one.
async fn look_up(
    api: &Scope,
    name: &str,
    needed: Permission,
    deadline: Deadline,
    may_search: bool,
) -> Result<(ShardId, v1::GetVolumeReply), ErrorResponse> {
    if needed == Permission::Manage {
        check_managed(api, name)?;
    }
    let is_allowed = |reply: &v1::GetVolumeReply| {
        let labels = Labels::from_iter(reply.volume.iter().flat_map(|it| it.labels.clone()));
        api.caller.permission(name, &labels) >= needed
    };
    let request = v1::GetVolumeRequest { name: name.to_owned(), ..Default::default() };
    let ask = |route| api.cluster.get_volume(route, deadline.left(), request.clone());
    let found = if may_search {
        redirects::by_name_or_search(api, name, ask).await
    } else {
        redirects::by_name(api, name, ask).await
    };
    match found {
        Ok((shard, reply)) if is_allowed(&reply) => Ok((shard, reply)),
        Ok(_) | Err(CallError::NotFound { .. } | CallError::Invalid { .. }) => Err(unknown(name)),
        Err(error) => Err(error.into()),
    }
}
