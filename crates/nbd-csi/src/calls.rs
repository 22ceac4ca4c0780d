//! Runs the calls of the controller and the node, which block, on threads of their own.

use std::sync::Arc;

use nbd_mount::{Busy, Guard};
use nbd_service::tasks::spawn_on_pool;
use tonic::{Request, Response, Result, Status};
use tracing::warn;

use crate::controller::Controller;
use crate::node::Node;
use crate::v1::{self, controller_server, group_controller_server, node_server};

/// Keeps other calls away from a volume or snapshot.
pub(crate) fn lock<'a>(busy: &'a Busy, id: &str) -> Result<Guard<'a>> {
    let running = || Status::aborted(format!("another call for {id:?} is running: try again"));
    busy.try_lock(id).ok_or_else(running)
}

/// The work continues if the caller leaves, and keeps its lock until it ends.
async fn run<R: Send + 'static>(
    call: &'static str,
    work: impl FnOnce() -> Result<R> + Send + 'static,
) -> Result<Response<R>> {
    let logged = move || work().inspect_err(|status| log_failure(call, status));
    let ended = spawn_on_pool(Box::new(logged)).await;
    ended.map_err(|_| Status::unavailable("the driver is stopping"))?.map(Response::new)
}

fn log_failure(call: &str, status: &Status) {
    warn!(call, code = ?status.code(), reason = status.message(), "call failed");
}

/// Implements each call of a generated service by a blocking method.
macro_rules! serve {
    ($api:path => $service:ty; $($call:ident($input:ident) -> $reply:ident = $by:ident;)*) => {
        impl $api for Arc<$service> {
            $(async fn $call(&self, request: Request<v1::$input>) -> Result<Response<v1::$reply>> {
                let service = Self::clone(self);
                run(stringify!($call), move || <$service>::$by(&service, request.get_ref())).await
            })*
        }
    };
}

serve! {
    controller_server::Controller => Controller;
    controller_get_capabilities(ControllerGetCapabilitiesRequest)
        -> ControllerGetCapabilitiesResponse = capabilities;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse = create;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = delete;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest)
        -> ValidateVolumeCapabilitiesResponse = validate;
    controller_expand_volume(ControllerExpandVolumeRequest)
        -> ControllerExpandVolumeResponse = expand;
    controller_modify_volume(ControllerModifyVolumeRequest)
        -> ControllerModifyVolumeResponse = modify;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = create_snapshot;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = delete_snapshot;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = list_snapshots;
}

serve! {
    group_controller_server::GroupController => Controller;
    group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest)
        -> GroupControllerGetCapabilitiesResponse = group_capabilities;
    create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest)
        -> CreateVolumeGroupSnapshotResponse = create_group;
    delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest)
        -> DeleteVolumeGroupSnapshotResponse = delete_group;
    get_volume_group_snapshot(GetVolumeGroupSnapshotRequest)
        -> GetVolumeGroupSnapshotResponse = get_group;
}

serve! {
    node_server::Node => Node;
    node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse = capabilities;
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse = info;
    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse = stage;
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse = unstage;
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse = publish;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse = unpublish;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse = stats;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse = expand;
}
