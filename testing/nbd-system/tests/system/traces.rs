//! Traces of real processes, as a collector sees them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use nbd_rpc::v1;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_testkit::{
    Cluster, NbdClient, ReceivedSpan, ServerProcess, SpanCollector, free_port, wait_until,
    write_tree,
};
use tokio::runtime::Runtime;

/// Maximum number of attempts to get a read served from memory.
const READS_MAX: usize = 5;

/// Starts three replicas and a load balancer that export traces with the given sampler.
fn cluster(endpoint: &str, sampler: &str) -> Cluster {
    let mut cluster = Cluster::builder()
        .replicas(3)
        .environment("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        .environment("OTEL_TRACES_SAMPLER", sampler)
        .start();
    cluster.put_balancer_in_front();
    cluster
}

fn attach(process: &ServerProcess) -> NbdClient {
    process.connect("traced").unwrap()
}

fn name(cluster: &Cluster, index: usize) -> String {
    cluster.at(index).name().to_owned()
}

#[test]
fn a_write_and_a_read_are_each_one_tree_across_all_processes() {
    let collector = SpanCollector::start();
    let cluster = cluster(&collector.endpoint(), "always_on");
    let (leader, followers) = (cluster.wait_leader(), cluster.followers());
    let balancer = cluster.front().name().to_owned();
    let (leader, [one, two]) =
        (name(&cluster, leader), [followers[0], followers[1]].map(|index| name(&cluster, index)));
    let mut client = attach(cluster.front());
    client.write(4096, &[7; 4096]).unwrap();

    let instance = lb_instance(&collector);
    let expected = write_tree(&instance, &leader, [&one, &two]);
    assert_eq!(collector.wait_for_tree("NBD write", expected.len()), expected, "{balancer}");

    let (lb, lead) = (format!("nbd-lb {instance}"), format!("nbd-replica {leader}"));
    let read = || assert_eq!(client.read(4096, 4096).unwrap(), [7; 4096]);
    let expected = [
        format!("{lb}: NBD read"),
        format!("  {lb}: decode"),
        format!("  {lead}: lead read"),
        format!("    {lead}: cache"),
        format!("    {lead}: decode"),
    ];
    assert_read_tree(&collector, read, &expected);

    let seen = collector.received();
    let write = seen.iter().find(|span| span.name == "NBD write").unwrap();
    assert_eq!((write.attributes["nbd.offset"].as_str(), write.kind), ("4096", 2));
    assert_eq!(write.attributes["nbd.length"], "4096");
    for key in ["service.version", "host.name"] {
        assert!(write.resource.contains_key(key), "{:?}", write.resource);
    }
    let trace: Vec<_> = seen.iter().filter(|span| span.trace == write.trace).collect();
    assert!(trace.iter().all(|span| span.error.is_none()), "{trace:?}");
    // All processes share one clock, so the spans on the critical path lie within the request's
    // span.
    for span in trace
        .iter()
        .filter(|span| ["lead write", "queue", "propose", "commit"].contains(&span.name.as_str()))
    {
        let within = write.start_ns <= span.start_ns && span.end_ns <= write.end_ns;
        assert!(within, "{span:?} in {write:?}");
    }
    let one = |name: &str| trace.iter().find(|span| span.name == name && span.instance() == leader);
    let (queue, propose, commit) = (one("queue"), one("propose"), one("commit"));
    let order = [queue, propose, commit].map(|span| span.unwrap().end_ns);
    assert!(order.is_sorted(), "{order:?}");
}

/// Repeats a read until its trace equals `expected`, the trace of a cached read under a lease. On a
/// busy machine the lease may expire, and the quorum check then adds spans.
fn assert_read_tree(collector: &SpanCollector, mut read: impl FnMut(), expected: &[String]) {
    for _ in 0..READS_MAX {
        let earlier: Vec<u128> = collector.received().iter().map(|span| span.trace).collect();
        read();
        let is_root = |span: &ReceivedSpan| {
            span.parent.is_none() && span.name == "NBD read" && !earlier.contains(&span.trace)
        };
        let tree = collector.wait_for(&format!("the trace {expected:#?}"), |_| {
            let tree = collector.tree_of(is_root)?;
            (tree == expected || tree.len() > expected.len()).then_some(tree)
        });
        if tree == expected {
            return;
        }
        eprintln!("a read was answered another way: {tree:#?}");
    }
    panic!("none of {READS_MAX} reads has the trace {expected:#?}");
}

fn lb_instance(collector: &SpanCollector) -> String {
    let of_balancer = |seen: &[ReceivedSpan]| {
        Some(seen.iter().find(|span| span.service() == "nbd-lb")?.instance().to_owned())
    };
    collector.wait_for("a span of the load balancer", of_balancer)
}

#[test]
fn a_client_of_a_replica_is_traced_from_there() {
    let collector = SpanCollector::start();
    let mut cluster = cluster(&collector.endpoint(), "always_on");
    let leader = cluster.wait_leader();
    cluster.put_in_front(leader);
    let node = format!("nbd-replica {}", name(&cluster, leader));
    let mut client = attach(cluster.front());
    client.write(0, &[1; 4096]).unwrap();
    let tree = collector.wait_for_tree("NBD write", 18);
    assert_eq!(tree[0], format!("{node}: NBD write"));
    assert_eq!(tree[2], format!("  {node}: lead write"));
    let read = || assert_eq!(client.read(0, 4096).unwrap(), [1; 4096]);
    let expected = [format!("{node}: NBD read"), format!("  {node}: cache")];
    assert_read_tree(&collector, read, &expected);
}

#[test]
fn requests_delayed_by_a_failover_record_an_event() {
    let collector = SpanCollector::start();
    let mut cluster = cluster(&collector.endpoint(), "always_on");
    let mut client = attach(cluster.front());
    client.write(0, &[1; 4096]).unwrap();
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).kill_9();
    client.write(0, &[2; 4096]).unwrap();
    let next = name(&cluster, cluster.wait_leader());
    let held_up = |seen: &[ReceivedSpan]| {
        let resumed = |span: &ReceivedSpan| {
            let event = span.events.iter().find(|(name, _)| name == "resumed")?;
            Some((span.name.clone(), event.1["cinderblock.node"].clone(), span.error.clone()))
        };
        seen.iter().find_map(resumed)
    };
    let (span, node, error) = collector.wait_for("an event of the failover", held_up);
    assert_eq!((span.as_str(), node, error), ("NBD write", next, None));
    assert_eq!(client.read(0, 4096).unwrap(), [2; 4096]);
}

#[test]
fn requests_of_a_volume_are_traced_when_asked_for() {
    let collector = SpanCollector::start();
    let cluster = cluster(&collector.endpoint(), "always_off");
    let mut client = attach(cluster.front());
    client.write(0, &[1; 4096]).unwrap();
    let (leader, follower) = (cluster.wait_leader(), cluster.followers()[0]);
    let (host, port) = cluster.at(follower).grpc_address();
    let ask = async {
        let target =
            Some(v1::ShardTarget { cluster: "test".to_owned(), shard: 0, ..Default::default() });
        let (name, requests) = ("traced".to_owned(), 3);
        let message = v1::TraceVolumeRequest { target, name, requests };
        let mut request = tonic::Request::new(message);
        let parent_span = "00-00000000000000000000000000000abc-000000000000000d-01";
        request.metadata_mut().insert("traceparent", parent_span.parse().unwrap());
        let channel = nbd_rpc::channel(&format!("{host}:{port}")).unwrap().connect_lazy();
        ControlClient::new(channel).trace_volume(request).await.unwrap().into_inner()
    };
    let reply = Runtime::new().unwrap().block_on(ask);
    assert_eq!(reply.sessions, 1);
    for _ in 0..10 {
        client.write(0, &[1; 4096]).unwrap();
    }
    let roots = |seen: &[ReceivedSpan]| seen.iter().filter(|span| span.name == "NBD write").count();
    collector.wait_for("three writes", |seen| (roots(seen) >= 3).then_some(()));
    // The call has spans at the follower and at the leader to which it was forwarded.
    let (follower, leader) = (name(&cluster, follower), name(&cluster, leader));
    let call = |node: &str| {
        collector.wait_for("a span of the call", |seen| {
            let of_call = |span: &&ReceivedSpan| span.instance() == node && span.trace == 0xabc;
            seen.iter().find(of_call).cloned()
        })
    };
    let (forwarded, answered) = (call(&follower), call(&leader));
    assert_eq!((forwarded.parent, forwarded.name.as_str()), (Some(0xd), "Control/trace_volume"));
    assert_eq!((answered.parent, answered.name), (Some(forwarded.id), forwarded.name));
    // Any further spans would be exported within a second.
    thread::sleep(Duration::from_secs(2));
    assert_eq!(roots(&collector.received()), 3);
}

#[test]
fn without_sampling_nothing_is_sent() {
    let collector = SpanCollector::start();
    let cluster = cluster(&collector.endpoint(), "always_off");
    let mut client = attach(cluster.front());
    for at in 0..100 {
        client.write(at * 4096, &[1; 4096]).unwrap();
    }
    // Any spans would be exported within a second.
    thread::sleep(Duration::from_secs(3));
    assert_eq!(collector.received(), []);
}

#[test]
fn http_endpoints_continue_incoming_traces() {
    let collector = SpanCollector::start();
    let cluster = cluster(&collector.endpoint(), "always_off");
    let (trace, parent_span) = (0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128, 0xf067_u64);
    let w3c = format!("traceparent: 00-{trace:032x}-{parent_span:016x}-01");
    let jaeger = format!("uber-trace-id: {:x}:{parent_span:x}:0:1", trace + 1);
    let unsampled = format!("traceparent: 00-{:032x}-{parent_span:016x}-00", trace + 2);
    for header in [&w3c, &jaeger, &unsampled] {
        for process in [cluster.front(), cluster.at(0)] {
            get(process, "/health", header);
        }
    }
    for (trace, service) in
        [trace, trace + 1].into_iter().flat_map(|t| [(t, "nbd-lb"), (t, "nbd-replica")])
    {
        let found = |seen: &[ReceivedSpan]| {
            let is_wanted = |span: &&ReceivedSpan| span.trace == trace && span.service() == service;
            seen.iter().find(is_wanted).cloned()
        };
        let span = collector.wait_for(&format!("a span of {service}"), found);
        assert_eq!((span.parent, span.kind), (Some(parent_span), 2));
        assert_eq!(span.name, "GET /health");
        assert_eq!(span.attributes["http.route"], "/health");
        assert_eq!(span.attributes["http.request.method"], "GET");
        assert_eq!(span.attributes["http.response.status_code"], "200");
    }
    assert_eq!(collector.received().len(), 4, "an unsampled request must have no spans");
}

/// Sends an HTTP GET with an extra header.
fn get(process: &ServerProcess, path: &str, header: &str) {
    let mut stream = TcpStream::connect(process.http_address()).unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: t\r\nConnection: close\r\n{header}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn rejected_spans_count_as_dropped_and_are_logged_once() {
    let collector = SpanCollector::rejecting("over quota");
    let cluster = cluster(&collector.endpoint(), "always_on");
    let spans = |fate| cluster.front().metric(&format!("trace_spans_{fate}_total")).unwrap();
    let mut client = attach(cluster.front());
    for _ in 0..2 {
        let before = spans("dropped");
        client.write(0, &[7; 4096]).unwrap();
        wait_until("an export", || spans("dropped") + spans("exported") > before);
        assert_eq!(spans("exported"), 0.0);
    }
    let log = cluster.front().stderr();
    assert_eq!(log.matches("over quota").count(), 1, "{log}");
}

// Platforms often set these variables for all services.
#[test]
fn invalid_opentelemetry_variables_do_not_stop_a_service() {
    let mut builder = Cluster::builder();
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:::1"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://127.0.0.1:1"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "=,authorization"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "zip"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "-1"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nowhere/ca.pem"),
        ("OTEL_TRACES_SAMPLER", "often"),
        ("OTEL_TRACES_SAMPLER_ARG", "2"),
        ("OTEL_RESOURCE_ATTRIBUTES", "a"),
        ("OTEL_PROPAGATORS", "b3"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "many"),
    ];
    for (name, value) in variables {
        builder = builder.environment(name, value);
    }
    let mut cluster = builder.start();
    cluster.put_balancer_in_front();
    let control = cluster.control();
    let node = cluster.at(0);
    for service in [&**node, cluster.front(), &control] {
        let log = service.stderr();
        for name in ["OTEL_EXPORTER_OTLP_PROTOCOL is", "OTEL_TRACES_SAMPLER is", "OTEL_PROPAGATORS"]
        {
            assert!(log.contains(name), "{name}: {log}");
        }
    }
    attach(cluster.front()).write(0, &[7; 4096]).unwrap();
}

mod timed {
    use super::*;

    #[test]
    fn an_unreachable_collector_blocks_nothing() {
        let nowhere = format!("http://127.0.0.1:{}", free_port());
        let mut cluster = cluster(&nowhere, "always_on");
        let mut client = attach(cluster.front());
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(4) {
            client.write(0, &[1; 4096]).unwrap();
            assert_eq!(client.read(0, 4096).unwrap(), [1; 4096]);
        }
        drop(client);
        let stopping = Instant::now();
        assert!(cluster.front_mut().terminate().success());
        assert!(stopping.elapsed() < Duration::from_secs(10), "{:?}", stopping.elapsed());
        let log = cluster.front().stderr();
        assert_eq!(log.matches("trace export failed").count(), 1, "{log}");
    }
}
