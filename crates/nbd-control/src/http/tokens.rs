//! The handlers for `/tokens`. They do not see the tokens of `--token-file`.

use axum::Json;
use axum::http::StatusCode;
use nbd_api::Page;
use nbd_api::access::{CreateToken, ListedToken, NewToken, Revoked, TokenRole};
use nbd_model::EventKind;
use nbd_rpc::v1::Event;

use super::input::{Body, Params, Segments};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// Create a token
///
/// Every control API accepts it. The cluster keeps only its hash.
#[utoipa::path(
    post, path = "/tokens", tag = "access", operation_id = "createToken",
    request_body = CreateToken,
    responses((status = 201, description = "The token.", body = NewToken))
)]
pub(super) async fn create(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<(StatusCode, Json<NewToken>), ErrorResponse> {
    params.none()?;
    let (name, project) = (fields.text("name", 1..=64), fields.project());
    let role = fields.typed("role", "reader or admin");
    let role = fields.required("role", role.map(Some)).unwrap_or(TokenRole::Reader);
    let new = NewToken { name: fields.required("name", name), token: nbd_ca::new_secret() };
    fields.finish()?;
    api.managed_record()?;
    let NewToken { name, token } = new.clone();
    let message = format!("created the {} token {name}", role.as_str());
    api.change_access(move |record, _| {
        Ok(record.add_token(&name, role, project.clone(), &token)?)
    })
    .await?;
    api.record(Event::of(EventKind::TokenCreated, message));
    api.await_peers().await;
    Ok((StatusCode::CREATED, Json(new)))
}

/// List tokens
///
/// Lists the cluster's tokens, without their secrets.
#[utoipa::path(
    get, path = "/tokens", tag = "access", operation_id = "listTokens",
    responses((status = 200, description = "All valid tokens.", body = Page<ListedToken>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<ListedToken>>, ErrorResponse> {
    params.none()?;
    Ok(Json(Page { items: api.managed_record()?.tokens(), next: None, missing_shards: Vec::new() }))
}

/// Remove a token
///
/// Waits some seconds for the running processes to confirm. Safe to repeat.
#[utoipa::path(
    delete, path = "/tokens/{name}", tag = "access", operation_id = "deleteToken",
    params(("name" = String, Path, description = "The token's name.")),
    responses((status = 200, description = "The token is removed.", body = Revoked))
)]
pub(super) async fn delete(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Revoked>, ErrorResponse> {
    params.none()?;
    let was_valid = api.managed_record()?.tokens().iter().any(|token| token.name == name);
    let message = format!("removed the token {name}");
    if !api.change_access(move |record, _| Ok(record.remove_token(&name))).await? {
        return Err(ErrorResponse::not_found("no token has this name: see `nbdctl token list`"));
    }
    if was_valid {
        api.record(Event::of(EventKind::TokenRemoved, message));
    }
    api.confirm(Vec::new()).await.map(Json)
}
