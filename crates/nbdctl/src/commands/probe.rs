//! `nbdctl probe`: sends one HTTP request. The container image has no curl for health checks.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::time::Duration;

use nbd_service::http::client;
use nbd_service::tls::Tls;
use ureq::Agent;
use ureq::http::Uri;

use crate::failure::{FAILED, Failure};

/// Timeout for the whole request. Short, so that periodic health checks do not pile up.
const DEADLINE: Duration = Duration::from_secs(3);

pub(crate) const HELP: &str = "\
Examples:
  nbdctl probe http://127.0.0.1:8080/health
  nbdctl probe http://127.0.0.1:8080/readyz > /dev/null && echo ready
  nbdctl probe --tls tls/control https://127.0.0.1:8090/health

Exit codes:
  0  the response has a 2xx status
  1  any other status, or no response within 3 seconds";

/// Flags of `nbdctl probe`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The URL to request, as http://HOST:PORT/PATH or https://HOST:PORT/PATH.
    #[arg(value_parser = url)]
    url: Uri,

    /// For https: a TLS directory with the cluster's CA. Without it, only the system's CAs count.
    #[arg(long, env = "NBDCTL_TLS", value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    tls: Option<OsString>,
}

fn url(text: &str) -> Result<Uri, String> {
    let url: Uri = text.parse().map_err(|error| format!("{error}"))?;
    match (url.scheme_str(), url.host()) {
        (Some("http" | "https"), Some(host)) if !host.is_empty() => Ok(url),
        _ => Err("expected http://HOST:PORT/PATH or https://HOST:PORT/PATH".to_owned()),
    }
}

/// Sends the request and prints the response body.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        // Only the probed server's own response counts.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .proxy(None)
        .user_agent(concat!("nbdctl/", env!("CARGO_PKG_VERSION")))
        .timeout_global(Some(DEADLINE))
        .build();
    let failed =
        |error: &dyn std::fmt::Display| Failure::new(FAILED, format!("{}: {error}", args.url));
    let is_https = args.url.scheme_str() == Some("https");
    let tls = match args.tls.as_ref().filter(|dir| is_https && !dir.is_empty()) {
        Some(dir) => Tls::open_client(dir.as_ref()).map_err(|error| failed(&error))?,
        None => Tls::system(),
    };
    let answer = client::agent(config, tls).get(&args.url).call();
    let mut answer = answer.map_err(|error| match client::refusal(&error) {
        Some(refusal) => failed(&refusal),
        None => failed(&error),
    })?;
    let status = answer.status();
    let mut out = io::stdout().lock();
    let mut body = answer.body_mut().as_reader();
    let mut some = [0; 8192];
    loop {
        match io::Read::read(&mut body, &mut some) {
            Ok(0) => break,
            Ok(count) => out.write_all(&some[..count])?,
            Err(error) => return Err(failed(&error)),
        }
    }
    out.flush()?;
    if status.is_success() { Ok(()) } else { Err(failed(&format_args!("status {status}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_http_urls_are_accepted() {
        for fine in ["http://127.0.0.1:8080/health", "http://[::1]:1", "https://nbd-1-1/livez?a=b"]
        {
            url(fine).unwrap();
        }
        for bad in ["", "localhost:8080/health", "ftp://a/health", "/health", "http:///x", "a b"] {
            assert!(url(bad).is_err(), "{bad}");
        }
    }
}
