//! Handlers for `/cluster/restart`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use nbd_api::restart::{RestartMachine, RestartOrdered, RestartStatus, RunningProcess};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::overview::Overview;
use nbd_model::EventKind;
use nbd_rpc::v1::{self, Event};

use super::input::{Body, Params};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::{Api, now_ms};

/// An order arrives within seconds. The rest of this time allows for clocks that differ.
const ORDER_LIFETIME_MS: u64 = 5 * 60 * 1000;

/// Show what can restart
///
/// Lists the processes of the machines that `nbdctl init` and `nbdctl join` have set up, and what
/// prevents a restart now.
#[utoipa::path(
    get, path = "/cluster/restart", tag = "cluster", operation_id = "getRestart",
    responses((status = 200, description = "The machines.", body = RestartStatus))
)]
pub(super) async fn status(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<RestartStatus>, ErrorResponse> {
    params.none()?;
    Ok(Json(survey(&api).await))
}

/// Restart a machine
///
/// Its node, load balancer and control API stop, and their supervisor starts the installed program.
/// The restart has ended once all three have new instances. Fails while a shard is degraded, or a
/// machine restarts. Needs format level 7.
#[utoipa::path(
    post, path = "/cluster/restart", tag = "cluster", operation_id = "restartMachine",
    request_body(content = RestartMachine, description = "The machine."),
    responses((status = 200, description = "The order is recorded.", body = RestartOrdered))
)]
pub(super) async fn order(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<RestartOrdered>, ErrorResponse> {
    params.none()?;
    let [machine, instance] = ["machine", "instance"].map(|name| {
        let text = fields.text(name, 0..=usize::MAX);
        fields.required(name, text)
    });
    let request = RestartMachine { machine, instance, force: fields.flag("force") };
    fields.finish()?;
    let order = checked_order(&survey(&api).await, &request).map_err(ErrorResponse::conflict)?;
    let changed = api.cluster.order_restart(MAP_SHARD, api.deadline().left(), order).await?;
    let message = format!("ordered machine {} to restart", request.machine);
    api.record(Event::of(EventKind::RestartOrdered, message).of_node(&request.machine));
    Ok(Json(RestartOrdered { map_version: changed.version }))
}

async fn survey(api: &Api) -> RestartStatus {
    let overview = Overview::of_all(&api.cluster, api.list_deadline());
    let (overview, controls) = tokio::join!(overview, api.control_processes());
    let controls = controls.into_iter().map(|(machine, answer)| {
        let process =
            answer.map(|it| RunningProcess { instance: it.instance, version: it.version });
        (machine, process.ok())
    });
    overview.restart_status(&controls.collect())
}

fn checked_order(
    status: &RestartStatus,
    request: &RestartMachine,
) -> Result<v1::OrderRestartRequest, String> {
    let name = &request.machine;
    let machine = status.machines.iter().find(|it| it.machine == *name).ok_or_else(|| {
        format!("`nbdctl init` and `join` have set up no machine {name:.64}: restart it by hand")
    })?;
    if let Some(blocker) = status.blockers.first() {
        return Err(format!("{blocker}: see `nbdctl health`"));
    }
    if let Some(volume) = status.outdated_clients.first().filter(|_| !request.force) {
        return Err(format!(
            "the client of volume {volume} cannot reconnect: set force to stop it"
        ));
    }
    if let Some(shard) = status.small_shards.first().filter(|_| !request.force) {
        return Err(format!("shard {shard} has fewer than three voters: set force to pause it"));
    }
    if machine.node.as_ref().is_none_or(|node| node.instance != request.instance) {
        return Err(format!("node {name} has another instance, so it has restarted already"));
    }
    let [node, balancer, control] =
        [&machine.node, &machine.balancer, &machine.control].map(|process| {
            process.as_ref().and_then(|it| it.instance.parse::<u64>().ok()).unwrap_or(0)
        });
    Ok(v1::OrderRestartRequest {
        to: None,
        machine: name.clone(),
        node,
        balancer,
        control,
        expires_ms: now_ms() + ORDER_LIFETIME_MS,
        force: request.force,
    })
}
