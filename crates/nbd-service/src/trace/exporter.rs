//! Exports finished spans in batches.

use std::path::Path;
use std::time::Duration;

use metrics::Counter;
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{
    ExporterBuildError, SpanExporter as OtlpExporter, WithExportConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Settings;
use super::partial_success::{Observer, PartialSuccess};
use super::settings::TlsFiles;

/// Capacity of the export queue, about 2 MiB. A write through a load balancer creates about 20
/// spans.
pub const QUEUE_SPANS_MAX: usize = 4096;

const BATCH_SPANS_MAX: usize = 512;

/// How long the first span of a batch waits for others.
const BATCH_DELAY_MAX: Duration = Duration::from_secs(1);

/// Builds an exporter that connects on first use and reconnects when necessary.
pub(super) fn connect(
    endpoint: &str,
    settings: &Settings,
    resource: Resource,
) -> Result<OtlpExporter, ExporterBuildError> {
    let builder = OtlpExporter::builder().with_tonic();
    let mut builder = builder.with_endpoint(endpoint).with_timeout(settings.timeout);
    if endpoint.starts_with("https://") {
        builder = builder.with_tls_config(tls(&settings.tls));
    }
    let mut exporter = builder.build()?;
    exporter.set_resource(&resource);
    Ok(exporter)
}

fn tls(files: &TlsFiles) -> ClientTlsConfig {
    let config = ClientTlsConfig::new();
    let config = match files.certificate.as_deref().and_then(read) {
        Some(trusted) => config.ca_certificate(Certificate::from_pem(trusted)),
        None => config.with_enabled_roots(),
    };
    let client = files.client.as_ref().and_then(|(key, own)| Some((read_key(key)?, read(own)?)));
    match client {
        Some((key, own)) => config.identity(Identity::from_pem(own, key)),
        None => config,
    }
}

/// Reads a TLS file. An unreadable file is logged and treated as not configured.
fn read(file: &Path) -> Option<String> {
    let content = read_pem(file);
    if let Err(error) = &content {
        warn!(file = %file.display(), %error, "ignoring unreadable TLS file for traces");
    }
    content.ok()
}

/// Like [`read`], but does not log the path, because the variable may hold the key by mistake.
fn read_key(file: &Path) -> Option<String> {
    let content = read_pem(file);
    if let Err(error) = &content {
        warn!(%error, "ignoring unreadable TLS file for traces: check the path of the client key");
    }
    content.ok()
}

fn read_pem(file: &Path) -> anyhow::Result<String> {
    Ok(nbd_tls::pem::blocks(&String::from_utf8_lossy(&std::fs::read(file)?))?.concat())
}

/// The task that exports spans.
pub(super) struct ExportTask {
    pub(super) endpoint: String,
    pub(super) exporter: OtlpExporter,
    /// Timeout for exporting one batch.
    pub(super) timeout: Duration,
    pub(super) spans: mpsc::Receiver<SpanData>,
    pub(super) exported: Counter,
    pub(super) dropped: Counter,
    /// Cancelled to flush the queue and exit.
    pub(super) stop: CancellationToken,
}

/// What became of a batch. Only a change is logged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Accepted,
    Warned,
    Rejected,
    Failed,
}

impl ExportTask {
    /// Runs until the last tracer is dropped, or until `stop` is cancelled and the queue is
    /// flushed.
    pub(super) async fn run(mut self) {
        let (endpoint, observer) = (self.endpoint.clone(), Observer::new());
        let mut previous = Outcome::Accepted;
        while let Some(batch) = self.batch().await {
            let count = batch.len() as u64;
            let export = timeout(self.timeout, self.exporter.export(batch));
            let (outcome, dropped, error) = match observer.run(export).await {
                (Ok(Ok(())), None) => (Outcome::Accepted, 0, String::new()),
                (Ok(Ok(())), Some(PartialSuccess { rejected: 0, message })) => {
                    (Outcome::Warned, 0, message)
                }
                (Ok(Ok(())), Some(PartialSuccess { rejected, message })) => {
                    (Outcome::Rejected, rejected.min(count), message)
                }
                (Ok(Err(error)), _) => (Outcome::Failed, count, error.to_string()),
                (Err(late), _) => (Outcome::Failed, count, late.to_string()),
            };
            match outcome {
                _ if outcome == previous => {}
                Outcome::Accepted => info!(endpoint, "trace export recovered"),
                Outcome::Warned => warn!(endpoint, error, "the trace collector sent a warning"),
                Outcome::Rejected => warn!(endpoint, error, "the trace collector rejects spans"),
                Outcome::Failed => warn!(endpoint, error, "trace export failed: dropping spans"),
            }
            previous = outcome;
            self.exported.increment(count - dropped);
            self.dropped.increment(dropped);
            if outcome == Outcome::Failed && self.stop.is_cancelled() {
                return;
            }
        }
    }

    /// Collects the next batch. Returns `None` when the queue is closed and empty.
    async fn batch(&mut self) -> Option<Vec<SpanData>> {
        let mut batch = Vec::new();
        tokio::select! {
            count = self.spans.recv_many(&mut batch, BATCH_SPANS_MAX) => if count == 0 {
                return None;
            },
            () = self.stop.cancelled() => {
                self.spans.close();
                let count = self.spans.recv_many(&mut batch, BATCH_SPANS_MAX).await;
                return (count > 0).then_some(batch);
            }
        }
        let until = Instant::now() + BATCH_DELAY_MAX;
        while batch.len() < BATCH_SPANS_MAX {
            let limit = BATCH_SPANS_MAX - batch.len();
            tokio::select! {
                more = timeout_at(until, self.spans.recv_many(&mut batch, limit)) => match more {
                    Ok(1..) => {}
                    Ok(0) | Err(_) => break,
                },
                () = self.stop.cancelled() => break,
            }
        }
        Some(batch)
    }
}
