//! The web proxy for one server, from the variables that other programs read too.

use hyper_util::client::proxy::matcher::Matcher;
use reqwest::Url;

use super::variables::{Value, Variables};
use crate::store::StoreError;

/// A web proxy. Its URL may contain a password.
#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) url: Url,
    pub(super) variable: String,
}

impl Proxy {
    /// `reqwest` can read the variables itself. But it ignores invalid values, and errors could not
    /// name the proxy.
    pub(super) fn find(variables: Variables<'_>, server: &Url) -> Result<Option<Self>, StoreError> {
        let names = match server.scheme() {
            "http" => ["http_proxy", "HTTP_PROXY"],
            _ => ["https_proxy", "HTTPS_PROXY"],
        };
        let Some(value) = variables.first(&names)? else { return Ok(None) };
        let exceptions = variables.first(&["no_proxy", "NO_PROXY"])?;
        if exceptions.is_some_and(|list| is_listed(server, &list.text)) {
            return Ok(None);
        }
        Self::parse(value).map(Some)
    }

    /// The host and the port, for messages.
    pub(super) fn address(&self) -> String {
        let port = self.url.port_or_known_default().unwrap_or_default();
        format!("{}:{port}", self.url.host_str().unwrap_or_default())
    }

    fn parse(value: Value) -> Result<Self, StoreError> {
        let scheme = if value.text.contains("://") { "" } else { "http://" };
        match Url::parse(&format!("{scheme}{}", value.text)) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => {
                Ok(Self { url, variable: value.source })
            }
            _ => Err(value.invalid(
                "must be a URL such as http://proxy.example.com:3128; correct it, or add the \
                 server to NO_PROXY",
            )),
        }
    }
}

/// The proxy that the environment names for `server`, so that other requests obey the same rules.
pub fn web_proxy(server: &Url) -> Result<Option<Url>, StoreError> {
    Ok(Proxy::find(Variables(&|name| std::env::var_os(name)), server)?.map(|proxy| proxy.url))
}

fn is_listed(server: &Url, list: &str) -> bool {
    // The matcher knows domains, addresses and networks. Other programs also accept `HOST:PORT`,
    // `*.DOMAIN`, and `*` for an address.
    let port = format!(":{}", server.port_or_known_default().unwrap_or_default());
    let Ok(uri) = server.as_str().parse() else { return false };
    list.split([',', ' ']).any(|entry| {
        let host = entry.strip_suffix(&port).unwrap_or(entry).trim_matches(['*', '[', ']']);
        let matcher = Matcher::builder().all("http://proxy").no(host).build();
        entry == "*" || matcher.intercept(&uri).is_none()
    })
}
