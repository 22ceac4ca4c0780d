//! Describing, listing and automatically creating exports.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;
use nbd_proto::constants::option_reply;
use nbd_proto::option::InfoRequests;
use nbd_proto::{
    ClientEvent, ClientGoal, ClientHandshake, ClientOptions, ExportName, RemoteExport, ReplyStyle,
};
use nbd_testkit::{
    ClientError, Cluster, ConnectOptions, NbdClient, NodeProcess, list_exports, read_some,
};

use crate::lifecycle::{MIB, connect_with_simple_replies};

/// Sends `NBD_OPT_INFO`. Returns the export, or the error code of the refusal.
fn describe(node: &NodeProcess, export: &str) -> Result<RemoteExport, u32> {
    let mut stream = TcpStream::connect(node.nbd_address()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut handshake = ClientHandshake::new(ClientOptions {
        export: ExportName::from_bytes(export.as_bytes()).unwrap(),
        goal: ClientGoal::Info,
        replies: ReplyStyle::Simple,
        allocation_context: false,
        info: InfoRequests { name: true, description: true, block_size: true, locality: false },
    });
    let mut input = BytesMut::new();
    loop {
        let event = handshake.receive(&mut input).unwrap();
        stream.write_all(&handshake.take_output()).unwrap();
        match event {
            Some(ClientEvent::Described(export)) => return Ok(export),
            Some(ClientEvent::Refused { error, .. }) => return Err(error),
            Some(other) => panic!("{other:?}"),
            None => {
                let mut buffer = [0; 4096];
                let count = read_some(&mut stream, &mut buffer).unwrap();
                assert!(count > 0, "the server closed");
                input.extend_from_slice(&buffer[..count]);
            }
        }
    }
}

#[test]
fn info_matches_go_but_creates_no_volume() {
    let cluster = Cluster::builder().default_size("48MiB").start();
    let node = cluster.node();
    let described = describe(node, "new").unwrap();
    assert_eq!(list_exports(node.nbd_address()).unwrap(), [""; 0]);
    let client = connect_with_simple_replies(node, "new");
    assert_eq!(client.size(), 48 * MIB);
    assert_eq!(client.attached().export, described);
    assert_eq!(describe(node, "new").unwrap(), described);
    assert_eq!(list_exports(node.nbd_address()).unwrap(), ["new"]);
    // The empty name is an alias of the volume `default`.
    drop(node.connect("").unwrap());
    assert_eq!(list_exports(node.nbd_address()).unwrap(), ["default", "new"]);
}

#[test]
fn without_auto_create_only_existing_volumes_are_served() {
    let mut cluster = Cluster::start();
    cluster.node().connect("old").unwrap().write(0, b"kept").unwrap();
    let file = cluster.cluster_file().to_owned();
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("auto_create = true"));
    fs::write(&file, text.replace("auto_create = true", "auto_create = false")).unwrap();
    cluster.node_mut().restart();
    let node = cluster.node();
    for name in ["new", "Old", "old ", "", "default"] {
        let refused = node.connect(name).unwrap_err();
        let code = match refused {
            ClientError::Refused { error, .. } => error,
            other => panic!("{name:?}: {other}"),
        };
        assert_eq!(code, option_reply::ERR_UNKNOWN, "{name:?}");
        assert_eq!(describe(node, name), Err(option_reply::ERR_UNKNOWN), "{name:?}");
        let export = name.to_owned();
        let options =
            ConnectOptions { export, goal: ClientGoal::ExportName, ..ConnectOptions::default() };
        let closed = NbdClient::connect_with(node.nbd_address(), &options).unwrap_err();
        assert!(matches!(closed, ClientError::Closed | ClientError::Io(_)), "{closed}");
    }
    assert_eq!(list_exports(node.nbd_address()).unwrap(), ["old"]);
    assert_eq!(node.connect("old").unwrap().read(0, 4).unwrap(), b"kept");
}
