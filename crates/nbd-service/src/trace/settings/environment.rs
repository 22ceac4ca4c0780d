//! Parses the variables according to the OpenTelemetry specification. An invalid variable is
//! recorded and treated as unset.

use std::path::PathBuf;
use std::time::Duration;

use axum::http::uri::Authority;

use super::{InvalidTrace, OTLP_PORT, RATIO_DEFAULT, TIMEOUT_DEFAULT, TlsFiles};

/// Unsupported trace variables. The queue size and the span limits are constants here.
const UNSUPPORTED: [&str; 15] = [
    "OTEL_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "OTEL_BSP_EXPORT_TIMEOUT",
    "OTEL_BSP_MAX_EXPORT_BATCH_SIZE",
    "OTEL_BSP_MAX_QUEUE_SIZE",
    "OTEL_BSP_SCHEDULE_DELAY",
    "OTEL_CONFIG_FILE",
    "OTEL_ENTITIES",
    "OTEL_EVENT_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_LINK_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_LOG_LEVEL",
    "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "OTEL_SPAN_EVENT_COUNT_LIMIT",
    "OTEL_SPAN_LINK_COUNT_LIMIT",
];

/// The values of `OTEL_PROPAGATORS` that cause no warning.
const PROPAGATORS: [&str; 3] = ["tracecontext", "baggage", "jaeger"];

/// The trace-specific and the general name of an exporter variable, in order of precedence.
type Pair = [&'static str; 2];

const ENDPOINT: Pair = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const INSECURE: Pair = ["OTEL_EXPORTER_OTLP_TRACES_INSECURE", "OTEL_EXPORTER_OTLP_INSECURE"];
const PROTOCOL: Pair = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const TIMEOUT: Pair = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];
const COMPRESSION: Pair =
    ["OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "OTEL_EXPORTER_OTLP_COMPRESSION"];
const CERTIFICATE: Pair =
    ["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"];
const CLIENT_KEY: Pair = ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", "OTEL_EXPORTER_OTLP_CLIENT_KEY"];
const CLIENT_CERTIFICATE: Pair =
    ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_CERTIFICATE", "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"];

/// Reads variables and collects the invalid ones.
pub(super) struct Environment<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    pub(super) problems: Vec<InvalidTrace>,
}

impl<'a> Environment<'a> {
    pub(super) const fn new(variable: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Self { variable, problems: Vec::new() }
    }

    /// The value, unless it is empty.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        let value = (self.variable)(name)?.trim().to_owned();
        (!value.is_empty()).then_some(value)
    }

    fn refuse(&mut self, name: &'static str, value: &str, allowed: &'static str) {
        // An address may hold a password before the `@`, and a token after the `?`.
        let value = match value.rsplit_once('@') {
            Some((_, rest)) => format!("...@{rest}"),
            None => value.to_owned(),
        };
        let value = match value.split_once('?') {
            Some((start, _)) => format!("{start}?..."),
            None => value,
        };
        self.problems.push(InvalidTrace { name, value, allowed });
    }

    /// Returns the first value among `names` that `parse` accepts.
    fn first<T>(
        &mut self,
        names: &[&'static str],
        allowed: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        for &name in names {
            let Some(value) = self.get(name) else { continue };
            match parse(&value) {
                Some(parsed) => return Some(parsed),
                None => self.refuse(name, &value, allowed),
            }
        }
        None
    }

    fn boolean(&mut self, names: &[&'static str]) -> bool {
        let parse = |value: &str| match value.to_ascii_lowercase().as_str() {
            "true" => Some(true),
            "false" => Some(false),
            _ => None,
        };
        self.first(names, "true or false", parse).unwrap_or(false)
    }

    pub(super) fn is_true(&mut self, name: &'static str) -> bool {
        self.boolean(&[name])
    }

    /// Whether `OTEL_TRACES_EXPORTER` permits exporting traces.
    pub(super) fn exports_traces(&mut self) -> bool {
        let parse = |value: &str| {
            let value = value.to_ascii_lowercase();
            let mut exporters = value.split(',').map(str::trim);
            match value.as_str() {
                "none" => Some(false),
                _ => exporters.any(|exporter| exporter == "otlp").then_some(true),
            }
        };
        self.first(&["OTEL_TRACES_EXPORTER"], "otlp or none", parse).unwrap_or(true)
    }

    /// The collector's address, with a scheme and without a path.
    pub(super) fn endpoint(&mut self) -> Option<String> {
        let default_scheme = if self.boolean(&INSECURE) { "http" } else { "https" };
        let allowed = "http://HOST:PORT or https://HOST:PORT";
        let given = self.first(&ENDPOINT, allowed, |value| endpoint(value, default_scheme));
        let endpoint = given.or_else(|| {
            self.first(&["JAEGER_AGENT_HOST"], "the name or address of a host", |host| {
                let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
                endpoint(&format!("http://{host}:{OTLP_PORT}"), "http")
            })
        })?;
        self.first(&PROTOCOL, "grpc", |value| value.eq_ignore_ascii_case("grpc").then_some(()));
        self.first(&COMPRESSION, "gzip or none", |value| {
            ["gzip", "none"].contains(&value.to_ascii_lowercase().as_str()).then_some(())
        });
        Some(endpoint)
    }

    /// The sampling ratio.
    pub(super) fn ratio(&mut self) -> f64 {
        let allowed = "always_on, always_off or traceidratio, with optional prefix parentbased_";
        let fixed = self.first(&["OTEL_TRACES_SAMPLER"], allowed, |value| {
            let value = value.to_ascii_lowercase();
            match value.strip_prefix("parentbased_").unwrap_or(&value) {
                "always_on" => Some(Some(1.0)),
                "always_off" => Some(Some(0.0)),
                "traceidratio" => Some(None),
                _ => None,
            }
        });
        // `OTEL_TRACES_SAMPLER_ARG` applies only to the ratio sampler.
        if let Some(Some(fixed)) = fixed {
            return fixed;
        }
        let ratio = self.first(&["OTEL_TRACES_SAMPLER_ARG"], "a number from 0 to 1", |value| {
            value.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))
        });
        ratio.unwrap_or(RATIO_DEFAULT)
    }

    /// Additional resource attributes. One invalid pair discards all of them, as the specification
    /// requires.
    pub(super) fn attributes(&mut self) -> Vec<(String, String)> {
        let allowed = "key=value,key=value, percent-encoded";
        self.first(&["OTEL_RESOURCE_ATTRIBUTES"], allowed, pairs).unwrap_or_default()
    }

    pub(super) fn timeout(&mut self) -> Duration {
        let parse = |value: &str| value.parse::<u64>().ok().filter(|ms| *ms > 0);
        let given = self.first(&TIMEOUT, "a number of milliseconds", parse);
        given.map_or(TIMEOUT_DEFAULT, Duration::from_millis)
    }

    pub(super) fn tls_files(&mut self) -> TlsFiles {
        let file = |names: &Pair| names.iter().find_map(|name| self.get(name)).map(PathBuf::from);
        let client = file(&CLIENT_KEY).zip(file(&CLIENT_CERTIFICATE));
        TlsFiles { certificate: file(&CERTIFICATE), client }
    }

    /// Variables that are set and have no effect.
    pub(super) fn ignored(&self) -> Vec<&'static str> {
        let mut ignored: Vec<_> =
            UNSUPPORTED.into_iter().filter(|name| self.get(name).is_some()).collect();
        let others = self.get("OTEL_PROPAGATORS").is_some_and(|value| {
            let value = value.to_ascii_lowercase();
            value.split(',').any(|propagator| !PROPAGATORS.contains(&propagator.trim()))
        });
        if others {
            ignored.push("OTEL_PROPAGATORS");
        }
        ignored
    }
}

/// Reduces an address to scheme, host and port, because gRPC defines its own paths.
fn endpoint(value: &str, default_scheme: &str) -> Option<String> {
    let (scheme, rest) = value.split_once("://").unwrap_or((default_scheme, value));
    let scheme = scheme.to_ascii_lowercase();
    let authority = rest.split(['/', '?', '#']).next()?;
    let is_valid = matches!(scheme.as_str(), "http" | "https")
        && !authority.contains('@')
        && authority.parse::<Authority>().is_ok_and(|authority| !authority.host().is_empty());
    is_valid.then(|| format!("{scheme}://{authority}"))
}

fn pairs(list: &str) -> Option<Vec<(String, String)>> {
    let pair = |pair: &str| {
        let (key, value) = pair.split_once('=')?;
        let (key, value) = (decoded(key.trim())?, decoded(value.trim())?);
        (!key.is_empty()).then_some((key, value))
    };
    list.split(',').filter(|part| !part.trim().is_empty()).map(pair).collect()
}

/// Decodes percent-encoded text.
fn decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        if !code.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}
