//! Posts a message over HTTP.

use std::sync::Arc;
use std::time::Duration;

use jiff::fmt::rfc2822::DateTimeParser;
use nbd_api::receiver::ReceiverFormat;
use nbd_api::{HealthStatus, Timestamp};
use nbd_tls::OutsideTrust;
use reqwest::header::RETRY_AFTER;
use reqwest::redirect::Policy;
use reqwest::{Client, Proxy, Response, StatusCode, Url};
use serde_json::json;
use tokio::time::timeout;

use super::{CONNECT_TIMEOUT, Destination, FindProxy, has_login, root_cause, server, untrusted};
use crate::message::{Kind, Message};
use crate::send_error::{Reach, SendError};

/// Slack splits a text above 4,000 characters. ntfy makes an attachment of one above 4,096 bytes.
const CHAT_BYTES_MAX: usize = 4000;

const ANSWER_TIMEOUT: Duration = Duration::from_mins(2);

/// A heartbeat may be repeated at once, and waiting would delay the next one.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);

/// A server's mistake must not silence the cluster for days.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);

const REFUSAL_BYTES_MAX: usize = 4096;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Content {
    headers: Vec<(&'static str, String)>,
    pub(crate) body: String,
}

pub(crate) fn content(
    format: ReceiverFormat,
    cluster: &str,
    sender: &str,
    message: &Message,
) -> Content {
    let json = match format {
        ReceiverFormat::Ntfy => return ntfy(cluster, message),
        ReceiverFormat::Slack => json!({
            "text": message.text_within(cluster, CHAT_BYTES_MAX, escape_for_slack),
            "mrkdwn": false,
            "parse": "none",
            "unfurl_links": false,
            "unfurl_media": false,
        }),
        ReceiverFormat::Json | ReceiverFormat::Mail => message.json(cluster, sender),
    };
    let headers = vec![("content-type", "application/json".to_owned())];
    Content { headers, body: json.to_string() }
}

/// See "Escaping text" in <https://api.slack.com/reference/surfaces/formatting>.
fn escape_for_slack(text: String) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// See <https://docs.ntfy.sh/publish/>.
fn ntfy(cluster: &str, message: &Message) -> Content {
    let priority = match message.kind {
        Kind::Heartbeat => "1",
        Kind::Test | Kind::Resolved => "3",
        _ if message.status() == Some(HealthStatus::Down) => "5",
        Kind::Problem | Kind::Reminder => "4",
    };
    let headers = vec![
        ("content-type", "text/plain; charset=utf-8".to_owned()),
        ("title", message.title(cluster)),
        ("priority", priority.to_owned()),
    ];
    Content { headers, body: message.text_within(cluster, CHAT_BYTES_MAX, |text| text) }
}

/// `reqwest` turns a login in the URL into basic authentication.
pub(super) async fn send(
    destination: &Destination,
    content: Content,
    kind: Kind,
    find_proxy: FindProxy,
) -> Result<(), SendError> {
    let Destination { url, is_heartbeat, .. } = destination;
    // A password without TLS is allowed only on loopback, and must stay there.
    let proxy = if url.scheme() == "http" && has_login(url) { None } else { find_proxy(url)? };
    let way = proxy.as_ref().map(|it| format!(" through the proxy {}", server(it)));
    let way = way.unwrap_or_default();
    let is_plain = proxy.iter().chain([url]).all(|it| it.scheme() == "http");
    let trust = if is_plain { None } else { Some(destination.trust().await?) };
    let patience = if *is_heartbeat { HEARTBEAT_TIMEOUT } else { ANSWER_TIMEOUT };
    let client = client(proxy, trust.clone(), patience)?;
    let explain = |error: reqwest::Error| {
        if let Some(why) = trust.as_ref().and_then(|trust| trust.refusal()) {
            return untrusted(why).into();
        }
        if error.is_connect() || !error.is_timeout() {
            let cause = root_cause(&error.without_url());
            return format!("cannot reach the server{way}: {cause}").into();
        }
        let late = format!("the server has not answered within {} s", patience.as_secs());
        let late = SendError::from(late);
        if *is_heartbeat { late } else { late.reaching(Reach::Unknown) }
    };
    let mut request = client.post(url.clone()).body(content.body);
    for (name, value) in content.headers {
        request = request.header(name, value);
    }
    let mut answer = request.send().await.map_err(explain)?;
    // Some monitors take only GET.
    if *is_heartbeat
        && matches!(answer.status(), StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED)
    {
        answer = client.get(url.clone()).send().await.map_err(explain)?;
    }
    let cause = match answer.status() {
        status if status.is_success() => return Ok(()),
        status if status.is_redirection() => {
            format!("the server answers {status}, but no redirect is followed: use the new URL")
        }
        status => format!("the server answers {status}{way}"),
    };
    let wish = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let retry_after = wish.and_then(|wish| retry_time(wish, Timestamp::now()));
    let answer = if kind == Kind::Test { Some(start_of_body(answer).await) } else { None };
    Err(SendError { cause, answer, reach: Reach::Nobody { retry_after } })
}

/// `Retry-After` has seconds or a date: see RFC 9110, section 10.2.3.
pub(crate) fn retry_time(wish: &str, now: Timestamp) -> Option<Timestamp> {
    match wish.parse() {
        Ok(seconds) => Some(now + RETRY_AFTER_MAX.min(Duration::from_secs(seconds))),
        Err(_) => {
            Some(DateTimeParser::new().parse_timestamp(wish).ok()?.min(now + RETRY_AFTER_MAX))
        }
    }
}

async fn start_of_body(mut answer: Response) -> String {
    let mut body = Vec::new();
    let read = async {
        while body.len() < REFUSAL_BYTES_MAX
            && let Ok(Some(chunk)) = answer.chunk().await
        {
            body.extend(chunk.iter().take(REFUSAL_BYTES_MAX - body.len()));
        }
    };
    let _ = timeout(REFUSAL_TIMEOUT, read).await;
    String::from_utf8_lossy(&body).into_owned()
}

fn client(
    proxy: Option<Url>,
    trust: Option<Arc<OutsideTrust>>,
    patience: Duration,
) -> Result<Client, String> {
    let explain = |error| format!("cannot set up the request: {}", root_cause(&error));
    let mut builder = Client::builder()
        .user_agent(concat!("cinderblock/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        .http1_title_case_headers()
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(patience)
        .redirect(Policy::none());
    if let Some(proxy) = proxy {
        builder = builder.proxy(Proxy::all(proxy).map_err(explain)?);
    }
    let builder = match trust {
        Some(trust) => builder.tls_backend_preconfigured(trust.client_config()?),
        // The system's verifier cannot be built on a machine without CAs, even for plain HTTP.
        None => builder.tls_certs_only(Vec::new()),
    };
    builder.build().map_err(explain)
}
