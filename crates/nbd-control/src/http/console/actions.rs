//! Shows the forms, and passes submitted forms to the handlers of the API.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Json};
use nbd_api::{ProblemType, Snapshot, VolumeDetails};
use nbd_console::access_pages::{NO_RECORD, Receipt, ReceiptPage};
use nbd_console::{Action, Bulk, FormPage, FormValues, Frame, PAGE_ROWS, Upkeep, link};
use nbd_health::overview::{leader, members, node_of};
use nbd_rpc::v1;
use serde_json::Map;

use super::bodies::{
    audited, fill_fields, key_header, new_group, new_limits, new_settings, new_snapshot,
    new_volume, object, volume_changes, with_size,
};
use super::common::{html, keep_deleted_seconds, survey, with_health};
use super::values::{Outcome, Submitted, fields, params};
use super::{access, upkeep};
use crate::background::Context;
use crate::http::input::{self, AuditBody, Body, OptionalBody, Params, Segments};
use crate::http::problem::{AuditOutcome, status_and_title};
use crate::http::{
    clones, invitations, naming, nodes, operations, placement, sessions, shards, snapshot_groups,
    snapshots, volumes,
};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;
use crate::service::views::id_text;

/// Shows a form. The query can fill its fields, which the script uses to update the command.
pub(super) async fn form(
    api: Context,
    Extension(frame): Extension<Frame>,
    query: Params,
) -> Result<Response, ErrorResponse> {
    if !frame.may_change {
        let detail = "this token is for reading only: log in with an admin token to make changes";
        return Err(ErrorResponse::new(ProblemType::Forbidden, detail));
    }
    let action = action(&frame, &query)?;
    let mut values = FormValues { key: new_key(), ..FormValues::parse(|name| query.one(name)) };
    if matches!(action, Action::CreateVolume | Action::CloneVolume { .. }) && values.name.is_empty()
    {
        values.name = api.prefix();
    }
    let mut page = blank_page(&api, frame, action, values);
    add_facts(&api, &mut page).await?;
    // The script sends all fields of the form, and a link sends none of these.
    let is_edited = ["iops_limit", "old_labels", "node"].iter().any(|it| query.one(it).is_some())
        || (query.one("name").is_some() && query.one("volume").is_some());
    if !is_edited {
        fill_fields(&mut page);
    }
    Ok(html(&page))
}

/// Makes the change. After a failure, shows the form again with the user's values.
pub(super) async fn submit(
    api: Context,
    Extension(frame): Extension<Frame>,
    Extension(audit_body): Extension<AuditBody>,
    query: Params,
    submitted: Submitted,
) -> Result<Response, ErrorResponse> {
    let (action, fields) = (action(&frame, &query)?, fields(submitted)?);
    let values = FormValues::parse(|name| fields.one(name));
    audit_body.set(&audited(&action, &values));
    let problem = match run(&api, action.clone(), &values, &fields).await {
        Ok(Outcome::Receipt(receipt)) => {
            let next = match receipt {
                // The notice of the result link would say that all processes have confirmed.
                Receipt::Revocation(_) => link::ACCESS.to_owned(),
                Receipt::Invitation(_) | Receipt::Token(_) => action.result_link(&values),
            };
            return Ok(html(&ReceiptPage { frame, receipt, next }));
        }
        Ok(Outcome::Started(id)) => {
            let page = link::with(&action.result_link(&values), &[("id", &id)]);
            return Ok(Redirect::to(&page).into_response());
        }
        Ok(Outcome::Changed) => {
            return Ok(Redirect::to(&action.result_link(&values)).into_response());
        }
        // No other values would help, unless a field names what is missing.
        Err(failure) if failure.is_not_found() && !names_repository(&action) => {
            return Err(failure);
        }
        Err(failure) => failure.problem().clone(),
    };
    let mut page = blank_page(&api, frame, action, values);
    // The key belongs to a change with other values, so it would also fail for every new name.
    if problem.kind == ProblemType::KeyReused {
        page.values.key = new_key();
    }
    // A second wait for the same shard could outlast the connection.
    if problem.kind != ProblemType::Unavailable {
        // The first problem matters more than a failure to describe its background.
        let _ = add_facts(&api, &mut page).await;
    }
    let (status, _) = status_and_title(problem.kind);
    let outcome = Extension(AuditOutcome(problem.detail.clone()));
    page.problem = Some(problem);
    Ok((status, outcome, html(&page)).into_response())
}

const fn names_repository(action: &Action) -> bool {
    matches!(
        action,
        Action::Upkeep(Upkeep::AddJob | Upkeep::EditJob { .. } | Upkeep::BackUp { .. })
    )
}

fn new_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn action(frame: &Frame, query: &Params) -> Result<Action, ErrorResponse> {
    let detail = "the address is incomplete: use the buttons of the console";
    match Action::parse(&frame.path, |name| query.all(name).collect()) {
        None => Err(ErrorResponse::new(ProblemType::Malformed, detail)),
        Some(Action::Bulk { volumes, .. }) if !(1..=PAGE_ROWS).contains(&volumes.len()) => {
            let detail = format!("select 1 to {PAGE_ROWS} volumes in the list first");
            Err(ErrorResponse::new(ProblemType::Malformed, detail))
        }
        Some(action) => Ok(action),
    }
}

fn blank_page(api: &Api, frame: Frame, action: Action, values: FormValues) -> FormPage {
    FormPage {
        frame,
        action,
        values,
        volume: None,
        snapshot: None,
        default_size: api.cluster.config().volumes().default_size.bytes(),
        keep_deleted_seconds: keep_deleted_seconds(api).unwrap_or(0),
        nodes: Vec::new(),
        cautions: Vec::new(),
        problem: None,
    }
}

/// Adds what the user should know before the change.
async fn add_facts(api: &Context, page: &mut FormPage) -> Result<(), ErrorResponse> {
    let (overview, added) = tokio::join!(survey(api), add_subject(api, page));
    page.frame = with_health(page.frame.clone(), api, &overview);
    added
}

/// Adds the facts about what the action changes.
async fn add_subject(api: &Scope, page: &mut FormPage) -> Result<(), ErrorResponse> {
    match &page.action {
        Action::DeleteSnapshot { volume, name, id } => {
            page.snapshot = Some(snapshot(api, volume, name, id).await?)
        }
        Action::GrowVolume { name }
        | Action::LimitVolume { name }
        | Action::EditVolume { name }
        | Action::RenameVolume { name }
        | Action::RollBack { volume: name, .. }
        | Action::TakeSnapshot { volume: name } => {
            page.volume = Some(volume(api, name, None).await?)
        }
        Action::DeleteVolume { name, id } => page.volume = Some(volume(api, name, Some(id)).await?),
        Action::ReplaceReplica { shard, .. } => {
            let shard = input::shard(shard, &api.cluster.shards())?;
            let status = api.cluster.shard(shard, api.list_deadline()).await?;
            let config = api.cluster.config();
            let candidates = match api.cluster.followed_map() {
                Some(map) => map
                    .nodes
                    .iter()
                    .filter(|(_, node)| !node.is_leaving)
                    .map(|(name, _)| name.clone())
                    .collect(),
                None => config.replicas(shard).to_vec(),
            };
            let is_free = |node: &String| {
                members(&status).all(|member| node_of(member) != node)
                    && !status.cordoned.contains(node)
            };
            page.nodes = candidates.iter().map(ToString::to_string).filter(is_free).collect();
        }
        Action::MoveLeader { shard } => {
            let shard = input::shard(shard, &api.cluster.shards())?;
            let status = api.cluster.shard(shard, api.list_deadline()).await?;
            let voters = members(&status).filter(|member| member.voter && member.active);
            page.nodes = voters.map(|member| node_of(member).to_owned()).collect();
            page.nodes.retain(|node| {
                Some(node) != leader(&status).as_ref() && !status.cordoned.contains(node)
            });
        }
        Action::UndeleteVolume { name, id } | Action::PurgeVolume { name, id } => {
            check_deleted(api, name, id).await?
        }
        Action::DrainNode { node } => {
            let asked = params(&[("node", node)]);
            let Json(check) = nodes::check_stop(State(Arc::clone(api)), asked).await?;
            let blockers = check.blockers.iter().filter(|blocker| blocker.hosted);
            page.cautions = blockers.map(|it| format!("without {node}, {}", it.reason)).collect();
        }
        Action::Invite { .. }
        | Action::RemoveInvitation { .. }
        | Action::CreateToken
        | Action::RemoveToken { .. }
        | Action::Revoke { .. } => {
            page.cautions.extend(api.access_record().is_none().then(|| NO_RECORD.to_owned()));
        }
        Action::CreateVolume
        | Action::EndSession { .. }
        | Action::SplitShard { .. }
        | Action::UncordonNode { .. }
        | Action::SetZone { .. }
        | Action::RemoveNode { .. }
        | Action::SetPlacement
        | Action::CloneVolume { .. }
        | Action::FlattenVolume { .. }
        | Action::KeepDeleted
        | Action::Bulk { .. }
        | Action::Upkeep(_)
        | Action::CancelOperation { .. } => {}
    }
    Ok(())
}

/// Finds a volume. If `id` is given, a newer volume with the same name does not count.
async fn volume(api: &Scope, name: &str, id: Option<&str>) -> Result<VolumeDetails, ErrorResponse> {
    let name = Segments(name.to_owned());
    let Json(details) = volumes::get(api.clone(), name, params(&[])).await?;
    match id {
        Some(id) if id != details.volume.id => Err(replaced()),
        _ => Ok(details),
    }
}

/// Finds a snapshot by its id. The names must match, because the form shows them to the user.
async fn snapshot(
    api: &Scope,
    volume: &str,
    name: &str,
    id: &str,
) -> Result<Snapshot, ErrorResponse> {
    let Json(found) = snapshots::get(api.clone(), Segments(id.to_owned()), params(&[])).await?;
    if found.volume == volume && found.name == name {
        return Ok(found);
    }
    Err(ErrorResponse::not_found(
        "the address names another snapshot: use the buttons of the console",
    ))
}

/// The name must match the id, because the form shows it to the user.
async fn check_deleted(api: &Scope, name: &str, id: &str) -> Result<(), ErrorResponse> {
    let (_, volume) = naming::deleted(api, id, api.deadline()).await?;
    let detail = "the address names another volume: use the buttons of the console";
    (volume.name == name).then_some(()).ok_or_else(|| ErrorResponse::not_found(detail))
}

/// Deletes a volume, unless a newer one has its name.
async fn delete(
    api: &Scope,
    name: &str,
    id: &str,
    values: &FormValues,
) -> Result<(), ErrorResponse> {
    let deadline = api.deadline();
    let (shard, volume) = naming::named(api, name, deadline).await?;
    if id_text(volume.id) != id {
        return Err(replaced());
    }
    let FormValues { force, with_snapshots, when_unused, .. } = *values;
    let request =
        v1::DeleteVolumeRequest { force, with_snapshots, when_unused, ..Default::default() };
    naming::delete_found(api, shard, &volume, request, deadline).await
}

/// Changes the volumes in turn, up to the first failure. The form can then be sent again.
async fn run_bulk(
    api: &Scope,
    change: Bulk,
    selected: &[(String, String)],
    values: &FormValues,
) -> Result<(), ErrorResponse> {
    for (done, (id, name)) in selected.iter().enumerate() {
        let (scope, volume, none) = (api.clone(), Segments(name.clone()), params(&[]));
        let result = match change {
            Bulk::Snapshot => {
                let key = key_header(&FormValues {
                    key: format!("{}-{id}", values.key),
                    ..values.clone()
                });
                snapshots::create(scope, volume, none, key, new_snapshot(values)).await.map(drop)
            }
            Bulk::Label => {
                volumes::update(scope, volume, none, volume_changes(values, None)).await.map(drop)
            }
            Bulk::Delete => delete(api, name, id, values)
                .await
                .or_else(|it| if it.is_not_found() { Ok(()) } else { Err(it) }),
        };
        let place =
            || format!("done for {done} of {} volumes, but not for {name:?}", selected.len());
        result.map_err(|error| error.after(&place()))?;
    }
    Ok(())
}

fn replaced() -> ErrorResponse {
    ErrorResponse::not_found("the volume was deleted, and another volume has its name now")
}

async fn run(
    api: &Context,
    action: Action,
    values: &FormValues,
    submitted: &Params,
) -> Result<Outcome, ErrorResponse> {
    let (scope, none) = (api.scope(), params(&[]));
    let new_name = || object([("name", values.name.clone().into())]);
    let node = || object([("node", values.node.clone().into())]);
    let done = match action {
        Action::CreateVolume => {
            volumes::create(scope, none, key_header(values), new_volume(values)).await.map(drop)
        }
        Action::TakeSnapshot { volume } => {
            let body = new_snapshot(values);
            snapshots::create(scope, Segments(volume), none, key_header(values), body)
                .await
                .map(drop)
        }
        Action::DeleteSnapshot { volume, name, id } => {
            snapshot(api, &volume, &name, &id).await?;
            let [force, when_unused] = [values.force, values.when_unused].map(|it| it.to_string());
            let flags = params(&[("force", &force), ("when_unused", &when_unused)]);
            snapshots::delete(scope, Segments(id), flags).await.map(drop)
        }
        Action::GrowVolume { name } => {
            let body = Body(with_size(Map::new(), "size", &values.size));
            volumes::resize(scope, Segments(name), none, body).await.map(drop)
        }
        Action::LimitVolume { name } => {
            volumes::update(scope, Segments(name), none, new_limits(values)).await.map(drop)
        }
        Action::DeleteVolume { name, id } => delete(api, &name, &id, values).await,
        Action::CloneVolume { source } => {
            let body =
                Body(object([("name", values.name.clone().into()), ("source", source.into())]));
            volumes::create(scope, none, key_header(values), body).await.map(drop)
        }
        Action::RollBack { volume, snapshot } => {
            let body =
                Body(object([("snapshot", snapshot.into()), ("force", values.force.into())]));
            clones::rollback(scope, Segments(volume), none, key_header(values), body)
                .await
                .map(drop)
        }
        Action::FlattenVolume { name } => {
            clones::flatten(scope, Segments(name), none).await.map(drop)
        }
        Action::EditVolume { name } => {
            let body = volume_changes(values, Some(&volume(api, &name, None).await?.volume));
            volumes::update(scope, Segments(name), none, body).await.map(drop)
        }
        Action::RenameVolume { name } => {
            naming::rename(scope, Segments(name), none, Body(new_name())).await.map(drop)
        }
        Action::UndeleteVolume { name, id } => {
            check_deleted(api, &name, &id).await?;
            naming::undelete(scope, Segments(id), none, OptionalBody(new_name())).await.map(drop)
        }
        Action::PurgeVolume { name, id } => {
            check_deleted(api, &name, &id).await?;
            naming::purge(scope, Segments(id), none).await.map(drop)
        }
        Action::Bulk { change: Bulk::Snapshot, volumes } if values.together => {
            let body = new_group(&volumes, values);
            snapshot_groups::create(scope, none, key_header(values), body).await.map(drop)
        }
        Action::Bulk { change, volumes } => run_bulk(api, change, &volumes, values).await,
        Action::MoveLeader { shard } => {
            shards::transfer(scope, Segments(shard), none, OptionalBody(node())).await.map(drop)
        }
        Action::EndSession { id, shard } => {
            sessions::end(scope, Segments(id), params(&[("shard", &shard)])).await.map(drop)
        }
        Action::ReplaceReplica { shard, replica } => {
            shards::replace_member(scope, Segments((shard, replica)), none, Body(node()))
                .await
                .map(drop)
        }
        Action::SplitShard { shard } => shards::split(scope, Segments(shard), none).await.map(drop),
        Action::DrainNode { node } => nodes::drain(scope, Segments(node), none).await.map(drop),
        Action::UncordonNode { node } => nodes::clear_cordon(api, &node).await,
        Action::SetZone { node } => {
            let body = Body(object([("zone", values.zone.clone().into())]));
            placement::update_node(scope, Segments(node), none, body).await.map(drop)
        }
        Action::RemoveNode { node } => {
            placement::remove_node(scope, Segments(node), none).await.map(drop)
        }
        Action::SetPlacement | Action::KeepDeleted => {
            placement::update_cluster(scope, none, new_settings(values)?).await.map(drop)
        }
        Action::CancelOperation { id } => {
            operations::cancel(scope, Segments(id), none).await.map(drop)
        }
        Action::RemoveInvitation { id } => {
            invitations::delete(scope, Segments(id), none).await.map(drop)
        }
        Action::Invite { kind } => return access::invite(scope, kind, values).await,
        Action::CreateToken => return access::create_token(scope, values).await,
        Action::RemoveToken { name } => return access::remove_token(scope, name).await,
        Action::Revoke { name } => return access::revoke(scope, name).await,
        Action::Upkeep(change) => return upkeep::run(api.clone(), change, values, submitted).await,
    };
    done.map(|()| Outcome::Changed)
}
