//! The cluster map, and processes that start with `--join`.

use std::fs;
use std::process::Command;

use nbd_model::{ClusterMap, MapNode, Placement};
use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::map_client::MapClient;
use nbd_testkit::nbd_ca::Policy;
use nbd_testkit::nbd_tls::Mode;
use nbd_testkit::process::Signal;
use nbd_testkit::{
    Cluster, ClusterBuilder, NodeProcess, ServerProcess, free_port, nbdctl, wait_for, wait_until,
};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::up::support::exits;

pub(super) fn builder(shards: &[&[&str]]) -> ClusterBuilder {
    Cluster::builder()
        .shards(shards)
        .argument("--log-segment-bytes=4MiB")
        .argument("--capacity=1GiB")
}

pub(super) fn grpc(node: &NodeProcess) -> String {
    format!("127.0.0.1:{}", node.grpc_address().1)
}

fn call<T>(
    node: &NodeProcess,
    call: impl AsyncFnOnce(MapClient<Channel>) -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let channel = nbd_rpc::channel(&grpc(node)).unwrap().connect_lazy();
        Ok(call(MapClient::new(channel)).await?.into_inner())
    })
}

fn first_shard() -> Option<v1::ShardAddress> {
    Some(v1::ShardAddress { cluster: "test".into(), shard: 0, forwarded: false })
}

fn set_cluster(node: &NodeProcess, placement: v1::Placement, replace_after_ms: u64) -> Code {
    let request = v1::SetClusterRequest {
        to: first_shard(),
        placement: placement.into(),
        replace_after_ms,
        ..Default::default()
    };
    call(node, async |mut it| it.set_cluster(request).await)
        .map_or_else(|it| it.code(), |_| Code::Ok)
}

fn set_zone(through: &NodeProcess, node: &str, zone: &str) -> Code {
    let request = v1::SetNodeRequest { to: first_shard(), node: node.into(), zone: zone.into() };
    call(through, async |mut it| it.set_node(request).await)
        .map_or_else(|it| it.code(), |_| Code::Ok)
}

/// Ends manual placement, but lets the planner move nothing.
pub(super) fn pause(cluster: &mut Cluster) {
    cluster.wait_for_map();
    wait_until("a pause", || set_cluster(cluster.at(0), v1::Placement::Paused, 0) == Code::Ok);
}

/// Waits until the node's map satisfies `holds`. `label` names the cluster.
fn map_of(label: &str, node: &NodeProcess, holds: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
    wait_for("a map", || {
        let request = v1::GetMapRequest { cluster: label.into(), ..Default::default() };
        let reply = call(node, async |mut it| it.get_map(request).await);
        let map = ClusterMap::decode(&reply.map_err(|it| it.to_string())?.map);
        map.clone().filter(&holds).ok_or_else(|| format!("{map:?}\n{}", node.tail()))
    })
}

pub(super) fn map_with(node: &NodeProcess, holds: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
    map_of("test", node, holds)
}

fn entry<'a>(map: &'a ClusterMap, node: &str) -> Option<&'a MapNode> {
    map.nodes.get(&node.parse().unwrap())
}

fn has_zone(node: &'static str, zone: &'static str) -> impl Fn(&ClusterMap) -> bool {
    move |map| entry(map, node).is_some_and(|it| it.zone.as_str() == zone)
}

/// The name of a volume in one of two shards.
fn volume_in(shard: u32) -> String {
    nbd_testkit::name_in_shard("v", shard, 2)
}

fn write(server: &ServerProcess, volume: &str) {
    server.connect(volume).unwrap().write(0, &[7; 4096]).unwrap();
}

fn assert_written(server: &ServerProcess, volume: &str) {
    let mut client = wait_for(volume, || server.connect(volume).map_err(|it| it.to_string()));
    assert_eq!(client.read(0, 4096).unwrap(), [7; 4096]);
}

fn edit(cluster: &Cluster, change: impl FnOnce(String) -> String) {
    let text = fs::read_to_string(cluster.cluster_file()).unwrap();
    fs::write(cluster.cluster_file(), change(text)).unwrap();
}

#[track_caller]
fn assert_refused(node: &mut NodeProcess, code: i32, text: &str) {
    node.spawn();
    assert_eq!(node.wait_exit().code(), Some(code), "{}", node.tail());
    assert!(node.stderr().lines().last().unwrap().contains(text), "{}", node.tail());
}

#[test]
fn processes_join_with_one_address_and_start_while_shard_0_is_down() {
    let mut cluster = builder(&[&["a"], &["b"]]).default_size("8MiB").start();
    map_with(cluster.at(1), |map| map.placement == Placement::Manual && map.nodes.len() == 2);
    let through_a = format!("--join={}", grpc(cluster.at(0)));
    let c = cluster.add_node("c", &["--zone=rack", &through_a]);
    assert_eq!(map_with(cluster.at(1), has_zone("c", "rack")).placement, Placement::Auto);
    pause(&mut cluster);

    let joined = cluster.at(c);
    assert_eq!(set_cluster(joined, v1::Placement::Manual, 0), Code::FailedPrecondition);
    assert_eq!(set_cluster(joined, v1::Placement::Auto, 999), Code::InvalidArgument);
    assert_eq!(set_zone(joined, "nobody", "room"), Code::NotFound);
    assert_eq!(set_zone(joined, "c", "room"), Code::Ok);
    let through_c = format!("--join={}", grpc(joined));
    let (balancer, control) =
        (cluster.balancer_with(&[&through_c]), cluster.control_with(&[&through_c]));
    write(&balancer, &volume_in(1));
    assert_eq!(control.get(&format!("/api/v1/volumes/{}", volume_in(1))).json()["size"], 8 << 20);

    // The lists of the shards no longer matter, and the policy reaches processes without a file.
    edit(&cluster, |text| text.replace("8MiB", "16MiB").replace("[\"b\"]", "[\"a\"]"));
    cluster.at(1).signal(Signal::HUP);
    let version = map_with(joined, |map| map.policy.default_size == 16 << 20).version;
    wait_until("the map", || balancer.metric("cluster_map_version") >= Some(version as f64));
    assert_eq!(balancer.connect(&volume_in(0)).unwrap().size(), 16 << 20);

    cluster.at_mut(0).kill_9();
    cluster.at_mut(1).terminate();
    cluster.at_mut(c).remove_argument("--node");
    cluster.at_mut(c).restart();
    cluster.at_mut(1).start();
    for flags in [&[through_c.as_str()][..], &[]] {
        let mut late = cluster.prepare_balancer(flags);
        late.spawn();
        assert_written(&late, &volume_in(1));
    }

    // An empty disk makes the node register again. Its old flag leaves the operator's zone alone.
    cluster.at_mut(0).start();
    cluster.at_mut(c).kill_9();
    cluster.at_mut(c).wipe();
    cluster.at_mut(c).set_argument("--node=c");
    cluster.at_mut(c).start();
    assert!(has_zone("c", "room")(&map_with(cluster.at(c), |map| map.version > version)));
    cluster.join("listed", &["--log-segment-bytes=4MiB", "--zone=hall"]);
    let map = map_with(cluster.at(c), has_zone("listed", "hall"));
    assert!(!map.has_replica_on(&"listed".parse().unwrap()));
}

#[test]
fn a_wrong_join_says_why_and_changes_nothing() {
    let mut cluster = builder(&[&["a"], &["b"]]).prepare();
    cluster.at_mut(0).start();
    let early = cluster.prepare_node("early", &[]);
    cluster.at_mut(early).spawn();
    wait_until("the remedy", || cluster.at(early).stderr().contains("`nbdctl cluster upgrade`"));
    cluster.at_mut(early).kill_9();
    wait_until("shard 1 to be the obstacle", || {
        set_cluster(cluster.at(0), v1::Placement::Auto, 0) == Code::Unavailable
    });
    cluster.at_mut(1).start();
    cluster.wait_for_map();
    let before = map_with(cluster.at(0), |_| true);

    let (join, port) = (format!("--join={}", grpc(cluster.at(1))), cluster.at(1).grpc_address().1);
    for (number, (flag, code, text)) in (0..).zip([
        ("--node=b", 1, "another node with the name b runs at"),
        (&format!("--grpc-port={port}"), 1, "node b has the address"),
        ("--cluster-name=other", 1, "its name is test, and not other"),
        (&format!("--cluster-id={:032}", 1), 1, "belongs to another cluster"),
        ("--join=127.0.0.1:grpc", 64, "its port is not a number"),
        ("--zone=rack 1", 64, "is not a valid name"),
        ("--advertise=127.0.0.1:1", 64, "without a port"),
        ("--http-port=0", 64, "from 1 to 65535"),
    ]) {
        let index = cluster.prepare_node(&format!("wrong-{number}"), &[&join, flag]);
        assert_refused(cluster.at_mut(index), code, text);
        assert!(!cluster.at(index).data_directory().exists(), "{flag}");
    }
    let [nbd, grpc, http] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let (addresses, directory) = (Some(v1::NodeAddresses { nbd, grpc, http }), vec![1; 16].into());
    let node = Some(v1::ReplicaInfo {
        id: 0,
        node: "cut-off".into(),
        directory,
        addresses,
        level_max: 99,
    });
    let request =
        v1::RegisterRequest { to: first_shard(), node, has_joined: true, ..Default::default() };
    let refusal = call(cluster.at(0), async |mut it| it.register(request).await).unwrap_err();
    assert!(refusal.message().contains("cannot reach the node at"), "{refusal}");

    let mut other = builder(&[&["x"]]).start();
    wait_until("a stored map", || other.at(0).data_directory().join("map").exists());
    other.at_mut(0).terminate();
    other.at_mut(0).use_join(&join);
    assert_refused(other.at_mut(0), 1, "belongs to another cluster");
    assert_eq!(map_with(cluster.at(0), |_| true), before);
}

#[test]
fn with_tls_a_node_joins_only_with_its_own_certificate() {
    let policy = Policy { nodes: Mode::Require, ..Policy::all(Mode::Allow) };
    let mut cluster = builder(&[&["a"]]).tls(policy).start();
    cluster.wait_for_map();
    let b = cluster.prepare_node("b", &[]);
    let [of_a, of_b] = ["a", "b"].map(|name| cluster.tls_flag(name).unwrap());
    let node = cluster.at_mut(b);
    node.remove_argument("--tls");
    assert_refused(node, 1, "check --tls");
    node.set_argument(&of_a);
    assert_refused(node, 1, "give it that of b");
    node.set_argument(&of_b);
    node.start();
    let (join, name) = (cluster.join_flag(), "--cluster-name=test");
    write(&cluster.balancer_with(&[&join, name]), "v");
    // The certificate names the cluster too.
    write(&cluster.balancer_with(&[&join]), "w");
    assert_eq!(cluster.control_with(&[&join, name]).get("/api/v1/volumes/v").status, 200);
}

#[test]
fn a_restored_copy_gets_a_map_with_only_its_own_addresses() {
    let mut original = builder(&[&["a"]]).start();
    pause(&mut original);
    original.add_node("b", &["--zone=rack"]);
    original.add_node("left-out", &[]);
    write(original.at(0), "v");
    let before = map_with(original.at(0), |map| map.nodes.len() == 3);
    let (mut copy, id) = (builder(&[&["a", "b"]]).prepare(), format!("{:032}", 1));
    edit(&copy, |text| format!("cluster_id = \"{id}\"\n{text}"));
    for index in 0..2 {
        original.at_mut(index).terminate();
        let (from, to) = (original.at(index).data_directory(), copy.at(index).data_directory());
        exits(Command::new("cp").arg("-aT").args([from, to]), 0);
        exits(nbdctl().args(["cluster", "set-id", "--id", &id, "--data-dir"]).arg(to), 0);
        original.at_mut(index).start();
        copy.at_mut(index).start();
    }
    let map = map_of(&format!("test/{id}"), copy.at(1), |map| map.version > before.version);
    let addresses: Vec<_> = map.nodes.values().map(|node| node.addresses.grpc.clone()).collect();
    assert_eq!(addresses, [grpc(copy.at(0)), grpc(copy.at(1))]);
    assert!(has_zone("b", "rack")(&map) && map.shards == before.shards, "{map:?}");
    assert_written(&copy.balancer_with(&[&copy.join_flag(), &format!("--cluster-id={id}")]), "v");
    for node in original.nodes() {
        assert_eq!(node.metric("cluster_id_conflicts_total"), Some(0.0), "{}", node.tail());
    }
}

#[test]
fn the_map_of_a_recovered_shard_replaces_newer_stored_maps() {
    let mut cluster = builder(&[&["a", "b", "c"]]).start();
    pause(&mut cluster);
    let d = cluster.add_node("d", &[]);
    cluster.wait_for_map();
    cluster.at_mut(0).terminate();
    for zone in ["one", "two", "three", "lost"] {
        wait_until(zone, || set_zone(cluster.at(d), "d", zone) == Code::Ok);
    }
    map_with(cluster.at(d), has_zone("d", "lost"));
    (1..=d).rev().for_each(|index| _ = cluster.at_mut(index).terminate());
    let mut recover = nbdctl();
    recover.args(["recover", "--yes", "--cluster"]).arg(cluster.cluster_file());
    exits(recover.arg("--data-dir").arg(cluster.at(0).data_directory()), 0);
    cluster.at_mut(0).start();
    assert_eq!(set_zone(cluster.at(0), "d", "recovered"), Code::Ok);
    cluster.at_mut(d).start();
    map_with(cluster.at(d), has_zone("d", "recovered"));
}

#[test]
fn a_shard_that_has_formed_again_gets_no_id_from_the_map() {
    let mut cluster = builder(&[&["a"], &["b"]]).start();
    pause(&mut cluster);
    (0..2).for_each(|index| _ = cluster.at_mut(index).terminate());
    cluster.at_mut(1).wipe();
    cluster.at_mut(1).start();
    cluster.at_mut(0).start();
    let id = map_with(cluster.at(1), |map| map.placement.follows_map()).cluster.unwrap();
    wait_until("the reason", || cluster.at(1).stderr().contains("formed again on empty disks"));

    let to = Some(v1::ShardAddress { cluster: format!("test/{id}"), shard: 1, forwarded: false });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let refusal = runtime.block_on(async {
        let channel = nbd_rpc::channel(&grpc(cluster.at(1))).unwrap().connect_lazy();
        AdminClient::new(channel).members(v1::MembersRequest { to }).await.unwrap_err()
    });
    assert!(refusal.message().contains("the node's replica has none"), "{refusal}");
}

#[test]
fn a_node_without_its_map_asks_before_it_trusts_the_shards_of_its_file() {
    let mut cluster = builder(&[&["a"], &["b"]]).start();
    pause(&mut cluster);
    write(cluster.at(1), &volume_in(1));
    let map = cluster.at(1).data_directory().join("map");
    wait_until("a stored map", || map.exists());
    cluster.at_mut(1).terminate();
    fs::remove_file(map).unwrap();
    edit(&cluster, |text| text.replace("[\"a\"]", "[\"a\", \"b\"]"));
    cluster.at_mut(1).start();
    assert_written(cluster.at(1), &volume_in(1));
}

mod long {
    use super::*;

    #[test]
    fn removed_founders_form_nothing_and_lead_the_original_file_to_the_cluster() {
        let mut cluster = builder(&[&["a"], &["b"]]).start();
        let takeover = format!("--takeover={}", cluster.directory().join("lb.sock").display());
        let (mut balancer, control) = (cluster.balancer_with(&[&takeover]), cluster.control());
        (0..2).for_each(|shard| write(&balancer, &volume_in(shard)));
        let mut client = balancer.connect(&volume_in(0)).unwrap();
        let c = cluster.add_node("c", &[]);
        for path in ["/api/v1/nodes/a", "/api/v1/nodes/b"] {
            wait_for(path, || {
                let answer = control.send("DELETE", path, &[], "");
                if answer.status == 202 { Ok(()) } else { Err(answer.body) }
            });
        }
        map_with(cluster.at(1), |map| map.nodes.len() == 1);
        let refusals =
            |node: &NodeProcess| node.stderr().matches("removed from the cluster").count();
        wait_until("the reason", || refusals(cluster.at(0)) == 1 && refusals(cluster.at(1)) == 1);

        cluster.at_mut(1).restart();
        cluster.at_mut(0).kill_9();
        cluster.at_mut(0).wipe();
        cluster.at_mut(0).start();
        wait_until("the reason", || refusals(cluster.at(0)) == 2 && refusals(cluster.at(1)) == 2);
        assert_eq!(cluster.at(0).stderr().matches("shard formed").count(), 1);
        assert_eq!(cluster.control().get(&format!("/api/v1/volumes/{}", volume_in(1))).status, 200);
        let mut successor = cluster.prepare_balancer(&[&takeover]);
        successor.set_argument("--nbd=127.0.0.1:0");
        successor.set_argument("--http=127.0.0.1:0");
        successor.spawn();
        assert!(balancer.wait_exit().success());
        assert_eq!(client.read(0, 4096).unwrap(), [7; 4096]);
        assert_written(&balancer, &volume_in(1));

        let join = cluster.join_flag();
        for index in [1, 0] {
            cluster.at_mut(index).use_join(&join);
            cluster.at_mut(index).restart();
        }
        wait_until("the reason", || refusals(cluster.at(1)) == 3);
        let map = map_with(cluster.at(c), |map| entry(map, "a").is_some());
        assert_eq!(entry(&map, "b"), None, "b has its old directory");
    }
}
