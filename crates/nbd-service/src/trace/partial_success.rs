//! Learns which spans a collector has rejected in a successful response.
//!
//! opentelemetry-otlp reports OTLP's `partial_success` only as a log event. Each export therefore
//! runs with a subscriber that keeps this event.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::instrument::WithSubscriber as _;
use tracing::{Dispatch, Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

/// The most characters of a collector's message that are logged.
const MESSAGE_CHARS_MAX: usize = 300;

/// A collector's objection to a batch. Without rejected spans, it is only a warning.
#[derive(Debug, Default)]
pub(super) struct PartialSuccess {
    pub(super) rejected: u64,
    pub(super) message: String,
}

/// Watches one export at a time.
pub(super) struct Observer {
    subscriber: Dispatch,
    latest: Latest,
}

#[derive(Clone, Default)]
struct Latest(Arc<Mutex<Option<PartialSuccess>>>);

impl Observer {
    pub(super) fn new() -> Self {
        let latest = Latest::default();
        let filter = Targets::new().with_target("opentelemetry", Level::WARN);
        let subscriber = tracing_subscriber::registry().with(latest.clone()).with(filter);
        Self { subscriber: subscriber.into(), latest }
    }

    pub(super) async fn run<F: Future>(&self, export: F) -> (F::Output, Option<PartialSuccess>) {
        let result = export.with_subscriber(self.subscriber.clone()).await;
        (result, self.latest.0.lock().take())
    }
}

impl<S: Subscriber> Layer<S> for Latest {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().name().ends_with(".PartialSuccess") {
            event.record(self.0.lock().insert(PartialSuccess::default()));
        }
    }
}

impl Visit for PartialSuccess {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name() == "rejected_spans" {
            self.rejected = value.try_into().unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "error_message" {
            self.message = value.chars().take(MESSAGE_CHARS_MAX).collect();
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}
