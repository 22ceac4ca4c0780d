//! Graceful stops and crashes while clients are attached.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nbd_proto::{Command, ReplyStyle, encode_request};
use nbd_testkit::process::Signal;
use nbd_testkit::{Cluster, NbdClient, NodeProcess, read_some};

use crate::lifecycle::load::{Load, acknowledged_bytes, verify};
use crate::lifecycle::{MIB, connect_with_simple_replies};

#[test]
fn requests_received_before_sigterm_are_answered() {
    let mut cluster = Cluster::start();
    let mut client = connect_with_simple_replies(cluster.node(), "answered");
    // Send one TCP segment, so that the server reads all requests before it replies.
    let mut requests = BytesMut::new();
    for number in 0..8 {
        let write = Command::Write { offset: number * 4096, len: 4096 };
        encode_request(&mut requests, ReplyStyle::Simple, number, &write, false).unwrap();
        requests.extend_from_slice(&[9; 4096]);
    }
    client.stream().write_all(&requests).unwrap();
    let mut success = || {
        let mut reply = [0; 16];
        client.stream().read_exact(&mut reply).unwrap();
        assert_eq!(reply[4..8], [0; 4], "a write failed");
    };
    success();
    cluster.node().signal(Signal::TERM);
    (1..8).for_each(|_| success());
    assert_eq!(read_some(client.stream(), &mut [0; 16]).unwrap(), 0, "data after the replies");
    assert_eq!(cluster.node_mut().wait_exit().code(), Some(0));
    cluster.node_mut().start();
    let mut client = cluster.node().connect("answered").unwrap();
    assert_eq!(client.read(0, 8 * 4096).unwrap(), [9; 8 * 4096]);
}

/// Opens idle connections: attached, silent, before an option, inside an option and inside a
/// payload. The first stream is an incomplete HTTP request.
fn idle_clients(node: &NodeProcess) -> (Vec<NbdClient>, Vec<TcpStream>) {
    let mut attached: Vec<_> = (0..10).map(|_| node.connect("idle").unwrap()).collect();
    let mut out = BytesMut::new();
    let write = Command::Write { offset: 0, len: MIB };
    encode_request(&mut out, ReplyStyle::Extended, 1, &write, false).unwrap();
    out.resize(500_000, 0xee);
    attached[0].stream().write_all(&out).unwrap();
    let connect = |(number, bytes): (usize, &[u8])| {
        let address = if number == 0 { node.http_address() } else { node.nbd_address() };
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    };
    let prefixes: [&[u8]; 4] = [b"GET /live", b"", b"\0\0\0\x03", b"\0\0\0\x03IHAVEOPT\0\0"];
    let streams: Vec<_> = prefixes.into_iter().enumerate().map(connect).collect();
    // The greeting proves that the server has accepted the connection.
    for stream in &streams[1..] {
        let mut stream = stream.try_clone().unwrap();
        stream.read_exact(&mut [0; 18]).unwrap();
    }
    (attached, streams)
}

mod timed {
    use super::*;

    #[test]
    fn sigterm_under_load_loses_nothing() {
        let mut cluster = Cluster::start();
        let load = Load::start(cluster.node(), "loaded", 4, 512, 4096);
        thread::sleep(Duration::from_secs(1));
        let started = Instant::now();
        let status = cluster.node_mut().terminate();
        let stopping = started.elapsed();
        assert_eq!(status.code(), Some(0));
        assert!(stopping < Duration::from_secs(5), "stopping took {stopping:?}");
        let written = load.stop();
        let acknowledged = acknowledged_bytes(&written);
        assert!(acknowledged > MIB, "only {acknowledged} bytes were acknowledged");
        let started = Instant::now();
        cluster.node_mut().start();
        let starting = started.elapsed();
        println!("stopped in {stopping:?} after {acknowledged} bytes, started in {starting:?}");
        assert!(starting < Duration::from_secs(5), "starting took {starting:?}");
        verify(cluster.node(), "loaded", &written);
    }

    #[test]
    fn sigterm_does_not_wait_for_idle_clients() {
        let mut cluster = Cluster::start();
        let mut writer = cluster.node().connect("idle").unwrap();
        writer.write(0, &[5; 4096]).unwrap();
        let (attached, mut streams) = idle_clients(cluster.node());
        // An incomplete HTTP request may delay the stop until the deadline. The next test covers
        // this.
        streams.remove(0);
        let started = Instant::now();
        assert_eq!(cluster.node_mut().terminate().code(), Some(0));
        let stopping = started.elapsed();
        assert!(stopping < Duration::from_secs(4), "stopping took {stopping:?}");
        drop((attached, streams, writer));
        cluster.node_mut().start();
        let mut client = cluster.node().connect("idle").unwrap();
        assert_eq!(client.read(0, 4096).unwrap(), [5; 4096]);
    }

    #[test]
    fn sigterm_waits_for_stalled_clients_until_the_deadline() {
        let mut cluster = Cluster::builder().argument("--shutdown-deadline=2s").start();
        let mut writer = cluster.node().connect("idle").unwrap();
        writer.write(0, &[5; 4096]).unwrap();
        let idle_clients = idle_clients(cluster.node());
        // An unread reply that exceeds the socket buffers.
        let mut stalled_reader = connect_with_simple_replies(cluster.node(), "idle");
        let read = Command::Read { offset: 0, len: 32 * MIB, dont_fragment: false };
        stalled_reader.send(&read, &[]).unwrap();
        thread::sleep(Duration::from_millis(500));
        let started = Instant::now();
        assert_eq!(cluster.node_mut().terminate().code(), Some(0));
        let stopping = started.elapsed();
        println!("stopped in {stopping:?}");
        assert!(stopping < Duration::from_secs(5), "stopping took {stopping:?}");
        drop((idle_clients, stalled_reader, writer));
        let started = Instant::now();
        cluster.node_mut().start();
        assert!(
            started.elapsed() < Duration::from_secs(5),
            "starting took {:?}",
            started.elapsed()
        );
        let mut client = cluster.node().connect("idle").unwrap();
        assert_eq!(client.read(0, 4096).unwrap(), [5; 4096]);
    }

    mod long {
        use super::*;

        #[test]
        fn recovery_from_a_crash_under_load_is_fast() {
            let mut cluster = Cluster::builder().default_size("1GiB").start();
            let load = Load::start(cluster.node(), "loaded", 8, 1024, 32_768);
            thread::sleep(Duration::from_secs(5));
            cluster.node_mut().kill_9();
            let written = load.stop();
            let started = Instant::now();
            cluster.node_mut().start();
            let starting = started.elapsed();
            println!(
                "ready {starting:?} after a crash under {} bytes",
                acknowledged_bytes(&written)
            );
            assert!(starting < Duration::from_secs(5), "starting took {starting:?}");
            verify(cluster.node(), "loaded", &written);
        }
    }
}
