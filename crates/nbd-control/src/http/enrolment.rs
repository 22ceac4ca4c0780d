//! The two handlers that `nbdctl join` calls. Anybody can reach them.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use nbd_api::enrolment::{Enrol, Enrolled, NewMachine, PublicCa, Secret};
use nbd_api::{ProblemType, Timestamp};
use nbd_ca::AccessRecord;
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::overview::Overview;
use nbd_model::cluster_map::DiskName;
use nbd_model::{ClusterMap, EventKind, NodeName};
use nbd_rpc::v1::Event;
use nbd_service::http::Encrypted;
use nbd_service::workers::run_blocking;

use super::balancers;
use super::input::{Body, Params};
use crate::service::access::{check_majorities, no_record, trusts_any};
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

const NEEDS_DATA: &str = "this invitation was made without a leader of shard 0, so it admits the \
    machine only with its data: mount its data disk, and name that with --data-dir";

/// Show the CA
///
/// Needs HTTPS, but no token. The caller compares a certificate with the hash in its invitation.
#[utoipa::path(
    get, path = "/ca", tag = "access", operation_id = "getCa",
    responses((status = 200, description = "The trusted CAs.", body = PublicCa))
)]
pub(super) async fn public_ca(
    State(api): State<Arc<Api>>,
    encrypted: Option<Extension<Encrypted>>,
    params: Params,
) -> Result<Json<PublicCa>, ErrorResponse> {
    params.none()?;
    let record = record(&api, encrypted.is_some())?;
    let mut certificates = record.ca_certificates();
    // The machines that return after a loss of the CA need the new one, which the map still lacks.
    if let Some(ca) = api.ca.clone()
        && api.tls.as_ref().is_some_and(|tls| !trusts_any(tls, &record))
        && let Some(copy) = run_blocking(move || ca.shared_copy()).await?
    {
        certificates = copy.ca_certificates();
    }
    Ok(Json(PublicCa { certificates, time: Timestamp::now() }))
}

/// Join the cluster
///
/// Certifies the keys of an invited machine or client. Needs HTTPS, but no token. A repeat with the
/// same keys costs no use. The limits are 8 KiB, and 10 requests in a second. A known machine
/// that brings its data directory needs no leader of shard 0.
#[utoipa::path(
    post, path = "/enrol", tag = "access", operation_id = "enrol",
    request_body = Enrol,
    responses((status = 200, description = "The certificates.", body = Enrolled))
)]
pub(super) async fn enrol(
    State(api): State<Arc<Api>>,
    encrypted: Option<Extension<Encrypted>>,
    params: Params,
    body: Result<Body, ErrorResponse>,
) -> Result<Json<Enrolled>, ErrorResponse> {
    params.none()?;
    let (record, request) = (record(&api, encrypted.is_some())?, body.and_then(parse));
    let is_local = match (&request, api.ca.clone()) {
        (Ok(Enrol { secret, .. }), Some(ca)) if !record.knows_invitation(secret) => {
            let secret = secret.clone();
            run_blocking(move || ca.has_invited_alone(&secret)).await
        }
        _ => false,
    };
    let is_invited =
        is_local || request.as_ref().is_ok_and(|it| record.knows_invitation(&it.secret));
    api.count_enrolment(is_invited)?;
    let (request, map) = (request?, api.cluster.map().unwrap_or_default());
    let returns = request.machine.as_ref().is_some_and(|machine| brings_data(machine, &map));
    let (mut enrolled, is_new) = match &request.machine {
        _ if is_local && returns => enrol_alone(&api, &record, request).await?,
        _ if is_local => return Err(ErrorResponse::conflict(NEEDS_DATA)),
        None => commit(&api, request, 0).await?,
        Some(_) => match api.cluster.shard(MAP_SHARD, api.cluster.deadline()).await {
            Ok(shard) => commit(&api, request, shard.format_level).await?,
            Err(_) if returns && is_invited => enrol_alone(&api, &record, request).await?,
            Err(error) => return Err(error.into()),
        },
    };
    let name = &enrolled.name;
    let event = if let Some(grant) = &mut enrolled.machine {
        grant.sealing_key = api.sealer.secret();
        grant.nodes =
            api.cluster.config().nodes().iter().map(|it| it.addresses.grpc.to_string()).collect();
        Event::of(EventKind::MachineJoined, format!("machine {name} got its certificates"))
            .of_node(name)
    } else {
        Event::of(EventKind::ClientJoined, format!("client {name} got its certificate"))
    };
    if is_new {
        api.record_as(String::new(), event);
    }
    if enrolled.machine.is_none() {
        enrolled.nbd = balancers::of_record(&api, &record, None).await?.nbd;
    }
    if enrolled.token.is_some() {
        api.await_peers().await;
    }
    Ok(Json(enrolled))
}

/// Returns the answer, and whether the request is no repeat. `level` is that of the cluster.
async fn commit(api: &Api, request: Enrol, level: u32) -> Result<(Enrolled, bool), ErrorResponse> {
    let config = api.cluster.config();
    let replaces = request
        .machine
        .as_ref()
        .is_some_and(|it| config.nodes().iter().any(|node| is_disk_of(&node.name, it)));
    let overview = if replaces {
        Overview::of_all(&api.cluster, api.list_deadline()).await
    } else {
        Overview::default()
    };
    let map = api.cluster.map().unwrap_or_default();
    let changed = api.change_access(move |record, ca| {
        let before = record.invitations();
        let enrolled = record.enrol(ca, &request)?;
        if let Some(machine) = &request.machine {
            check_level(machine, level)?;
            check_not_removed(machine, &map)?;
        }
        // If this answer is lost, the cluster must still be able to repeat it.
        check_majorities(&overview, |_, tls| record.is_revoked(&tls.serial))?;
        Ok((enrolled, record.invitations() != before))
    });
    changed.await
}

/// Like [`commit`], but only in this machine's copy of the record. The upkeep merges it later.
async fn enrol_alone(
    api: &Api,
    record: &Arc<AccessRecord>,
    request: Enrol,
) -> Result<(Enrolled, bool), ErrorResponse> {
    let (ca, record) = (api.authority()?, Arc::clone(record));
    Ok((run_blocking(move || ca.enrol_alone(&record, &request)).await?, true))
}

/// Whether `machine` has the data directory with which one of its nodes is in the map.
fn brings_data(machine: &NewMachine, map: &ClusterMap) -> bool {
    let mut own = map.nodes.iter().filter(|(name, _)| is_disk_of(name, machine));
    own.any(|(_, node)| Some(node.directory) == data_directory(machine))
}

fn is_disk_of(node: &NodeName, machine: &NewMachine) -> bool {
    DiskName::of_node(node.as_str(), &machine.name).is_some()
}

fn data_directory(machine: &NewMachine) -> Option<u128> {
    u128::from_str_radix(machine.data_directory.as_ref()?, 16).ok()
}

pub(super) fn record(api: &Api, is_encrypted: bool) -> Result<Arc<AccessRecord>, ErrorResponse> {
    if !is_encrypted {
        return Err(ErrorResponse::new(ProblemType::TlsRequired, "a join needs HTTPS"));
    }
    api.access_record().ok_or_else(|| match api.cluster.map() {
        Some(_) => no_record(),
        None => ErrorResponse::unavailable("this control API has no cluster map yet"),
    })
}

fn parse(Body(mut fields): Body) -> Result<Enrol, ErrorResponse> {
    let secret = fields.text("secret", 0..=usize::MAX);
    let requests = fields.typed("requests", "a list of signing requests");
    let request = Enrol {
        secret: Secret(fields.required("secret", secret)),
        requests: fields.required("requests", requests),
        machine: fields.typed("machine", "an object with name, hosts, nbd, api and level_max"),
    };
    fields.finish().map(|()| request)
}

fn check_level(machine: &NewMachine, level: u32) -> Result<(), ErrorResponse> {
    if machine.level_max >= level {
        return Ok(());
    }
    Err(ErrorResponse::conflict(format!(
        "the cluster has format level {level}, and this release supports only {}: install the \
         cluster's release, and repeat the command",
        machine.level_max
    )))
}

/// The node would be refused at its start, but by then its name and the invitation would be used.
fn check_not_removed(machine: &NewMachine, map: &ClusterMap) -> Result<(), ErrorResponse> {
    let own = data_directory(machine);
    let Some((node, _)) = map.removed.iter().find(|(_, directory)| Some(*directory) == own) else {
        return Ok(());
    };
    if map
        .nodes
        .keys()
        .any(|it| it != node && DiskName::of_node(it.as_str(), &machine.name).is_some())
    {
        return Err(ErrorResponse::conflict(format!(
            "the cluster has removed disk {node}, but needs the machine's other disks: unmount \
             that disk, and repeat the command"
        )));
    }
    Err(ErrorResponse::conflict(
        "this machine has the data of a removed node: run `nbdctl leave --delete-data --force`, \
         or give --data-dir an empty directory",
    ))
}
