//! The server and the way to it, from the variables and profiles that other S3 programs read too.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use object_store::aws::AwsCredential;
use parking_lot::Mutex;
use reqwest::{StatusCode, Url};

use super::credentials::{self, Credentials};
use super::profile::{Profile, ProfileFiles};
use super::proxy::Proxy;
use super::variables::{Value, Variables};
use crate::store::StoreError;
use crate::store::limits::{MESSAGE_CHARS_MAX, RETRY_TIME};

pub(super) const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];
pub(super) const STYLE_VARIABLE: &str = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST";
pub(super) const ENDPOINT_VARIABLES: [&str; 3] =
    ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

pub(in crate::store) struct Settings {
    pub(super) bucket: String,
    /// The URL of the bucket, in the host style or the path style.
    pub(super) server: Server,
    /// The server as the user wrote it. `None` selects Amazon's own service.
    pub(in crate::store) endpoint: Option<String>,
    /// The addressing style as the user wrote it.
    pub(super) style: Option<String>,
    pub(super) region: String,
    pub(super) credentials: Credentials,
    pub(super) ca_bundle: Option<PathBuf>,
    /// PEM text in place of a file.
    pub(super) ca_certificates: Option<String>,
    /// A service reaches servers that its users do not, and must not pass their answers on.
    pub(in crate::store) is_for_service: bool,
    pub(super) retry_time: Duration,
    /// All credentials that were in use.
    secrets: Mutex<BTreeSet<String>>,
}

/// A server of objects or of credentials.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) url: Url,
    /// The setting that an error tells the user to check.
    pub(super) source: String,
    pub(super) proxy: Option<Proxy>,
}

impl Settings {
    pub(in crate::store) fn read(
        bucket: &str,
        variables: Variables<'_>,
    ) -> Result<Self, StoreError> {
        let files = ProfileFiles::find(variables)?;
        let endpoint = variables.first(&ENDPOINT_VARIABLES)?;
        let profile = match (credentials::are_in(variables)?, &endpoint, &files.name) {
            (false, ..) => files.read()?,
            // These variables are complete. The default profile is probably for another server.
            (true, Some(_), None) => Profile::default(),
            // The profile may name a private server. Without it, requests would go to Amazon.
            (true, None, Some(_)) => files.read()?,
            // A service may be unable to read the home directory, and does not depend on it.
            (true, ..) => files.read().unwrap_or_default(),
        };
        let setting = |names: &[&str], keys: &[&str]| match variables.first(names)? {
            None => profile.first(keys),
            value => Ok(value),
        };
        let region = match setting(&REGION_VARIABLES, &["region"])? {
            None => "us-east-1".to_owned(),
            Some(it) if it.text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) => {
                it.text
            }
            Some(region) => return Err(region.invalid("must be a name such as us-east-1")),
        };
        let endpoint = setting(&ENDPOINT_VARIABLES, &["s3.endpoint_url", "endpoint_url"])?;
        let style = setting(&[STYLE_VARIABLE], &["s3.addressing_style"])?;
        let mut server = bucket_server(bucket, endpoint.clone(), &region, style.clone())?;
        server.proxy = Proxy::find(variables, &server.url)?;
        Ok(Self {
            bucket: bucket.to_owned(),
            server,
            endpoint: endpoint.map(|endpoint| endpoint.text),
            style: style.map(|style| style.text),
            credentials: Credentials::find(variables, files, &profile, &region)?,
            region,
            ca_bundle: setting(&["AWS_CA_BUNDLE"], &["ca_bundle"])?.map(|file| file.text.into()),
            ca_certificates: None,
            is_for_service: false,
            retry_time: RETRY_TIME,
            secrets: Mutex::default(),
        })
    }

    /// Keeps `credential` out of all later errors.
    pub(super) fn hide(&self, AwsCredential { key_id, secret_key, token }: &AwsCredential) {
        let secrets = token.iter().chain([secret_key, key_id]).filter(|it| !it.is_empty());
        self.secrets.lock().extend(secrets.cloned());
    }

    /// What an error may repeat of a refusal with this `summary`.
    pub(super) fn quote(&self, status: StatusCode, summary: &str) -> String {
        if self.is_for_service { status.as_u16().to_string() } else { self.printable(summary) }
    }

    /// Makes a server's text fit for an error. Some servers repeat the credentials in it.
    pub(super) fn printable(&self, text: &str) -> String {
        if self.is_for_service {
            return "the server's answer is not valid".to_owned();
        }
        // In this order, a secret precedes those with which it begins.
        let hide = |text: String, secret: &String| text.replace(secret, "***");
        let text = self.secrets.lock().iter().rev().fold(text.to_owned(), hide);
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("region", &self.region).finish_non_exhaustive()
    }
}

impl Server {
    /// The server that `value` names, or else `default`, which the variable `name` can replace.
    pub(super) fn new(value: Option<Value>, default: &str, name: &str) -> Result<Self, StoreError> {
        let value =
            value.unwrap_or_else(|| Value { text: default.to_owned(), source: name.to_owned() });
        let is_plain = !value.text.contains(['@', '?', '#']);
        match Url::parse(&value.text) {
            Ok(url) if matches!(url.scheme(), "http" | "https") && is_plain => {
                Ok(Self { url, source: value.source, proxy: None })
            }
            _ => Err(value.invalid(
                "must be a URL such as https://s3.example.com:9000, without a user name or a query",
            )),
        }
    }

    /// The URL in the form to which `object_store` appends paths.
    pub(super) fn base(&self) -> &str {
        self.url.as_str().trim_end_matches('/')
    }
}

fn bucket_server(
    bucket: &str,
    endpoint: Option<Value>,
    region: &str,
    style: Option<Value>,
) -> Result<Server, StoreError> {
    let is_in_host = match style.map(|style| (style.text.to_ascii_lowercase(), style)) {
        Some((text, style)) if text != "auto" => match text.as_str() {
            "true" | "1" | "yes" | "on" | "virtual" => true,
            "false" | "0" | "no" | "off" | "path" => false,
            _ => return Err(style.invalid("must be true or virtual, or else false or path")),
        },
        // Amazon's certificates do not cover a bucket with a dot as a part of the host name.
        _ => {
            endpoint.is_none()
                && bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        }
    };
    let (is_amazon, amazon) = (endpoint.is_none(), format!("https://s3.{region}.amazonaws.com"));
    let mut server = Server::new(endpoint, &amazon, "AWS_ENDPOINT_URL")?;
    let (label, domain) = (format!("{bucket}."), server.url.domain().map(str::to_owned));
    if !is_in_host {
        server.url.set_path(&format!("{}/{bucket}", server.url.path().trim_end_matches('/')));
    // Other programs that use `object_store` need an endpoint that has the bucket already.
    } else if is_amazon || !domain.as_ref().is_some_and(|domain| domain.starts_with(&label)) {
        domain.and_then(|domain| server.url.set_host(Some(&(label + &domain))).ok()).ok_or_else(
            || {
                StoreError::settings(format!(
                    "{} needs a host name for the host style",
                    server.source
                ))
            },
        )?;
    }
    Ok(server)
}
