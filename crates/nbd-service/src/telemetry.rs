//! Logs to standard error, and the process's metrics recorder.
//!
//! The `tracing` and `metrics` crates make both process-wide. `main` sets each up once, and a
//! second attempt fails. Libraries only emit events and metrics.
//!
//! When several services share a process, each has its own threads. [`init_logging_by_thread`] then
//! identifies the service in each line, and a [`ThreadRecorder`] keeps its metrics separate.

mod escape;

use std::fmt;
use std::str::FromStr;
use std::thread;
use std::time::Duration;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use self::escape::{EscapedFields, EscapedJson};
use crate::stderr::LogOutput;

pub use metrics_exporter_prometheus::PrometheusHandle;

/// Default upper bounds of histogram buckets: 20 us to 10 s, about three per decade. They are finer
/// around the latency of a durable 4 KiB write to a fast disk (120 to 300 us). Histograms in other
/// units need other buckets.
pub const HISTOGRAM_BUCKETS_SECONDS: [f64; 20] = [
    20e-6, 50e-6, 100e-6, 150e-6, 200e-6, 300e-6, 500e-6, 750e-6, 1e-3, 2e-3, 5e-3, 10e-3, 20e-3,
    50e-3, 0.1, 0.2, 0.5, 1.0, 3.0, 10.0,
];

/// Buckets for `..._stall_seconds` histograms, which measure client stalls during failovers and
/// lost majorities: 1 ms to 60 s. They are finest around the failover targets: 500 ms after a
/// leader dies, and 1.5 s after it stops responding.
pub const STALL_BUCKETS_SECONDS: [f64; 16] =
    [1e-3, 3e-3, 10e-3, 30e-3, 0.1, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 1.5, 3.0, 10.0, 30.0, 60.0];

/// Buckets for histograms of counts, whose names end in `_jobs`.
const COUNT_BUCKETS: [f64; 13] =
    [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 2048.0, 4096.0];

/// How often recorded samples are folded into their buckets. Until then, each sample takes 16
/// bytes. At 100,000 requests a second and eight samples per request, 1 s of samples takes 13 MB.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// One readable line for each event, coloured when standard error is a terminal.
    #[default]
    Text,
    /// One JSON object for each event, for collectors.
    Json,
}

/// Why logs or metrics could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is not a list of `target=level`. Allowed: `info`, `nbd_replica=debug,info`.
    #[error("log filter {filter:?} is not valid (write \"info\" or \"nbd_replica=debug,info\")")]
    Filter { filter: String, source: ParseError },
    #[error("logging is already set up in this process")]
    LoggerSet(#[source] TryInitError),
    /// A metrics recorder is already installed, or building the recorder failed.
    #[error("install metrics recorder")]
    Recorder(#[source] BuildError),
    /// The thread that folds samples into histograms could not be started.
    #[error("start metrics upkeep thread")]
    Upkeep(#[source] std::io::Error),
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// A log format that is neither `text` nor `json`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a log format: use \"text\" or \"json\"")]
pub struct UnknownLogFormat(String);

impl FromStr for LogFormat {
    type Err = UnknownLogFormat;

    fn from_str(text: &str) -> Result<Self, UnknownLogFormat> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => Err(UnknownLogFormat(other.to_owned())),
        }
    }
}

/// Sends the process's log events to standard error.
///
/// `filter` selects the events (`info`, `nbd_replica=debug,info`). `None` uses `RUST_LOG`, or
/// `info` if that variable is unset or empty.
///
/// # Errors
/// The filter is invalid, or a logger is already installed.
pub fn init_logging(format: LogFormat, filter: Option<&str>) -> Result<(), TelemetryError> {
    init(format, filter, false)
}

/// As [`init_logging`], with the name of the thread in each line (`threadName` in JSON).
///
/// # Errors
/// As [`init_logging`].
pub fn init_logging_by_thread(
    format: LogFormat,
    filter: Option<&str>,
) -> Result<(), TelemetryError> {
    init(format, filter, true)
}

fn init(format: LogFormat, filter: Option<&str>, thread_names: bool) -> Result<(), TelemetryError> {
    let from_environment = std::env::var("RUST_LOG").ok();
    let filter = effective_filter(filter, from_environment.as_deref())?;
    // The module `trace` reports the same problems, and hides the secrets in variables.
    let filter = filter.add_directive("opentelemetry=off".parse().expect("the text is constant"));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(LogOutput);
    // The logger would report its own errors with `eprintln!`, which can panic.
    let builder = builder.log_internal_errors(false).with_thread_names(thread_names);
    match format {
        LogFormat::Text => {
            let colour = std::io::IsTerminal::is_terminal(&std::io::stderr());
            builder.with_ansi(colour).fmt_fields(EscapedFields).finish().try_init()
        }
        LogFormat::Json => builder.json().map_event_format(EscapedJson).finish().try_init(),
    }
    .map_err(TelemetryError::LoggerSet)
}

fn effective_filter(
    given: Option<&str>,
    environment: Option<&str>,
) -> Result<EnvFilter, TelemetryError> {
    let set = environment.filter(|text| !text.trim().is_empty());
    let text = given.or(set).unwrap_or("info");
    EnvFilter::builder()
        .parse(text)
        .map_err(|source| TelemetryError::Filter { filter: text.to_owned(), source })
}

/// Installs the process's metrics recorder and returns the handle that renders it for Prometheus.
///
/// Also starts the permanent thread `metrics-upkeep`, which bounds the memory for samples even if
/// the metrics are never scraped.
///
/// # Errors
/// A recorder is already installed.
pub fn metrics_recorder() -> Result<PrometheusHandle, TelemetryError> {
    let handle = builder()
        .and_then(PrometheusBuilder::install_recorder)
        .map_err(TelemetryError::Recorder)?;
    spawn_upkeep(handle.clone())?;
    Ok(handle)
}

/// The metrics recorder of one service, when several services share a process. Copies refer to the
/// same recorder.
///
/// A metric belongs to the recorder of the thread that registered it, even if other threads update
/// it. Each thread of the service must therefore call [`enter`](Self::enter) before registering
/// metrics.
#[derive(Clone, Copy)]
pub struct ThreadRecorder {
    recorder: &'static PrometheusRecorder,
}

impl ThreadRecorder {
    /// Creates a recorder and its upkeep thread. Both live until the process exits.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn new() -> Result<Self, TelemetryError> {
        let recorder = builder().map_err(TelemetryError::Recorder)?.build_recorder();
        spawn_upkeep(recorder.handle())?;
        Ok(Self { recorder: Box::leak(Box::new(recorder)) })
    }

    /// The handle that renders the metrics for Prometheus.
    #[must_use]
    pub fn handle(&self) -> PrometheusHandle {
        self.recorder.handle()
    }

    /// Makes this the calling thread's recorder until the thread exits.
    pub fn enter(&self) {
        // Dropping the guard would restore the previous recorder.
        std::mem::forget(metrics::set_default_local_recorder(self.recorder));
    }
}

impl fmt::Debug for ThreadRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThreadRecorder").finish_non_exhaustive()
    }
}

/// Starts the thread that folds samples into their buckets.
fn spawn_upkeep(upkeep: PrometheusHandle) -> Result<(), TelemetryError> {
    thread::Builder::new()
        .name("metrics-upkeep".to_owned())
        .spawn(move || {
            loop {
                thread::sleep(UPKEEP_INTERVAL);
                upkeep.run_upkeep();
            }
        })
        .map_err(TelemetryError::Upkeep)?;
    Ok(())
}

fn builder() -> Result<PrometheusBuilder, BuildError> {
    let stalls = Matcher::Suffix("_stall_seconds".to_owned());
    let counts = Matcher::Suffix("_jobs".to_owned());
    PrometheusBuilder::new()
        .set_buckets(&HISTOGRAM_BUCKETS_SECONDS)?
        .set_buckets_for_metric(stalls, &STALL_BUCKETS_SECONDS)?
        .set_buckets_for_metric(counts, &COUNT_BUCKETS)
}

/// The handle of a recorder that is not installed, for testing routes.
#[cfg(test)]
pub(crate) fn detached_handle() -> PrometheusHandle {
    builder().unwrap().build_recorder().handle()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_wins_over_the_environment_and_info_is_the_default() {
        let filter = |given, environment| effective_filter(given, environment).unwrap().to_string();
        assert_eq!(filter(None, None), "info");
        assert_eq!(filter(None, Some(" ")), "info");
        assert_eq!(filter(None, Some("warn")), "warn");
        assert_eq!(filter(Some("debug"), Some("warn")), "debug");
        let error = effective_filter(Some("a=b=c"), None).unwrap_err();
        assert!(error.to_string().contains("\"a=b=c\""), "{error}");
    }

    #[test]
    fn logger_and_recorder_are_installed_only_once() {
        init_logging(LogFormat::Text, Some("off")).unwrap();
        let again = init_logging(LogFormat::Json, Some("off"));
        assert!(matches!(again, Err(TelemetryError::LoggerSet(_))), "{again:?}");

        let handle = metrics_recorder().unwrap();
        metrics::histogram!("stage_seconds").record(0.00015);
        assert!(handle.render().contains("stage_seconds_bucket{le=\"0.00015\"} 1"));
        metrics::histogram!("some_stall_seconds").record(40.0);
        assert!(handle.render().contains("some_stall_seconds_bucket{le=\"60\"} 1"));
        metrics::histogram!("some_jobs").record(5.0);
        assert!(handle.render().contains("some_jobs_bucket{le=\"4\"} 0"), "{}", handle.render());
        assert!(handle.render().contains("some_jobs_bucket{le=\"8\"} 1"));
        assert!(matches!(metrics_recorder(), Err(TelemetryError::Recorder(_))));
    }

    #[test]
    fn metrics_go_to_the_recorder_of_the_registering_thread() {
        let [one, other] = [(); 2].map(|()| ThreadRecorder::new().unwrap());
        let count = |recorder: ThreadRecorder, times| {
            let register = move || {
                recorder.enter();
                metrics::counter!("rounds_total")
            };
            thread::spawn(register).join().unwrap().increment(times);
        };
        count(one, 1);
        count(other, 2);
        count(one, 4);
        assert!(one.handle().render().contains("rounds_total 5"), "{}", one.handle().render());
        assert!(other.handle().render().contains("rounds_total 2"));
    }

    #[test]
    fn buckets_rise() {
        assert!(HISTOGRAM_BUCKETS_SECONDS.is_sorted_by(|a, b| a < b));
        assert!(STALL_BUCKETS_SECONDS.is_sorted_by(|a, b| a < b));
        assert!(COUNT_BUCKETS.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn formats_parse_as_they_print() {
        for format in [LogFormat::Text, LogFormat::Json] {
            assert_eq!(format.to_string().parse(), Ok(format));
        }
        assert!("xml".parse::<LogFormat>().is_err());
    }
}
