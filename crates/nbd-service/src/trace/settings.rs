//! Trace settings from the standard OpenTelemetry environment variables.
//!
//! Platforms often set these variables for all services, so no value may prevent startup. Invalid
//! and unsupported variables only cause a warning.

mod environment;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;

use self::environment::Environment;
use super::Service;

/// The default sampling ratio if an endpoint is set. The overhead of 1 in 1000 is too small to
/// measure.
pub const RATIO_DEFAULT: f64 = 0.001;

/// The default timeout for exporting one batch.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// The standard port of OTLP over gRPC.
const OTLP_PORT: u16 = 4317;

/// Trace settings from the environment. An empty variable counts as unset.
///
/// | variable | meaning |
/// | --- | --- |
/// | `OTEL_EXPORTER_OTLP_ENDPOINT` | the collector, `http://host:4317` or `https://host:4317`; tracing is off without an endpoint |
/// | `JAEGER_AGENT_HOST` | `jaeger` is short for the endpoint `http://jaeger:4317`, if none is given |
/// | `OTEL_TRACES_SAMPLER` | `always_on`, `always_off` or `traceidratio`, optionally prefixed with `parentbased_` |
/// | `OTEL_TRACES_SAMPLER_ARG` | the ratio, from 0 to 1; default 0.001 |
/// | `OTEL_SERVICE_NAME` | overrides the program's name |
/// | `OTEL_RESOURCE_ATTRIBUTES` | `key=value,key=value`, percent-encoded |
/// | `OTEL_SDK_DISABLED` | `true` turns tracing off |
/// | `OTEL_TRACES_EXPORTER` | `none` turns tracing off |
/// | `OTEL_EXPORTER_OTLP_INSECURE` | `true`: an endpoint without `http://` or `https://` is reached without TLS |
/// | `OTEL_EXPORTER_OTLP_TIMEOUT` | timeout for exporting one batch, in ms |
/// | `OTEL_EXPORTER_OTLP_CERTIFICATE` | file of CA certificates to trust instead of the system's |
/// | `OTEL_EXPORTER_OTLP_CLIENT_KEY`, `_CLIENT_CERTIFICATE` | files for mutual TLS |
/// | `OTEL_EXPORTER_OTLP_HEADERS`, `_COMPRESSION` | read by the exporter itself |
///
/// Each exporter variable has a variant `OTEL_EXPORTER_OTLP_TRACES_...`, which takes precedence.
///
/// An incoming trace context overrides the sampler. So does an operator's request to trace a
/// volume.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// `None` if tracing is off.
    endpoint: Option<String>,
    ratio: f64,
    service_name: Option<String>,
    attributes: Vec<(String, String)>,
    pub(super) timeout: Duration,
    pub(super) tls: TlsFiles,
    /// Invalid variables, for which the defaults are used.
    problems: Vec<InvalidTrace>,
    /// Variables that are set and have no effect here.
    ignored: Vec<&'static str>,
}

/// Files for connections by `https`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TlsFiles {
    /// CA certificates to trust instead of the system's.
    pub(super) certificate: Option<PathBuf>,
    /// The client key and certificate for mutual TLS.
    pub(super) client: Option<(PathBuf, PathBuf)>,
}

/// A trace variable with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name} is {value:?}: expected {allowed}")]
pub struct InvalidTrace {
    pub name: &'static str,
    /// The value, with credentials removed.
    pub value: String,
    pub allowed: &'static str,
}

impl Default for Settings {
    /// Tracing is off by default.
    fn default() -> Self {
        Self {
            endpoint: None,
            ratio: 0.0,
            service_name: None,
            attributes: Vec::new(),
            timeout: TIMEOUT_DEFAULT,
            tls: TlsFiles::default(),
            problems: Vec::new(),
            ignored: Vec::new(),
        }
    }
}

impl Settings {
    /// Reads the process's environment. Invalid variables fall back to their defaults, and
    /// [`Settings::check`] reports them.
    #[must_use]
    pub fn from_env() -> Self {
        Self::read(|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let mut environment = Environment::new(&variable);
        if environment.is_true("OTEL_SDK_DISABLED") || !environment.exports_traces() {
            return Self { problems: environment.problems, ..Self::default() };
        }
        let endpoint = environment.endpoint();
        let ratio = environment.ratio();
        let attributes = environment.attributes();
        let service_name = environment.get("OTEL_SERVICE_NAME");
        let (timeout, tls) = (environment.timeout(), environment.tls_files());
        // With tracing off, unsupported variables are not worth a warning.
        let ignored = if endpoint.is_some() { environment.ignored() } else { Vec::new() };
        let problems = environment.problems;
        Self { endpoint, ratio, service_name, attributes, timeout, tls, problems, ignored }
    }

    /// Checks that all variables are valid.
    ///
    /// # Errors
    /// The first invalid variable.
    pub fn check(&self) -> Result<(), InvalidTrace> {
        self.problems.first().map_or(Ok(()), |problem| Err(problem.clone()))
    }

    /// Logs invalid and unsupported variables.
    pub(super) fn warn(&self) {
        for problem in &self.problems {
            tracing::warn!("{problem}; using the default");
        }
        if !self.ignored.is_empty() {
            tracing::warn!(
                variables = self.ignored.join(", "),
                "ignoring unsupported trace variables"
            );
        }
    }

    /// Settings for tests: sends the fraction `ratio` (0 to 1) of requests to `endpoint`.
    #[must_use]
    pub fn to(endpoint: &str, ratio: f64) -> Self {
        Self { endpoint: Some(endpoint.to_owned()), ratio, ..Self::default() }
    }

    /// The collector's address, or `None` if tracing is off.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref()
    }

    /// The fraction of requests that are sampled at random, from 0 to 1.
    #[must_use]
    pub const fn ratio(&self) -> f64 {
        self.ratio
    }

    pub(super) fn resource(&self, service: Service<'_>) -> Resource {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = [
            KeyValue::new("service.name", service.name),
            KeyValue::new("service.instance.id", service.instance.to_owned()),
            KeyValue::new("service.version", service.version),
            KeyValue::new("host.name", host),
            KeyValue::new("process.pid", i64::from(std::process::id())),
        ];
        // Later attributes win. `OTEL_RESOURCE_ATTRIBUTES` overrides the defaults, and
        // `OTEL_SERVICE_NAME` overrides both.
        let given = self.attributes.iter().map(|(k, v)| KeyValue::new(k.clone(), v.clone()));
        let name = self.service_name.clone().map(|name| KeyValue::new("service.name", name));
        Resource::builder_empty()
            .with_attributes(own)
            .with_attributes(given)
            .with_attributes(name)
            .build()
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.endpoint {
            None => f.pad("none"),
            Some(endpoint) => write!(f, "{} of requests to {endpoint}", self.ratio),
        }
    }
}
