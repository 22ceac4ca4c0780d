//! The server and the credentials, from the five `AWS_` variables.

use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use reqwest::Url;

use crate::store::StoreError;
use crate::store::limits::{MESSAGE_CHARS_MAX, RETRY_TIME};

pub(in crate::store) struct Settings {
    pub(super) key_id: String,
    pub(super) secret_key: String,
    pub(super) token: Option<String>,
    pub(super) region: String,
    /// `None` selects Amazon's own service.
    pub(super) endpoint: Option<Url>,
    pub(super) retry_time: Duration,
}

impl Settings {
    /// Errors name the variable, and never its value.
    pub(in crate::store) fn read(
        variable: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, StoreError> {
        let optional = |name: &str| {
            let value = variable(name).unwrap_or_default();
            // A value that came from a file often has its line end or its byte order mark.
            match value.to_str().map(|value| value.trim_start_matches('\u{feff}').trim()) {
                Some("") => Ok(None),
                Some(value) if !value.contains(char::is_control) => Ok(Some(value.to_owned())),
                _ => Err(StoreError::settings(format!(
                    "{name} contains an unprintable character; set it again"
                ))),
            }
        };
        let required = |name: &str| {
            optional(name)?.ok_or_else(|| {
                StoreError::settings(format!(
                    "{name} is not set; S3 needs credentials in AWS_ACCESS_KEY_ID and \
                     AWS_SECRET_ACCESS_KEY"
                ))
            })
        };
        let region = optional("AWS_REGION")?.unwrap_or_else(|| "us-east-1".to_owned());
        if !region.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
            return Err(StoreError::settings("AWS_REGION must be a name such as us-east-1"));
        }
        Ok(Self {
            key_id: required("AWS_ACCESS_KEY_ID")?,
            secret_key: required("AWS_SECRET_ACCESS_KEY")?,
            token: optional("AWS_SESSION_TOKEN")?,
            region,
            endpoint: optional("AWS_ENDPOINT_URL")?.as_deref().map(parse_endpoint).transpose()?,
            retry_time: RETRY_TIME,
        })
    }

    /// Makes a server's text fit for an error. Some servers repeat the credentials in it.
    pub(super) fn printable(&self, text: &str) -> String {
        let secrets = self.token.iter().chain([&self.secret_key, &self.key_id]);
        let text = secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "***"));
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("region", &self.region).finish_non_exhaustive()
    }
}

fn parse_endpoint(text: &str) -> Result<Url, StoreError> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") && !text.contains(['@', '?', '#']) => {
            Ok(url)
        }
        _ => Err(StoreError::settings(
            "AWS_ENDPOINT_URL must be a URL such as https://s3.example.com:9000, without a user \
             name or a query",
        )),
    }
}
