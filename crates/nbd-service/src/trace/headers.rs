//! Contexts in headers: `traceparent` of W3C Trace Context, and Jaeger's `uber-trace-id`.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::future::Future;

use axum::extract::{MatchedPath, Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;

use super::{Context, Kind, Span, Tracer};

/// Name of the header of W3C Trace Context.
pub const TRACEPARENT: &str = "traceparent";

/// The "sampled" bit in the flags of both headers.
const SAMPLED: u8 = 1;

/// The trace context in the headers of an incoming request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incoming {
    /// The request has no valid trace header.
    Absent,
    /// The caller did not sample the request.
    NotSampled,
    /// The caller sampled the request. Holds the parent span.
    Sampled(Context),
}

impl Incoming {
    /// Parses HTTP headers. `traceparent` takes precedence over `uber-trace-id`.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Self {
        Self::read(|name| headers.get(name)?.to_str().ok())
    }

    /// Parses any kind of headers or metadata. `text` looks up a value by name.
    #[must_use]
    pub fn read<'a>(text: impl Fn(&'static str) -> Option<&'a str>) -> Self {
        let parsed = text(TRACEPARENT).and_then(traceparent);
        parsed.or_else(|| uber_trace_id(text("uber-trace-id")?)).unwrap_or(Self::Absent)
    }

    fn new(trace_id: u128, span_id: u64, flags: u8) -> Option<Self> {
        let context = Context::new(trace_id, span_id)?;
        Some(if flags & SAMPLED != 0 { Self::Sampled(context) } else { Self::NotSampled })
    }
}

impl Context {
    /// The value of a `traceparent` header.
    #[must_use]
    pub fn traceparent(self) -> String {
        let mut header = String::with_capacity(55);
        let _ = write!(header, "00-{:032x}-{:016x}-01", self.trace_id(), self.span_id());
        header
    }
}

/// Parses `00-{trace: 32 digits}-{span: 16}-{flags: 2}`. Later versions may append fields.
fn traceparent(header: &str) -> Option<Incoming> {
    let mut parts = header.trim().split('-');
    let (version, trace) = (parts.next()?, parts.next()?);
    let (span, flags) = (parts.next()?, parts.next()?);
    let is_lower = |text: &str| text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let lengths = [version, trace, span, flags].map(str::len);
    let is_valid = lengths == [2, 32, 16, 2]
        && [version, trace, span, flags].into_iter().all(is_lower)
        && version != "ff"
        && (version != "00" || parts.next().is_none());
    if !is_valid {
        return None;
    }
    let trace = u128::from_str_radix(trace, 16).ok()?;
    let (span, flags) = (u64::from_str_radix(span, 16).ok()?, u8::from_str_radix(flags, 16).ok()?);
    Incoming::new(trace, span, flags)
}

/// `{trace}:{span}:{parent}:{flags}`, in hexadecimal digits; leading zeroes may be left out, and
/// the colons may be percent-encoded.
fn uber_trace_id(header: &str) -> Option<Incoming> {
    let header = header.trim().replace("%3A", ":").replace("%3a", ":");
    let parts: Vec<&str> = header.split(':').collect();
    let [trace, span, _parent, flags] = parts[..] else { return None };
    let is_hex = |text: &&str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_hexdigit());
    if ![trace, span, flags].iter().all(is_hex) {
        return None;
    }
    let trace = u128::from_str_radix(trace, 16).ok()?;
    let (span, flags) = (u64::from_str_radix(span, 16).ok()?, u8::from_str_radix(flags, 16).ok()?);
    Incoming::new(trace, span, flags)
}

tokio::task_local! {
    /// The request that the task serves.
    static CURRENT: CurrentTrace;
}

/// A request that is being served, and is traced.
#[derive(Debug, Clone)]
struct CurrentTrace {
    tracer: Tracer,
    context: Context,
}

/// Starts a span for an outgoing call. Returns `None` unless the calling task serves a traced
/// request.
#[must_use]
pub fn client_span(name: impl Into<Cow<'static, str>>) -> Option<Span> {
    let name: Cow<'static, str> = name.into();
    let span =
        |current: &CurrentTrace| current.tracer.child_of(current.context, name, Kind::Client);
    CURRENT.try_with(span).ok().flatten()
}

/// Wraps `future` so that it keeps the current trace context when it runs in another task.
pub fn in_current_trace<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let current = CURRENT.try_with(CurrentTrace::clone).ok();
    async move {
        match current {
            Some(current) => CURRENT.scope(current, future).await,
            None => future.await,
        }
    }
}

/// How requests over HTTP are traced.
#[derive(Debug, Clone)]
pub struct HttpTraces {
    pub tracer: Tracer,
    /// Whether to also sample requests that have no trace context. Leave this off for probes and
    /// scrapes, which are frequent and already covered by metrics.
    pub sample_randomly: bool,
}

/// An axum middleware that creates a span for each sampled request. [`client_span`] creates its
/// child spans.
pub async fn traced(State(traces): State<HttpTraces>, request: Request, next: Next) -> Response {
    let HttpTraces { tracer, sample_randomly } = traces;
    let incoming = if tracer.is_on() { Incoming::of(request.headers()) } else { Incoming::Absent };
    let route = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let method = request.method().to_string();
    let name = match &route {
        Some(route) => format!("{method} {route}"),
        None => method.clone(),
    };
    let mut sampler = sample_randomly.then(|| tracer.sampler());
    let Some(mut span) = tracer.server_span(incoming, sampler.as_mut(), name) else {
        return next.run(request).await;
    };
    span.set("http.request.method", method);
    span.set("url.path", request.uri().path().to_owned());
    if let Some(route) = route {
        span.set("http.route", route);
    }
    let current = CurrentTrace { tracer, context: span.context() };
    let response = CURRENT.scope(current, next.run(request)).await;
    span.set("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        span.error(response.status().to_string());
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
    const SPAN: u64 = 0x00f0_67aa_0ba9_02b7;

    fn of(name: &'static str, value: &str) -> Incoming {
        let mut headers = HeaderMap::new();
        headers.insert(name, value.parse().unwrap());
        Incoming::of(&headers)
    }

    #[test]
    fn traceparent_is_read_as_w3c_says() {
        let sampled = Incoming::Sampled(Context::new(TRACE, SPAN).unwrap());
        let header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        assert_eq!(of("traceparent", header), sampled);
        assert_eq!(Context::new(TRACE, SPAN).unwrap().traceparent(), header);
        let unsampled = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
        assert_eq!(of("traceparent", unsampled), Incoming::NotSampled);
        let later = "cc-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-what-will-be";
        assert_eq!(of("traceparent", later), sampled);
        for wrong in [
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "00-4bf92f3577b34da6a3ce929d0e0e473-00f067aa0ba902b7-01",
            "",
        ] {
            assert_eq!(of("traceparent", wrong), Incoming::Absent, "{wrong}");
        }
    }

    #[test]
    fn uber_trace_id_is_read_as_jaeger_writes_it() {
        let sampled = Incoming::Sampled(Context::new(TRACE, SPAN).unwrap());
        let header = "4bf92f3577b34da6a3ce929d0e0e4736:f067aa0ba902b7:0:1";
        assert_eq!(of("uber-trace-id", header), sampled);
        assert_eq!(of("uber-trace-id", &header.replace(':', "%3A")), sampled);
        let debug = "4bf92f3577b34da6a3ce929d0e0e4736:00f067aa0ba902b7:0:3";
        assert_eq!(of("uber-trace-id", debug), sampled);
        let short = Incoming::Sampled(Context::new(0xabc, 0xd).unwrap());
        assert_eq!(of("uber-trace-id", "abc:d:0:1"), short);
        assert_eq!(of("uber-trace-id", "abc:d:0:0"), Incoming::NotSampled);
        for wrong in ["abc:d:0", "abc:d:0:1:2", "0:d:0:1", "abc:0:0:1", "+abc:d:0:1", "", "::::"] {
            assert_eq!(of("uber-trace-id", wrong), Incoming::Absent, "{wrong}");
        }
    }

    #[test]
    fn the_standard_header_comes_first() {
        let mut headers = HeaderMap::new();
        headers.insert("uber-trace-id", "abc:d:0:1".parse().unwrap());
        headers.insert(
            "traceparent",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00".parse().unwrap(),
        );
        assert_eq!(Incoming::of(&headers), Incoming::NotSampled);
    }
}
