//! A node refuses the data directory of another node, and callers that do not belong to it.

use std::fs;
use std::path::Path;

use nbd_rpc::v1;
use nbd_rpc::v1::deliver_frame::Frame;
use nbd_rpc::v1::raft_transport_client::RaftTransportClient;
use nbd_testkit::wait_until;
use tonic::Code;

use crate::replication::{MIB, assert_pattern, builder, cluster, fill};

fn swap(one: &Path, other: &Path) {
    let aside = one.with_extension("aside");
    fs::rename(one, &aside).unwrap();
    fs::rename(other, one).unwrap();
    fs::rename(&aside, other).unwrap();
}

#[test]
fn nodes_refuse_each_others_data_directories() {
    let mut cluster = cluster();
    fill(&mut cluster.at(0).connect("volume").unwrap(), 0, 2 * MIB, 0);
    for at in [0, 1] {
        assert!(cluster.at_mut(at).terminate().success());
    }
    let paths = [0, 1].map(|at| cluster.at(at).data_directory().to_owned());
    swap(&paths[0], &paths[1]);
    for at in [0, 1] {
        cluster.at_mut(at).spawn();
        let status = cluster.at_mut(at).wait_exit();
        assert!(!status.success(), "{status}");
        let stderr = cluster.at(at).stderr();
        let line = stderr.lines().find(|line| line.starts_with("error: ")).unwrap_or_default();
        assert!(line.contains("nbd-1-1") && line.contains("nbd-1-2"), "{stderr}");
    }
    swap(&paths[0], &paths[1]);
    for at in [0, 1] {
        cluster.at_mut(at).spawn();
    }
    cluster.wait_until_serving();
    assert_pattern(&mut cluster.at(1).connect("volume").unwrap(), 0, 2 * MIB, 0);
    cluster.wait_until_equal();
}

#[tokio::test]
async fn a_peer_that_is_refused_again_and_again_is_logged_once() {
    let cluster = builder().replicas(1).start();
    let (host, port) = cluster.at(0).grpc_address();
    let channel = nbd_rpc::channel(&format!("{host}:{port}")).unwrap().connect_lazy();
    for peer in ["first", "first", "first", "second"] {
        let hello = v1::DeliverHello { from_node: peer.to_owned(), ..Default::default() };
        let frames = tokio_stream::iter([v1::DeliverFrame { frame: Some(Frame::Hello(hello)) }]);
        let refusal = RaftTransportClient::new(channel.clone()).deliver(frames).await.err();
        assert_eq!(refusal.unwrap().code(), Code::FailedPrecondition);
    }
    wait_until("the last warning", || cluster.at(0).stderr().contains("second"));
    assert_eq!(cluster.at(0).stderr().matches("incoming peer stream refused").count(), 2);
}
