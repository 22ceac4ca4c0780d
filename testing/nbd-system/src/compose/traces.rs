//! Checks the distributed traces of one write and of one request to the control API.

use anyhow::{Context as _, bail};
use nbd_testkit::{ReceivedSpan, SpanCollector, http, write_tree};

use crate::compose::cluster::{CONTROL, Cluster};
use crate::compose::poll::wait_for;

/// The shard of the traced volume. No other client uses that volume.
pub(crate) const SHARD: usize = 0;

/// Size of the region for traced 4 KiB writes. Larger than any run needs.
const REGION_BYTES: u64 = 64 << 20;

/// Trace id of a fictitious caller of the control API.
const TRACE: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
const PARENT_SPAN: u64 = 0x00f0_67aa_0ba9_02b7;

/// OTLP span kinds.
const SERVER: i32 = 2;
const CLIENT: i32 = 3;

/// Requests a trace of a volume's next request, and writes from `offset` until a write is traced.
/// Checks that the trace covers the load balancer, the leader and two followers. The offset
/// distinguishes the write from randomly sampled requests. Returns the number of spans.
///
/// # Errors
/// If the trace does not arrive, or has other spans than expected.
pub(crate) fn check_write(
    cluster: &Cluster,
    collector: &SpanCollector,
    volume: &str,
    offset: u64,
) -> anyhow::Result<usize> {
    let (leader, followers) = cluster.roles(SHARD)?;
    let mut client = cluster.attach(volume)?;
    let path = format!("/api/v1/volumes/{volume}/trace");
    let json = [("content-type", "application/json")];
    let address = cluster.http_address(CONTROL);
    let answer = http::request(address, "POST", &path, &json, br#"{"requests": 1}"#)?;
    if answer.status != 200 || answer.json()["sessions"] != 1 {
        bail!("the trace request failed: {answer:?}");
    }
    let region = offset..offset + REGION_BYTES;
    let is_root = |span: &ReceivedSpan| {
        let at = span.attributes.get("nbd.offset").and_then(|at| at.parse().ok());
        let here = at.is_some_and(|at: u64| region.contains(&at));
        span.parent.is_none() && span.name == "NBD write" && here
    };
    // The API can reply before the trace request reaches the load balancer, so keep writing.
    let mut offsets = region.clone().step_by(4096);
    let balancer = wait_for("the root of a write", || {
        let offset = offsets.next().context("the traced region is exhausted")?;
        client.write(offset, &[7; 4096]).context("write to the traced volume")?;
        let seen = collector.received();
        let root = seen.iter().find(|span| is_root(span)).context("no root span yet")?;
        Ok(root.instance().to_owned())
    })?;
    let expected = write_tree(&balancer, leader, followers);
    let tree = wait_for("all spans of the write", || {
        let tree = collector.tree_of(is_root).unwrap_or_default();
        if tree.len() < expected.len() {
            bail!("received so far:\n{}", tree.join("\n"));
        }
        Ok(tree)
    })?;
    if tree != expected {
        bail!("the write's spans are\n{}\nexpected\n{}", tree.join("\n"), expected.join("\n"));
    }
    Ok(tree.len())
}

/// Calls the control API with a `traceparent` header, and checks that the trace continues through
/// the API to the replicas.
///
/// # Errors
/// If the spans do not arrive.
pub(crate) fn check_control(cluster: &Cluster, collector: &SpanCollector) -> anyhow::Result<usize> {
    let parent = format!("00-{TRACE:032x}-{PARENT_SPAN:016x}-01");
    let headers = [("traceparent", parent.as_str())];
    let address = cluster.http_address(CONTROL);
    let answer = http::request(address, "GET", "/api/v1/volumes", &headers, b"")?;
    if answer.status != 200 {
        bail!("listing volumes failed: {answer:?}");
    }
    wait_for("the spans of a request to the control API", || {
        let mut seen = collector.received();
        seen.retain(|span| span.trace == TRACE);
        if is_complete(&seen) { Ok(seen.len()) } else { bail!("received so far: {seen:#?}") }
    })
}

/// Whether the control API's span is a child of the caller's, and each of its calls has a child
/// span from a replica.
fn is_complete(seen: &[ReceivedSpan]) -> bool {
    let of_control = |span: &&ReceivedSpan| {
        span.parent == Some(PARENT_SPAN) && span.service() == CONTROL && span.kind == SERVER
    };
    let Some(root) = seen.iter().find(of_control) else { return false };
    let called = |span: &&ReceivedSpan| span.parent == Some(root.id) && span.kind == CLIENT;
    let answered = |call: &ReceivedSpan| {
        let below =
            |span: &ReceivedSpan| span.parent == Some(call.id) && span.service() == "nbd-replica";
        seen.iter().any(below)
    };
    let mut calls = seen.iter().filter(called).peekable();
    calls.peek().is_some() && calls.all(answered)
}
