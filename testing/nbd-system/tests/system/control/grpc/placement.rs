//! A leader creates only volumes whose names belong to its shard.

use std::num::NonZeroU32;

use nbd_model::{ShardId, command, shard_of};
use nbd_rpc::v1;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::v1::session_client::SessionClient;
use nbd_testkit::{Cluster, list_exports};
use tonic::Code;

// Goal: load balancers and control APIs of earlier releases do not check their number of shards.
#[tokio::test]
async fn a_volume_of_another_shard_is_refused() {
    let builder = Cluster::builder().argument("--log-segment-bytes=4MiB");
    let cluster = builder.shards(&[&["nbd-1-1"], &["nbd-1-1"]]).start();
    let mut names = (0..).map(|number| format!("v{number}"));
    let two = NonZeroU32::new(2).unwrap();
    let name = names.find(|name| shard_of(name.as_bytes(), two) == ShardId(1)).unwrap();
    let (host, port) = cluster.at(0).grpc_address();
    let channel = nbd_rpc::channel(&format!("{host}:{port}")).unwrap().connect_lazy();
    let target =
        Some(v1::ShardTarget { cluster: "test".to_owned(), shard: 0, ..Default::default() });

    let command = command::encode_create_volume(&name, 1 << 20, "").unwrap();
    let request = v1::RunRequest { target: target.clone(), command };
    let reply = SessionClient::new(channel.clone()).run(request).await.unwrap().into_inner();
    let rejected = v1::command_outcome::Outcome::Rejected(v1::CommandRejection::BadCommand.into());
    let outcome = v1::CommandOutcome { outcome: Some(rejected) };
    assert_eq!(reply.result, Some(v1::run_reply::Result::Outcome(outcome)));

    let request = v1::CreateVolumeRequest { target, name, size: 1 << 20, ..Default::default() };
    let refusal = ControlClient::new(channel).create_volume(request).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(refusal.message().contains("belongs to shard 1 of 2"), "{refusal}");
    assert!(list_exports(cluster.at(0).nbd_address()).unwrap().is_empty());
}
