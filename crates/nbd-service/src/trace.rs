//! Distributed tracing of sampled requests. Spans go to a collector such as Jaeger, by OTLP over
//! gRPC.
//!
//! The OpenTelemetry SDK creates spans only for sampled requests. An unsampled request costs one
//! branch ([`Sampler::take`]), and its span is `None`. There is no global tracer, so each service
//! in a process can have its own.
//!
//! ```text
//!  Sampler::take ─▶ Tracer::root ─▶ Span ── child ─▶ Span ── dropped ─▶ queue ─▶ exporter ═▶ OTLP
//!                                    │ context                        bounded     task
//!                                    ▼
//!                                 Context ══ relay, Raft stream, header ══▶ Tracer::child_of
//! ```
//!
//! An unreachable collector neither blocks requests nor increases memory use. The queue holds
//! [`QUEUE_SPANS_MAX`] spans. Spans that do not fit or cannot be sent are dropped and counted in
//! `trace_spans_dropped_total`. The exporter logs one line when exports start failing and one when
//! they recover.
//!
//! - `settings`: [`Settings`], from the OpenTelemetry environment variables.
//! - `exporter`: the task that sends spans.
//! - `sampler`: [`Sampler`].
//! - `headers`: trace contexts in HTTP and gRPC headers.

mod exporter;
mod headers;
mod partial_success;
mod sampler;
mod settings;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use metrics::{Counter, counter, describe_counter};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, Status, TraceContextExt as _, TraceFlags, TraceId,
    TraceState, Tracer as _, TracerProvider as _,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, SpanData, SpanLimits, SpanProcessor};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::exporter::QUEUE_SPANS_MAX;
pub use self::headers::{HttpTraces, Incoming, TRACEPARENT, client_span, in_current_trace, traced};
pub use self::sampler::Sampler;
pub use self::settings::{InvalidTrace, RATIO_DEFAULT, Settings};
pub use opentelemetry::Value;
pub use opentelemetry::trace::SpanKind as Kind;

/// Maximum events per span. A request with more events is stuck, and the first events show why.
const EVENTS_MAX: u32 = 32;

/// How long shutdown waits for queued spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a parent span, within a process or across processes. Only sampled requests have a
/// context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    /// High and low half of the trace's id, not both 0.
    trace: [u64; 2],
    span: NonZeroU64,
}

impl Context {
    /// Returns `None` if either id is 0, which is invalid.
    #[must_use]
    pub fn new(trace_id: u128, span_id: u64) -> Option<Self> {
        let span = NonZeroU64::new(span_id)?;
        (trace_id != 0).then_some(Self { trace: halves(trace_id), span })
    }

    fn for_sdk(self, is_remote: bool) -> SpanContext {
        let trace = TraceId::from_bytes(self.trace_id().to_be_bytes());
        let span = SpanId::from_bytes(self.span_id().to_be_bytes());
        SpanContext::new(trace, span, TraceFlags::SAMPLED, is_remote, TraceState::NONE)
    }

    /// The trace's id, never 0.
    #[must_use]
    pub const fn trace_id(self) -> u128 {
        ((self.trace[0] as u128) << 64) | self.trace[1] as u128
    }

    /// The span's id, never 0.
    #[must_use]
    pub const fn span_id(self) -> u64 {
        self.span.get()
    }
}

/// Splits a trace id into its high and low halves, for the wire format.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "splits the id into halves")]
pub const fn halves(trace_id: u128) -> [u64; 2] {
    [(trace_id >> 64) as u64, trace_id as u64]
}

/// The resource attributes that identify a service, following OpenTelemetry's semantic conventions.
#[derive(Debug, Clone, Copy)]
pub struct Service<'a> {
    /// `service.name`: `nbd-lb`, `nbd-replica` or `nbd-control`. The environment can override it.
    pub name: &'static str,
    /// `service.instance.id`: the name of the node or of the process.
    pub instance: &'a str,
    /// `service.version`.
    pub version: &'static str,
}

/// Creates spans, unless tracing is [off](Tracer::off). Clones are cheap and share their state.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Shared>>);

struct Shared {
    spans: SdkTracer,
    /// The sampling ratio, scaled so that `u64::MAX` samples every request.
    threshold: u64,
    /// Cancelled to make the exporter flush its queue and exit.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tracer").field(&self.0.is_some()).finish()
    }
}

impl Tracer {
    /// A tracer that creates no spans.
    #[must_use]
    pub const fn off() -> Self {
        Self(None)
    }

    /// Creates a tracer and starts its exporter task. The tracer is off if `settings` have no
    /// endpoint. The exporter's metrics are registered on the calling thread.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn start(settings: &Settings, service: Service<'_>) -> Self {
        settings.warn();
        let Some(endpoint) = settings.endpoint() else { return Self::off() };
        let exporter = match exporter::connect(endpoint, settings, settings.resource(service)) {
            Ok(exporter) => exporter,
            Err(error) => {
                tracing::warn!(endpoint, %error, "cannot create trace exporter: tracing is off");
                return Self::off();
            }
        };
        let (queue, spans) = mpsc::channel(QUEUE_SPANS_MAX);
        describe_counter!("trace_spans_exported_total", "Spans sent to the collector.");
        describe_counter!("trace_spans_dropped_total", "Spans dropped before or during export.");
        let dropped = counter!("trace_spans_dropped_total");
        let limits = SpanLimits { max_events_per_span: EVENTS_MAX, ..SpanLimits::default() };
        let provider = SdkTracerProvider::builder()
            .with_span_processor(Queue { spans: queue, dropped: dropped.clone() })
            .with_sampler(opentelemetry_sdk::trace::Sampler::AlwaysOn)
            .with_span_limits(limits)
            .build();
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let task = exporter::ExportTask {
            endpoint: endpoint.to_owned(),
            exporter,
            timeout: settings.timeout,
            spans,
            exported: counter!("trace_spans_exported_total"),
            dropped,
            stop: stop.clone(),
        };
        tasks.spawn(task.run());
        tracing::info!(endpoint, ratio = settings.ratio(), "tracing enabled");
        let threshold = sampler::threshold(settings.ratio());
        let scope =
            InstrumentationScope::builder("cinderblock").with_version(service.version).build();
        let spans = provider.tracer_with_scope(scope);
        Self(Some(Arc::new(Shared { spans, threshold, stop, tasks })))
    }

    #[must_use]
    pub const fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Creates a sampler for the requests of one connection.
    #[must_use]
    pub fn sampler(&self) -> Sampler {
        Sampler::new(self.0.as_ref().map(|shared| shared.threshold))
    }

    /// Starts the root span of a new trace. Returns `None` if tracing is off.
    #[must_use]
    pub fn root(&self, name: impl Into<Cow<'static, str>>, kind: Kind) -> Option<Span> {
        let shared = self.0.as_ref()?;
        Some(Span::begin(&shared.spans, None, SpanBuilder::from_name(name).with_kind(kind)))
    }

    /// Starts a child of a local or remote span. Returns `None` if tracing is off.
    #[must_use]
    pub fn child_of(
        &self,
        parent: Context,
        name: impl Into<Cow<'static, str>>,
        kind: Kind,
    ) -> Option<Span> {
        self.child_since(parent, name, kind, SystemTime::now())
    }

    /// Like [`child_of`](Self::child_of), with an explicit start time.
    #[must_use]
    pub fn child_since(
        &self,
        parent: Context,
        name: impl Into<Cow<'static, str>>,
        kind: Kind,
        start: SystemTime,
    ) -> Option<Span> {
        let shared = self.0.as_ref()?;
        let parent = Some((parent, kind == Kind::Server));
        let builder = SpanBuilder::from_name(name).with_kind(kind).with_start_time(start);
        Some(Span::begin(&shared.spans, parent, builder))
    }

    /// Starts the span of an incoming request, following the sampling decision in its headers.
    /// Without trace headers, `sampler` decides whether to start a new trace.
    #[must_use]
    pub fn server_span(
        &self,
        incoming: Incoming,
        sampler: Option<&mut Sampler>,
        name: impl Into<Cow<'static, str>>,
    ) -> Option<Span> {
        match incoming {
            Incoming::Sampled(parent) => self.child_of(parent, name, Kind::Server),
            Incoming::NotSampled => None,
            Incoming::Absent => {
                let picked = sampler.is_some_and(Sampler::take);
                picked.then(|| self.root(name, Kind::Server)).flatten()
            }
        }
    }

    /// Flushes the queued spans, waiting at most one second. Later spans from other clones are
    /// dropped.
    pub async fn shutdown(&self) {
        self.shutdown_within(FLUSH_TIMEOUT).await;
    }

    async fn shutdown_within(&self, within: Duration) {
        let Some(shared) = &self.0 else { return };
        shared.stop.cancel();
        shared.tasks.close();
        if tokio::time::timeout(within, shared.tasks.wait()).await.is_err() {
            tracing::debug!("trace flush timed out");
        }
    }
}

/// Passes finished spans to the exporter task without blocking.
#[derive(Debug)]
struct Queue {
    spans: mpsc::Sender<SpanData>,
    dropped: Counter,
}

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut opentelemetry_sdk::trace::Span, _: &opentelemetry::Context) {}

    fn on_end(&self, span: SpanData) {
        if self.spans.try_send(span).is_err() {
            self.dropped.increment(1);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// One timed step of a sampled request. The span ends when it is dropped.
pub struct Span(Box<Recording>);

struct Recording {
    span: opentelemetry_sdk::trace::Span,
    /// Creates child spans.
    spans: SdkTracer,
    start: SystemTime,
    end: Option<SystemTime>,
    /// The parent span, if it must end right after this span.
    enclosing: Option<Span>,
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Span").field(&self.context()).finish()
    }
}

impl Span {
    /// Starts a span. The flag in `parent` is true if the parent is in another process.
    fn begin(spans: &SdkTracer, parent: Option<(Context, bool)>, mut builder: SpanBuilder) -> Self {
        let start = *builder.start_time.get_or_insert_with(SystemTime::now);
        let parent_context = match parent {
            Some((parent, is_remote)) => {
                opentelemetry::Context::new().with_remote_span_context(parent.for_sdk(is_remote))
            }
            None => opentelemetry::Context::new(),
        };
        let span = spans.build_with_context(builder, &parent_context);
        Self(Box::new(Recording { span, spans: spans.clone(), start, end: None, enclosing: None }))
    }

    /// The context with which other tasks or processes create child spans.
    #[must_use]
    pub fn context(&self) -> Context {
        let context = self.0.span.span_context();
        let trace_id = u128::from_be_bytes(context.trace_id().to_bytes());
        let span_id = u64::from_be_bytes(context.span_id().to_bytes());
        Context::new(trace_id, span_id).expect("the SDK makes no ids that are 0")
    }

    /// Starts a child span now.
    #[must_use]
    pub fn child(&self, name: impl Into<Cow<'static, str>>) -> Self {
        self.child_since(name, SystemTime::now())
    }

    /// Starts a child span with an explicit start time.
    #[must_use]
    pub fn child_since(&self, name: impl Into<Cow<'static, str>>, start: SystemTime) -> Self {
        let builder = SpanBuilder::from_name(name).with_kind(Kind::Internal).with_start_time(start);
        Self::begin(&self.0.spans, Some((self.context(), false)), builder)
    }

    /// Starts a final child span. This span ends when the child ends.
    #[must_use]
    pub fn into_last_child(self, name: impl Into<Cow<'static, str>>) -> Self {
        let mut child = self.child(name);
        child.0.enclosing = Some(self);
        child
    }

    /// Sets an explicit end time, which is used instead of the time of the drop.
    #[must_use]
    pub fn until(mut self, end: SystemTime) -> Self {
        self.0.end = Some(end);
        self
    }

    #[must_use]
    pub const fn start(&self) -> SystemTime {
        self.0.start
    }

    /// Sets an attribute and returns the span.
    #[must_use]
    pub fn with(mut self, key: &'static str, value: impl Into<Value>) -> Self {
        self.set(key, value);
        self
    }

    /// Renames a span whose operation was not yet known at its start.
    pub fn rename(&mut self, name: &'static str) {
        self.0.span.update_name(name);
    }

    /// Sets an attribute. Set each key only once.
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.span.set_attribute(KeyValue::new(key, value));
    }

    /// Records an event at the current time. A span keeps at most 32 events.
    pub fn event<const N: usize>(&mut self, name: &'static str, about: [(&'static str, Value); N]) {
        let attributes = about.into_iter().map(|(key, value)| KeyValue::new(key, value)).collect();
        self.0.span.add_event(name, attributes);
    }

    /// Sets the span's status to error.
    pub fn error(&mut self, reason: impl Into<Cow<'static, str>>) {
        self.0.span.set_status(Status::error(reason));
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        // The span must not end before its start, even if the clock was set back.
        self.span.end_with_timestamp(self.end.unwrap_or_else(SystemTime::now).max(self.start));
    }
}

/// The wall-clock time of an earlier instant.
#[must_use]
pub fn time_of(instant: Instant) -> SystemTime {
    ago(instant.elapsed())
}

/// The current wall-clock time minus `elapsed`.
#[must_use]
pub fn ago(elapsed: Duration) -> SystemTime {
    let now = SystemTime::now();
    now.checked_sub(elapsed).unwrap_or(now)
}
