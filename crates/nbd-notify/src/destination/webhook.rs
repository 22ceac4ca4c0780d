//! Posts a message over HTTP.

use nbd_api::HealthStatus;
use nbd_api::receiver::ReceiverFormat;
use reqwest::redirect::Policy;
use reqwest::{Client, Proxy, Url};
use serde_json::json;

use super::{FindProxy, has_login, root_cause, server, set_up_tls};
use crate::message::{Kind, Message};

/// Slack splits a text above 4,000 characters. ntfy makes an attachment of one above 4,096 bytes.
const CHAT_BYTES_MAX: usize = 4000;

pub(crate) struct Content {
    headers: Vec<(&'static str, String)>,
    pub(crate) body: String,
}

pub(crate) fn content(format: ReceiverFormat, cluster: &str, message: &Message) -> Content {
    let json = match format {
        ReceiverFormat::Ntfy => return ntfy(cluster, message),
        ReceiverFormat::Slack => json!({
            "text": message.text_within(cluster, CHAT_BYTES_MAX, escape_for_slack),
            "mrkdwn": false,
            "parse": "none",
            "unfurl_links": false,
            "unfurl_media": false,
        }),
        ReceiverFormat::Json | ReceiverFormat::Mail => message.json(cluster),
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

/// Reads only the head of the answer. `reqwest` turns a login in the URL into basic authentication.
pub(super) async fn post(url: &Url, content: Content, find_proxy: FindProxy) -> Result<(), String> {
    // A password without TLS is allowed only on loopback, and must stay there.
    let proxy = if url.scheme() == "http" && has_login(url) { None } else { find_proxy(url)? };
    let way = proxy.as_ref().map(|it| format!(" through the proxy {}", server(it)));
    let way = way.unwrap_or_default();
    let is_plain = proxy.iter().chain([url]).all(|it| it.scheme() == "http");
    let client = set_up_tls(move || client(proxy, is_plain)).await?;
    let mut request = client.post(url.clone()).body(content.body);
    for (name, value) in content.headers {
        request = request.header(name, value);
    }
    let answer = request.send().await.map_err(|error| {
        format!("cannot reach the server{way}: {}", root_cause(&error.without_url()))
    })?;
    match answer.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(format!(
            "the server answers {status}, but no redirect is followed: use the new URL"
        )),
        status => Err(format!("the server answers {status}{way}")),
    }
}

fn client(proxy: Option<Url>, is_plain: bool) -> reqwest::Result<Client> {
    let mut builder = Client::builder()
        .user_agent(concat!("cinderblock/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        .http1_title_case_headers()
        .no_proxy()
        .redirect(Policy::none());
    if let Some(proxy) = proxy {
        builder = builder.proxy(Proxy::all(proxy)?);
    }
    // The system's verifier cannot be built on a machine without CAs, even for plain HTTP.
    if is_plain {
        builder = builder.tls_certs_only(Vec::new());
    }
    builder.build()
}
