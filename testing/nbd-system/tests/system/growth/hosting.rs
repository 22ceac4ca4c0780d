//! Replicas that start and end while their node runs.

use std::fs;

use nbd_model::ShardId;
use nbd_model::checksum::Crc32c;
use nbd_rpc::v1;
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{Cluster, ClusterBuilder, NodeProcess, wait_for, wait_until};
use tonic::Code;

use super::join::{builder, grpc, map_with, pause};
use crate::replication::catch_up::resynced;
use crate::replication::members::MembershipClient;
use crate::replication::{MIB, assert_pattern, fill};

/// A name that belongs to shard 1 of 2.
fn volume(prefix: &str) -> String {
    nbd_testkit::name_in_shard(prefix, 1, 2)
}

/// A full volume has more than the log holds, so a learner needs a resync of half a minute.
pub(super) fn slow_copies(shards: &[&[&str]]) -> ClusterBuilder {
    builder(shards)
        .default_size("32MiB")
        .argument("--log-bytes-max=16MiB")
        .argument("--checkpoint-log-bytes=4MiB")
        .argument("--resync-bytes-per-second=1MiB")
}

fn deletions(node: &NodeProcess, reason: &str) -> Option<f64> {
    node.metric(&format!("replicas_deleted_total{{reason=\"{reason}\"}}"))
}

#[track_caller]
pub(super) fn wait_deleted(node: &NodeProcess, reason: &str) {
    wait_for("a deletion", || deletions(node, reason).ok_or_else(|| node.tail()));
}

#[test]
fn a_node_hosts_on_request_and_drops_what_no_leader_admits() {
    let mut cluster = builder(&[&["a"], &["b"]]).start();
    let host = |cluster: &Cluster, name: &str, shard, contacts: &[String]| {
        let to = Some(v1::ShardAddress { cluster: name.into(), shard, forwarded: false });
        let request = v1::HostRequest { to, contacts: contacts.into(), ..Default::default() };
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let channel = nbd_rpc::channel(&grpc(cluster.at(0))).unwrap().connect_lazy();
            let reply = v1::admin_client::AdminClient::new(channel).host(request).await;
            reply.map(|reply| reply.into_inner().me.unwrap().id).map_err(|status| status.code())
        })
    };
    assert_eq!(host(&cluster, "test", 1, &[]), Err(Code::FailedPrecondition), "manual placement");
    pause(&mut cluster);
    cluster.at_mut(1).kill_9();
    assert!(host(&cluster, "other", 1, &[]).is_err());
    for (shard, contacts) in
        [(2, vec![]), (1, vec![String::new()]), (1, vec![grpc(cluster.at(1)); 17])]
    {
        assert_eq!(host(&cluster, "test", shard, &contacts), Err(Code::InvalidArgument));
    }
    assert_eq!(cluster.at(0).digests().unwrap().len(), 1);

    assert_eq!([0, 1, 1].map(|shard| host(&cluster, "test", shard, &[])), [Ok(1), Ok(0), Ok(0)]);
    assert_eq!(cluster.at(0).metric("replicas_added_total"), Some(1.0));
    assert!(cluster.at(0).is_ready());
    // A restart forgets the request.
    cluster.at_mut(0).restart();
    wait_deleted(cluster.at(0), "never_joined");
    assert_eq!(cluster.at(0).digests().unwrap().len(), 1);
}

/// Gives `shard` a voter on node `to`, through node `from`.
fn add_voter(cluster: &Cluster, shard: u32, from: usize, to: usize) -> u64 {
    let members = MembershipClient::at(cluster.at(from), shard);
    let id = members.add(cluster.at(to));
    wait_for("a promotion", || members.votes(id).then_some(id).ok_or_else(|| cluster.at(to).tail()))
}

#[test]
fn a_replica_that_a_running_node_has_added_keeps_its_log_for_an_absent_follower() {
    let mut cluster = builder(&[&["a", "b"]])
        .argument("--checkpoint-log-bytes=4MiB")
        .argument("--direct-write-bytes=0")
        .start();
    pause(&mut cluster);
    let (leader, follower) = (cluster.wait_leader(), cluster.followers()[0]);
    let added = cluster.add_node("c", &[]);
    add_voter(&cluster, 0, leader, added);
    let mut client = cluster.at(leader).connect("volume").unwrap();
    cluster.wait_until_equal();

    cluster.at_mut(follower).kill_9();
    fill(&mut client, 0, 32 * MIB, 1);
    let flushed = || cluster.at(added).metric("checkpoint_bytes_total").unwrap_or_default();
    wait_until("checkpoints of several segments", || flushed() > f64::from(16 << 20));
    cluster.at_mut(leader).kill_9();
    cluster.at_mut(follower).start();

    let mut client = cluster.at(added).connect("volume").unwrap();
    fill(&mut client, 0, MIB, 2);
    assert_eq!(resynced(cluster.at(follower)), 0.0, "writes had to wait for a resync");
    assert_pattern(&mut cluster.at(follower).connect("volume").unwrap(), MIB, 31 * MIB, 1);
}

mod long {
    use super::*;
    use crate::views::{Operator, assert_shows};

    #[test]
    fn clients_stay_attached_while_their_nodes_replica_leaves_and_returns() {
        let mut cluster = builder(&[&["a"], &["b"]]).start();
        pause(&mut cluster);
        let (b, c) = (1, cluster.add_node("c", &[]));
        let splicer = cluster.balancer_with(&["--mode=splice"]);
        let mut idle = cluster.at(b).connect(&volume("idle")).unwrap();
        idle.write(0, &[1; 4096]).unwrap();
        let options =
            LoadOptions { volume: volume("load"), threads: 2, pace: 20, ..LoadOptions::default() };
        let load = Load::start(&[cluster.at(b).target(), splicer.target()], options);

        for (from, to) in [(b, c), (c, b)] {
            add_voter(&cluster, 1, from, to);
            let (old, new) = (cluster.at(from), cluster.at(to));
            MembershipClient::at(new, 1).remove(old.name());
            wait_deleted(old, "removed");
            load.expect_answers(20);
            assert_eq!(idle.read(0, 4096).unwrap(), [1; 4096]);
            assert_eq!(new.connect(&volume("idle")).unwrap().read(0, 4096).unwrap(), [1; 4096]);
            assert!(old.connect(&volume("idle")).is_err());
            assert!(old.is_ready() && old.health().unwrap().is_ok());
            assert!(old.metric("raft_applied{shard=\"1\"}").unwrap().is_nan());
        }
        let mut finished = load.stop().unwrap();
        // A node without replicas restarts, and so does one whose log has two replicas of a shard.
        cluster.at_mut(c).restart();
        cluster.at_mut(b).kill_9();
        cluster.at_mut(b).start();
        finished.verify(&cluster.at(b).target()).unwrap();
        assert!(cluster.at_mut(b).terminate().success());
    }

    /// Without the leader's question, a node notices its removal after the API's deadline.
    #[test]
    fn a_node_is_added_right_after_its_removal() {
        for follows_map in [false, true] {
            let mut cluster = builder(&[&["a", "b", "c"]]).start();
            if follows_map {
                pause(&mut cluster);
                cluster.wait_for_map();
            }
            let operator = Operator::of(&cluster);
            let members = MembershipClient::at(cluster.at(cluster.wait_leader()), 0);
            let nodes = cluster.followers().into_iter().map(|index| cluster.at(index).name());
            let removed: Vec<_> = nodes.map(|node| (node, members.remove(node))).collect();
            for (node, old) in removed.into_iter().rev() {
                operator.run(&format!("shard add 0 {node}"), 0);
                assert!(members.id_of(node) > Some(old));
            }
            wait_until("three voters", || members.list().iter().all(|member| member.voter));
        }
    }

    #[test]
    fn an_addition_names_the_node_that_does_not_answer() {
        let mut cluster = builder(&[&["a"], &["b"]]).start();
        let operator = Operator::of(&cluster);
        cluster.at_mut(1).pause();
        let (_, text) = operator.try_run("shard add 0 b");
        assert_shows(&text, &[&format!("node b at {}", grpc(cluster.at(1)))]);
    }

    #[test]
    fn an_addition_with_a_wrong_address_starts_no_replica() {
        let mut cluster = builder(&[&["a"], &["b"], &["c"]]).start();
        pause(&mut cluster);
        cluster.wait_for_map();
        let (operator, other) = (Operator::of(&cluster), cluster.at(2));
        let add = |at: String, code| operator.run(&format!("shard add 0 b --grpc={at}"), code);
        assert_shows(&add(grpc(other), 3), &["is c, not b"]);
        assert_eq!(other.digests().unwrap().len(), 1);
        let http = format!("127.0.0.1:{}", other.http_address().1);
        assert_shows(&add(http, 3), &["cannot reach node b"]);
        add(grpc(cluster.at(1)).replace("127.0.0.1", "localhost"), 0);
    }

    #[test]
    fn a_node_with_64_replicas_refuses_another() {
        let mut shards = [&["a"][..]; 65];
        shards[64] = &["b"];
        let mut cluster = builder(&shards).start();
        pause(&mut cluster);
        cluster.wait_for_map();
        let refusal = Operator::of(&cluster).run("shard add 64 a", 3);
        assert_shows(&refusal, &["node a has its limit of 64 replicas"]);
        assert_eq!(MembershipClient::at(cluster.at(1), 64).list().len(), 1);
    }

    #[test]
    fn a_learner_that_is_removed_during_its_copy_is_deleted() {
        let mut cluster = slow_copies(&[&["a"], &["b"]]).start();
        pause(&mut cluster);
        cluster.wait_for_map();
        let (mut client, data) = (cluster.at(1).connect(&volume("v")).unwrap(), vec![7; 1 << 20]);
        for at in 0..32_u64 {
            client.write(at << 20, &data).unwrap();
        }
        let members = MembershipClient::at(cluster.at(1), 1);
        members.add(cluster.at(0));
        wait_until("a resync", || members.list().iter().any(|member| member.resyncing));
        members.remove("a");
        wait_deleted(cluster.at(0), "removed");
    }

    #[test]
    fn a_replica_that_is_removed_while_it_gives_up_its_id_is_deleted() {
        let mut cluster = builder(&[&["a"], &["b", "c", "d"]]).start();
        pause(&mut cluster);
        cluster.wait_for_map();
        cluster.at_mut(3).kill_9();
        let id = MembershipClient::at(cluster.at(1), 1).remove("d").to_le_bytes();
        let mut crc = Crc32c::new();
        crc.update(&1_u32.to_le_bytes());
        crc.update(&id);
        let marker = [id, u64::from(crc.finish()).to_le_bytes()].concat();
        fs::write(cluster.at(3).data_directory().join("given-up-1"), marker).unwrap();
        cluster.at_mut(3).spawn();
        wait_deleted(cluster.at(3), "removed");
    }

    #[test]
    fn a_returning_node_keeps_its_replica_until_a_leader_confirms_the_removal() {
        let mut cluster = builder(&[&["a"], &["b", "c", "d"]]).start();
        let [a, b, c, d] = [0, 1, 2, 3];
        pause(&mut cluster);
        let e = cluster.add_node("e", &[]);
        cluster.at(d).connect(&volume("v")).unwrap().write(0, &[7; 4096]).unwrap();
        cluster.at_mut(d).kill_9();
        MembershipClient::at(cluster.at(b), 1).remove("d");
        add_voter(&cluster, 1, b, e);
        // No member that the node knew remains.
        for gone in [b, c] {
            MembershipClient::at(cluster.at(e), 1).remove(cluster.at(gone).name());
            cluster.at_mut(gone).kill_9();
        }
        let has_moved = |map: &nbd_model::ClusterMap| map.shards[&ShardId(1)].len() == 1;
        map_with(cluster.at(a), has_moved);
        cluster.at_mut(e).kill_9();
        cluster.at_mut(d).spawn();
        map_with(cluster.at(d), has_moved);
        // Longer than a replica waits before it doubts its membership.
        std::thread::sleep(std::time::Duration::from_secs(7));
        assert_eq!(cluster.at(d).digests().unwrap().len(), 1);
        cluster.at_mut(e).start();
        wait_deleted(cluster.at(d), "removed");
        cluster.at_mut(d).wait_ready();

        // The map and the file `shards` lead a damaged node back into a shard that no file gave it.
        add_voter(&cluster, 1, e, a);
        add_voter(&cluster, 1, e, d);
        map_with(cluster.at(a), |map| map.shards[&ShardId(1)].len() == 3);
        let members = MembershipClient::at(cluster.at(a), 1);
        let old = members.id_of("e");
        cluster.at_mut(e).kill_9();
        cluster.expect_damage();
        fs::remove_file(cluster.at(e).data_directory().join("meta.redb")).unwrap();
        cluster.at_mut(e).start();
        wait_until("a new replica", || members.id_of("e") > old);
        assert_eq!(cluster.at(e).connect(&volume("v")).unwrap().read(0, 4096).unwrap(), [7; 4096]);
    }
}
