//! How a browser sees this server. Behind a reverse proxy, its scheme and host differ from those of
//! the connection.
//!
//! Any client can send these headers, but a page of another site cannot make a browser do so. A
//! false value therefore affects only its sender.

use axum::extract::Request;
use axum::http::{HeaderMap, Uri, header};
use nbd_service::http::Encrypted;

/// The address of this server in the browser.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    pub(super) is_https: bool,
    host: Option<String>,
}

impl Origin {
    pub(super) fn of(request: &Request) -> Self {
        let headers = request.headers();
        // The address of the previous page is exact, whereas proxies often drop the port.
        let referer = text(headers, "referer").filter(|_| is_marked_same_origin(headers));
        let origin = text(headers, "origin").filter(|_| !is_cross_origin(headers));
        let page: Uri = origin.or(referer).and_then(|url| url.parse().ok()).unwrap_or_default();
        let schemes = [page.scheme_str(), forwarded(headers, "proto")];
        let is_https = request.extensions().get::<Encrypted>().is_some()
            || schemes.iter().flatten().any(|scheme| scheme.eq_ignore_ascii_case("https"));
        let host = page.authority().map(|authority| authority.as_str());
        let host = host.or_else(|| forwarded(headers, "host")).or_else(|| text(headers, "host"));
        Self { is_https, host: host.map(str::to_owned) }
    }

    pub(super) fn url(&self) -> Option<String> {
        let scheme = if self.is_https { "https" } else { "http" };
        self.host.as_ref().map(|host| format!("{scheme}://{host}"))
    }
}

pub(super) fn host_of(url: &str) -> Option<String> {
    url.parse::<Uri>().ok()?.host().map(str::to_owned)
}

/// Whether a browser sent the request for a page of another origin.
///
/// Requests without a body need no CORS preflight. Without tokens, any web page could therefore
/// change a cluster that its visitor can reach.
pub(super) fn is_cross_origin(headers: &HeaderMap) -> bool {
    if !headers.contains_key(header::ORIGIN) || is_marked_same_origin(headers) {
        return false;
    }
    let origin = text(headers, "origin").and_then(|origin| origin.split_once("://"));
    origin.is_none_or(|(_, authority)| text(headers, "host") != Some(authority))
}

/// Explains why [`is_cross_origin`] holds.
pub(super) fn cross_origin_detail(headers: &HeaderMap) -> String {
    let [origin, host] = ["origin", "host"].map(|name| text(headers, name).unwrap_or_default());
    format!(
        "cross-origin requests cannot make changes: Origin is {origin:?}, but Host is {host:?}; a \
         reverse proxy must pass Host unchanged, with its port"
    )
}

/// Browsers send this header only to HTTPS servers and to the local machine.
fn is_marked_same_origin(headers: &HeaderMap) -> bool {
    text(headers, "sec-fetch-site") == Some("same-origin")
}

/// What the first proxy reports in `X-Forwarded-NAME`, or else in `Forwarded` (RFC 7239).
fn forwarded<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let first = |header: &str| text(headers, header)?.split(',').next().map(str::trim);
    first(&format!("x-forwarded-{name}")).or_else(|| {
        let mut pairs = first("forwarded")?.split(';').filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
        Some(value.trim_matches('"'))
    })
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
