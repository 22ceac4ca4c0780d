//! Lists clients, invitations and tokens, and makes the changes that end with a receipt.

use axum::{Extension, Json};
use nbd_api::access::Revoked;
use nbd_api::enrolment::InvitationKind;
use nbd_console::access_pages::{AccessLists, AccessPage, Receipt};
use nbd_console::{FormValues, Frame};

use super::bodies::{new_invitation, new_token};
use super::common::{Answer, html, survey, with_health};
use super::values::{Outcome, params};
use crate::background::Context;
use crate::http::input::Segments;
use crate::http::{ca, invitations, tokens};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

pub(super) async fn page(api: Context, Extension(frame): Extension<Frame>) -> Answer {
    let overview = survey(&api).await;
    let frame = with_health(frame, &api, &overview);
    let lists = if api.access_record().is_some() { Some(lists(&api).await?) } else { None };
    Ok(html(&AccessPage { frame, lists }))
}

pub(super) async fn invite(
    api: Scope,
    kind: InvitationKind,
    values: &FormValues,
) -> Result<Outcome, ErrorResponse> {
    let (_, Json(new)) =
        invitations::create(api, params(&[]), new_invitation(kind, values)?).await?;
    Ok(Outcome::Receipt(Receipt::Invitation(new)))
}

pub(super) async fn create_token(
    api: Scope,
    values: &FormValues,
) -> Result<Outcome, ErrorResponse> {
    let (_, Json(new)) = tokens::create(api, params(&[]), new_token(values)).await?;
    Ok(Outcome::Receipt(Receipt::Token(new)))
}

pub(super) async fn remove_token(api: Scope, name: String) -> Result<Outcome, ErrorResponse> {
    tokens::delete(api, Segments(name), params(&[])).await.map(unless_confirmed)
}

pub(super) async fn revoke(api: Scope, name: String) -> Result<Outcome, ErrorResponse> {
    ca::revoke(api, Segments(name), params(&[])).await.map(unless_confirmed)
}

async fn lists(api: &Scope) -> Result<AccessLists, ErrorResponse> {
    Ok(AccessLists {
        certificates: ca::list(api.clone(), params(&[])).await?.0.certificates,
        invitations: invitations::list(api.clone(), params(&[])).await?.0.items,
        tokens: tokens::list(api.clone(), params(&[])).await?.0.items,
    })
}

fn unless_confirmed(Json(revoked): Json<Revoked>) -> Outcome {
    let is_confirmed = revoked.unconfirmed.is_empty() && revoked.silent.is_empty();
    if is_confirmed { Outcome::Changed } else { Outcome::Receipt(Receipt::Revocation(revoked)) }
}
