//! A trace collector that receives OTLP over gRPC, so that tests can inspect spans.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Timeout for spans to arrive. Far above the exporters' batching delay of one second.
const DEADLINE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A span that the collector received.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceivedSpan {
    /// Attributes of the process, such as `service.name` and `service.instance.id`.
    pub resource: BTreeMap<String, String>,
    pub trace: u128,
    pub id: u64,
    /// `None` for a root span.
    pub parent: Option<u64>,
    pub name: String,
    /// The OTLP span kind: 1 internal, 2 server, 3 client.
    pub kind: i32,
    /// Nanoseconds since 1970.
    pub start_ns: u64,
    /// Nanoseconds since 1970; not before `start_ns`.
    pub end_ns: u64,
    pub attributes: BTreeMap<String, String>,
    /// Name and attributes of each event, in order.
    pub events: Vec<(String, BTreeMap<String, String>)>,
    /// The status message, if the span has an error status.
    pub error: Option<String>,
}

impl ReceivedSpan {
    /// `service.name`.
    pub fn service(&self) -> &str {
        self.resource.get("service.name").map_or("", String::as_str)
    }

    /// `service.instance.id`.
    pub fn instance(&self) -> &str {
        self.resource.get("service.instance.id").map_or("", String::as_str)
    }
}

/// Receives spans on a free port until it is dropped.
#[derive(Debug)]
pub struct SpanCollector {
    address: SocketAddrV4,
    seen: Arc<Mutex<Vec<ReceivedSpan>>>,
    _stop: DropGuard,
}

struct Receiver {
    seen: Arc<Mutex<Vec<ReceivedSpan>>>,
    rejection: Option<&'static str>,
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        let spans = spans(request.into_inner());
        let partial_success = self.rejection.map(|message| ExportTracePartialSuccess {
            rejected_spans: spans.len() as i64,
            error_message: message.to_owned(),
        });
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).extend(spans);
        Ok(tonic::Response::new(ExportTraceServiceResponse { partial_success }))
    }
}

impl SpanCollector {
    /// Starts a collector on 127.0.0.1.
    ///
    /// # Panics
    /// If the collector cannot start.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST)
    }

    /// Starts a collector on another local address, for processes that cannot reach 127.0.0.1.
    ///
    /// # Panics
    /// If the collector cannot start, for example because the address is not local.
    pub fn start_at(address: Ipv4Addr) -> Self {
        Self::serve(address, None)
    }

    /// Like [`start`](Self::start), but each response rejects all spans with `message`.
    pub fn rejecting(message: &'static str) -> Self {
        Self::serve(Ipv4Addr::LOCALHOST, Some(message))
    }

    fn serve(address: Ipv4Addr, rejection: Option<&'static str>) -> Self {
        let seen = Arc::<Mutex<Vec<ReceivedSpan>>>::default();
        let stop = CancellationToken::new();
        let service = Receiver { seen: Arc::clone(&seen), rejection };
        let stopped = stop.clone().cancelled_owned();
        let (port_sender, port_receiver) = mpsc::sync_channel(1);
        thread::spawn(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().expect("make a runtime");
            runtime.block_on(async move {
                let listener = TcpListener::bind((address, 0)).await.expect("bind");
                port_sender
                    .send(listener.local_addr().expect("get the address").port())
                    .expect("send the port");
                let server = tonic::transport::Server::builder()
                    .add_service(TraceServiceServer::new(service))
                    .serve_with_incoming(TcpListenerStream::new(listener));
                tokio::select! {
                    served = server => served.expect("serve"),
                    () = stopped => {}
                }
            });
        });
        let port = port_receiver.recv().expect("the collector starts");
        Self { address: SocketAddrV4::new(address, port), seen, _stop: stop.drop_guard() }
    }

    /// The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All spans that have arrived so far.
    pub fn received(&self) -> Vec<ReceivedSpan> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Polls the received spans until `found` returns a value.
    ///
    /// # Panics
    /// On timeout. The message lists all received spans.
    pub fn wait_for<T>(&self, what: &str, found: impl Fn(&[ReceivedSpan]) -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            let seen = self.received();
            if let Some(found) = found(&seen) {
                return found;
            }
            if started.elapsed() > DEADLINE {
                let lines: Vec<String> = seen.iter().map(|span| format!("{span:?}")).collect();
                panic!("waited {DEADLINE:?} for {what} among\n{}", lines.join("\n"));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the trace whose root is named `root` has at least `spans` spans. Returns the
    /// trace in the format of [`Self::tree_of`].
    ///
    /// # Panics
    /// As [`Self::wait_for`].
    pub fn wait_for_tree(&self, root: &str, spans: usize) -> Vec<String> {
        self.wait_for(&format!("a trace of {spans} spans below {root:?}"), |seen| {
            let tree = tree_in(seen, |span| span.parent.is_none() && span.name == root)?;
            (tree.len() >= spans).then_some(tree)
        })
    }

    /// Renders the trace whose root is the first span that matches `is_root`. Each span is one
    /// line, `service instance: name`, indented below its parent. Siblings are sorted by name.
    pub fn tree_of(&self, is_root: impl Fn(&ReceivedSpan) -> bool) -> Option<Vec<String>> {
        tree_in(&self.received(), is_root)
    }
}

/// The expected trace of a write through a load balancer to three replicas, in the format of
/// [`SpanCollector::tree_of`].
pub fn write_tree(balancer: &str, leader: &str, mut followers: [&str; 2]) -> Vec<String> {
    followers.sort_unstable();
    let (balancer, leads) = (format!("nbd-lb {balancer}"), format!("nbd-replica {leader}"));
    let mut tree = vec![
        format!("{balancer}: NBD write"),
        format!("  {balancer}: decode"),
        format!("  {leads}: lead write"),
        format!("    {leads}: append"),
        format!("      {leads}: fsync"),
    ];
    tree.extend(
        ["apply", "commit", "decode", "propose", "queue"]
            .map(|stage| format!("    {leads}: {stage}")),
    );
    for follower in followers {
        let follows = format!("nbd-replica {follower}");
        tree.extend([
            format!("    {leads}: replicate {follower}"),
            format!("      {follows}: append"),
            format!("        {follows}: fsync"),
            format!("      {follows}: apply"),
        ]);
    }
    tree.push(format!("    {leads}: reply"));
    tree
}

fn tree_in(seen: &[ReceivedSpan], is_root: impl Fn(&ReceivedSpan) -> bool) -> Option<Vec<String>> {
    let root = seen.iter().find(|span| is_root(span))?;
    let trace: Vec<_> = seen.iter().filter(|span| span.trace == root.trace).collect();
    let mut lines = Vec::new();
    draw(root, &trace, 0, &mut lines);
    // Also list the spans whose parent is missing.
    let known: Vec<u64> = trace.iter().map(|span| span.id).collect();
    let is_lost =
        |span: &&&ReceivedSpan| span.parent.is_some_and(|parent| !known.contains(&parent));
    lines.extend(trace.iter().filter(is_lost).map(|span| format!("lost: {}", line(span))));
    Some(lines)
}

fn line(span: &ReceivedSpan) -> String {
    format!("{} {}: {}", span.service(), span.instance(), span.name)
}

fn draw(span: &ReceivedSpan, trace: &[&ReceivedSpan], depth: usize, lines: &mut Vec<String>) {
    lines.push(format!("{}{}", "  ".repeat(depth), line(span)));
    let mut children: Vec<_> = trace.iter().filter(|child| child.parent == Some(span.id)).collect();
    children.sort_by_key(|child| child.name.clone());
    for child in children {
        draw(child, trace, depth + 1, lines);
    }
}

fn spans(request: ExportTraceServiceRequest) -> Vec<ReceivedSpan> {
    let mut seen = Vec::new();
    for of_resource in request.resource_spans {
        let resource = attributes(of_resource.resource.map(|r| r.attributes).unwrap_or_default());
        for span in of_resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            let status = span.status.unwrap_or_default();
            let failed = status.code() == StatusCode::Error;
            let event = |event: opentelemetry_proto::tonic::trace::v1::span::Event| {
                (event.name, attributes(event.attributes))
            };
            seen.push(ReceivedSpan {
                resource: resource.clone(),
                trace: number(&span.trace_id),
                id: u64::try_from(number(&span.span_id)).expect("8 bytes"),
                parent: match span.parent_span_id.as_slice() {
                    [] => None,
                    id => Some(u64::try_from(number(id)).expect("8 bytes")),
                },
                name: span.name,
                kind: span.kind,
                start_ns: span.start_time_unix_nano,
                end_ns: span.end_time_unix_nano,
                attributes: attributes(span.attributes),
                events: span.events.into_iter().map(event).collect(),
                error: failed.then_some(status.message),
            });
        }
    }
    seen
}

fn number(bytes: &[u8]) -> u128 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u128::from(*byte))
}

fn attributes(pairs: Vec<KeyValue>) -> BTreeMap<String, String> {
    let text = |value| match value {
        any_value::Value::StringValue(text) => text,
        any_value::Value::IntValue(number) => number.to_string(),
        any_value::Value::BoolValue(flag) => flag.to_string(),
        other => format!("{other:?}"),
    };
    let pair = |pair: KeyValue| {
        let value = pair.value.and_then(|value| value.value).map(text).unwrap_or_default();
        (pair.key, value)
    };
    pairs.into_iter().map(pair).collect()
}
