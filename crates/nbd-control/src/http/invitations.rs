//! The handlers for `/invitations`.

use axum::Json;
use axum::http::StatusCode;
use nbd_api::Page;
use nbd_api::enrolment::{CreateInvitation, Invitation, InvitationKind, NewInvitation};
use nbd_ca::JoinToken;
use nbd_model::{ClusterId, EventKind};
use nbd_rpc::v1::Event;

use super::input::{Body, Fields, Params, Segments};
use crate::limits::INVITATION_SECONDS_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// Invite a machine or client
///
/// Returns the token for `nbdctl join`. A machine that joins gets the CA's key.
#[utoipa::path(
    post, path = "/invitations", tag = "access", operation_id = "createInvitation",
    request_body = CreateInvitation,
    responses((status = 201, description = "The invitation.", body = NewInvitation))
)]
pub(super) async fn create(
    api: Scope,
    params: Params,
    Body(fields): Body,
) -> Result<(StatusCode, Json<NewInvitation>), ErrorResponse> {
    params.none()?;
    let wish = parse(fields)?;
    let mut addresses = api.managed_record()?.addresses().api;
    // The token has room for some only, and this machine is known to run.
    let own = api.tls.as_ref().and_then(|tls| tls.policy().renew);
    addresses.sort_by_key(|address| own != Some(format!("https://{address}")));
    let cluster_id =
        api.cluster.map().and_then(|map| map.cluster).map_or([0; 16], ClusterId::to_bytes);
    let token =
        JoinToken { kind: wish.kind, cluster_id, addresses, pin: [0; 32], secret: rand::random() };
    let who = wish
        .name
        .as_ref()
        .map_or_else(|| "machines".to_owned(), |name| format!("{} {name}", wish.kind.as_str()));
    let new = api.change_access(move |record, _| Ok(record.invite(&wish, token.clone())?)).await?;
    api.record(Event::of(
        EventKind::InvitationCreated,
        format!("invited {who} (invitation {})", new.id),
    ));
    Ok((StatusCode::CREATED, Json(new)))
}

fn parse(mut fields: Fields) -> Result<CreateInvitation, ErrorResponse> {
    let kind = fields.typed("kind", "machine, client or admin");
    let wish = CreateInvitation {
        kind: fields.required("kind", kind.map(Some)).unwrap_or(InvitationKind::Machine),
        name: fields.text("name", 1..=64),
        project: fields.project().map(|project| project.to_string()),
        seconds: fields.count("seconds", 1..=INVITATION_SECONDS_MAX),
        uses: fields.count("uses", 1..=256),
        replace: fields.flag("replace"),
    };
    let is_machine = wish.kind == InvitationKind::Machine;
    if !is_machine || wish.replace {
        fields.required("name", wish.name.clone());
    }
    if is_machine && wish.project.is_some() {
        fields.reject("/project", "a machine serves all projects");
    }
    if wish.name.is_some() && wish.uses > Some(1) {
        fields.reject("/uses", "an invitation with a name has one use");
    }
    fields.finish().map(|()| wish)
}

/// List invitations
///
/// Lists those that can still be used, without their tokens.
#[utoipa::path(
    get, path = "/invitations", tag = "access", operation_id = "listInvitations",
    responses((status = 200, description = "All open invitations.", body = Page<Invitation>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<Invitation>>, ErrorResponse> {
    params.none()?;
    Ok(Json(Page {
        items: api.managed_record()?.invitations(),
        next: None,
        missing_shards: Vec::new(),
    }))
}

/// Remove an invitation
///
/// Those who have joined with it keep their certificates.
#[utoipa::path(
    delete, path = "/invitations/{id}", tag = "access", operation_id = "deleteInvitation",
    params(("id" = String, Path, description = "The invitation's ID.")),
    responses((status = 204, description = "Nobody can use it any more."))
)]
pub(super) async fn delete(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    api.managed_record()?;
    let message = format!("removed the invitation {id}");
    if !api.change_access(move |record, _| Ok(record.remove_invitation(&id))).await? {
        return Err(ErrorResponse::not_found(
            "no invitation has this ID: see `nbdctl invite list`",
        ));
    }
    api.record(Event::of(EventKind::InvitationRemoved, message));
    Ok(StatusCode::NO_CONTENT)
}
