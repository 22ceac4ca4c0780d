//! The login. The cookie holds the token itself, so every process of the control API accepts it.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nbd_console::pages::LoginPage;
use nbd_console::{Frame, link};
use nbd_service::http::{ClientAddress, Encrypted};

use super::common::html;
use super::values::{Submitted, fields};
use crate::http::browser::Origin;
use crate::http::guard::bearer_token;
use crate::http::input::Params;
use crate::limits::NEXT_PAGE_BYTES_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// The value is the token in Base64, because a token may contain `;`.
const COOKIE: &str = "cinderblock_token";

/// Scripts cannot read the cookie, and other sites cannot make a browser send it.
const ATTRIBUTES: &str = "Path=/console; HttpOnly; SameSite=Strict";

/// Turns the cookie into the header `Authorization`, unless that has a token. Returns whether there
/// is a cookie.
pub(super) fn present_cookie(headers: &mut HeaderMap) -> bool {
    let lines = headers.get_all(header::COOKIE).iter();
    // Other programs on the same host can set cookies that are not ASCII.
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let encoded = cookies
        .find_map(|cookie| cookie.trim_ascii().strip_prefix(COOKIE.as_bytes())?.strip_prefix(b"="));
    let Some(Ok(token)) = encoded.map(|encoded| URL_SAFE_NO_PAD.decode(encoded)) else {
        return false;
    };
    if bearer_token(headers).is_none()
        && let Ok(mut value) = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat())
    {
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    true
}

pub(super) async fn form(Extension(frame): Extension<Frame>, params: Params) -> Response {
    let next = next_page(&params).to_owned();
    if frame.may_read {
        return Redirect::to(&next).into_response();
    }
    html(&LoginPage { frame, next, is_refused: false })
}

pub(super) async fn log_in(
    State(api): State<Arc<Api>>,
    ConnectInfo(client): ConnectInfo<ClientAddress>,
    Extension(frame): Extension<Frame>,
    Extension(origin): Extension<Origin>,
    encrypted: Option<Extension<Encrypted>>,
    submitted: Submitted,
) -> Result<Response, ErrorResponse> {
    let fields = fields(submitted)?;
    let next = next_page(&fields).to_owned();
    if !api.uses_tokens() {
        return Ok(Redirect::to(&next).into_response());
    }
    let token = fields.one("token").unwrap_or_default().trim();
    let owner = api.find_token(token);
    let (who, outcome) = match &owner {
        Some(owner) => (owner.principal.to_string(), "logged in"),
        None => ("unknown".to_owned(), "the token is not known"),
    };
    tracing::info!(target: "audit", who, %client, method = "POST", path = link::LOGIN, outcome);
    if owner.is_none() {
        let page = LoginPage { frame, next, is_refused: true };
        return Ok((StatusCode::FORBIDDEN, html(&page)).into_response());
    }
    if encrypted.is_none() && !client.0.ip().is_loopback() {
        tracing::warn!(%client, who, "a token arrived unencrypted: use HTTPS, and replace it");
    }
    // Without `Secure`, the browser would also send the token to `http://` at the same port.
    let secure = if origin.is_https { "; Secure" } else { "" };
    let cookie = format!("{COOKIE}={}; {ATTRIBUTES}{secure}", URL_SAFE_NO_PAD.encode(token));
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(&next)).into_response())
}

pub(super) async fn log_out() -> Response {
    let cookie = format!("{COOKIE}=; {ATTRIBUTES}; Max-Age=0");
    ([(header::SET_COOKIE, cookie)], Redirect::to(link::LOGIN)).into_response()
}

/// The page after the login. It is always on this server, so a link cannot lead to another site.
fn next_page(params: &Params) -> &str {
    let is_page = |next: &&str| {
        link::is_within(next, link::START)
            && next.len() <= NEXT_PAGE_BYTES_MAX
            && next.bytes().all(|byte| byte.is_ascii_graphic())
    };
    params.one("next").filter(is_page).unwrap_or(link::START)
}
