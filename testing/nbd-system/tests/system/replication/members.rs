//! Removing replicas and adding them again.

use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_consensus::limits::LEARNERS_MAX;
use nbd_rpc::identity::directory_to_bytes;
use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_testkit::{Cluster, DEADLINE, NodeProcess, wait_until};
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::replication::catch_up::restore_old_copy;
use crate::replication::{MIB, builder, cluster, fill};

/// A blocking client for the membership calls of one shard.
pub(crate) struct MembershipClient {
    runtime: Runtime,
    client: AdminClient<Channel>,
    shard: u32,
}

impl MembershipClient {
    pub(crate) fn at(node: &NodeProcess, shard: u32) -> Self {
        let runtime = Runtime::new().unwrap();
        let (host, port) = node.grpc_address();
        let channel = runtime.block_on(async {
            nbd_rpc::channel(&format!("{host}:{port}")).unwrap().connect_lazy()
        });
        Self { runtime, client: AdminClient::new(channel), shard }
    }

    fn to(&self) -> Option<v1::ShardAddress> {
        let cluster = "test".to_owned();
        Some(v1::ShardAddress { cluster, shard: self.shard, forwarded: false })
    }

    /// Makes a call, and retries during an election or a membership change.
    #[track_caller]
    fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl Fn(AdminClient<Channel>) -> F,
    ) -> T {
        let started = Instant::now();
        loop {
            match self.runtime.block_on(call(self.client.clone())) {
                Ok(answer) => return answer.into_inner(),
                Err(status) if status.code() == Code::Unavailable => {
                    assert!(started.elapsed() < DEADLINE, "{status}");
                    thread::sleep(Duration::from_millis(50));
                }
                Err(status) => panic!("{status}"),
            }
        }
    }

    pub(crate) fn list(&self) -> Vec<v1::Member> {
        let request = v1::MembersRequest { to: self.to() };
        let members = self.call(|mut client| {
            let request = request.clone();
            async move { client.members(request).await }
        });
        members.members
    }

    /// The id of a node's replica.
    pub(crate) fn id_of(&self, node: &str) -> Option<u64> {
        let replicas = self.list().into_iter().filter_map(|member| member.replica);
        replicas.filter(|replica| replica.node == node).map(|replica| replica.id).next()
    }

    #[track_caller]
    pub(crate) fn remove(&self, node: &str) -> u64 {
        let replica = self.id_of(node).unwrap();
        self.remove_id(replica);
        replica
    }

    #[track_caller]
    fn remove_id(&self, replica: u64) {
        let request = v1::RemoveReplicaRequest { to: self.to(), replica, replaces: 0 };
        self.call(|mut client| {
            let request = request.clone();
            async move { client.remove_replica(request).await }
        });
    }

    /// Adds a replica for a node that does not exist, and returns its id.
    #[track_caller]
    fn add_dead(&self, node: &str, directory: u128) -> u64 {
        let replica = v1::ReplicaInfo {
            node: node.to_owned(),
            directory: directory_to_bytes(directory),
            addresses: Some(v1::NodeAddresses::default()),
            level_max: nbd_model::FormatLevel::LATEST.get(),
            ..Default::default()
        };
        let request = v1::JoinRequest { to: self.to(), replica: Some(replica) };
        let joined = self.call(|mut client| {
            let request = request.clone();
            async move { client.join(request).await }
        });
        joined.replica
    }
}

impl MembershipClient {
    /// Adds a replica on a running node, and returns its id.
    #[track_caller]
    pub(crate) fn add(&self, node: &NodeProcess) -> u64 {
        let (host, port) = node.grpc_address();
        let (node, grpc) = (node.name().to_owned(), format!("{host}:{port}"));
        let request = v1::AddReplicaRequest { to: self.to(), node, grpc };
        let added = self.call(|mut client| {
            let request = request.clone();
            async move { client.add_replica(request).await }
        });
        added.replica
    }

    pub(crate) fn votes(&self, id: u64) -> bool {
        let has_id = |member: &v1::Member| member.replica.as_ref().is_some_and(|it| it.id == id);
        self.list().iter().any(|member| has_id(member) && member.voter)
    }
}

/// The node of a cluster that neither leads nor is `other`.
fn third(cluster: &Cluster, other: usize) -> usize {
    let leader = cluster.wait_leader();
    (0..3).find(|at| *at != leader && *at != other).unwrap()
}

#[test]
fn clients_of_a_removed_replica_are_served_by_the_others() {
    let mut cluster = cluster();
    let removed = cluster.followers()[0];
    let mut client = cluster.at(removed).connect("volume").unwrap();
    client.write(0, &[1; 4096]).unwrap();
    let name = cluster.at(removed).name().to_owned();
    MembershipClient::at(cluster.at(removed), 0).remove(&name);
    client.write(4096, &[2; 4096]).unwrap();
    // I/O continues after a leader change, although the removed replica gets no Raft messages.
    let (leader, next) = (cluster.wait_leader(), third(&cluster, removed));
    cluster.at_mut(leader).restart();
    client.write(8192, &[3; 4096]).unwrap();
    let mut other = cluster.at(next).connect("volume").unwrap();
    assert_eq!(other.read(4096, 4096).unwrap(), [2; 4096]);
    assert_eq!(other.read(8192, 4096).unwrap(), [3; 4096]);
    // New clients are served too, even after a restart.
    let mut late = cluster.at(removed).connect("volume").unwrap();
    assert_eq!(late.read(0, 4096).unwrap(), [1; 4096]);
    cluster.at_mut(removed).restart();
    let mut late = cluster.at(removed).connect("volume").unwrap();
    assert_eq!(late.read(8192, 4096).unwrap(), [3; 4096]);
    wait_until("the node to become healthy", || {
        cluster.at(removed).health().is_some_and(|health| health.is_ok())
    });
}

// Goal: a machine boots without its data disk and joins again. Then the disk returns.
#[test]
fn a_replica_whose_old_disk_returns_says_what_to_do() {
    let mut cluster = cluster();
    let node = cluster.followers()[0];
    let members = MembershipClient::at(cluster.at((node + 1) % 3), 0);
    let (name, data) = (cluster.at(node).name().to_owned(), cluster.at(node).data_directory());
    let (data, disk) = (data.to_owned(), data.with_extension("disk"));
    let old = members.id_of(&name);
    cluster.at_mut(node).kill_9();
    fs::rename(&data, &disk).unwrap();
    cluster.at_mut(node).start();
    assert!(members.id_of(&name) > old);
    cluster.at_mut(node).kill_9();
    cluster.at_mut(node).wipe();
    fs::rename(&disk, &data).unwrap();
    cluster.at_mut(node).spawn();

    let advice = "empty this directory to join again";
    wait_until("advice in /health", || {
        cluster.at(node).health().is_some_and(|health| {
            let error = health.shards[0].error.as_deref().unwrap_or_default();
            !health.is_ok() && health.shards[0].role == "removed" && error.contains(advice)
        })
    });
    wait_until("advice in the log", || cluster.at(node).stderr().contains(advice));
}

// Goal: a machine that was replaced is repaired, and boots with its old file and an empty disk.
#[test]
fn a_removed_node_joins_only_after_an_operator_has_added_it() {
    let mut cluster = cluster();
    wait_until("format level 2", || cluster.at(0).get("/health").json()["cluster_id"].is_string());
    let node = cluster.followers()[0];
    let name = cluster.at(node).name().to_owned();
    let members = MembershipClient::at(cluster.at((node + 1) % 3), 0);
    cluster.at_mut(node).kill_9();
    members.remove(&name);
    cluster.at_mut(node).wipe();
    cluster.at_mut(node).spawn();

    let advice = format!("run `nbdctl shard add 0 {name}`");
    wait_until("advice in /health", || {
        let error = cluster.at(node).health().and_then(|health| health.shards[0].error.clone());
        assert_eq!(members.id_of(&name), None, "the node has joined by itself");
        error.is_some_and(|error| error.contains(&advice))
    });
    assert!(cluster.at(node).stderr().contains(&advice));
    let added = members.add(cluster.at(node));
    wait_until("the node to vote", || members.votes(added));
    wait_until("the advice to end", || cluster.at(node).health().is_some_and(|it| it.is_ok()));
}

/// More disk replacements than the maximum number of learners.
const DISKS: u128 = 9;

#[test]
fn repeated_disk_replacements_leave_only_one_learner() {
    let cluster = cluster();
    let members = MembershipClient::at(cluster.at(0), 0);
    let mut newest = 3;
    for directory in 1..=DISKS {
        // Simulate a disk that is lost right after it joins.
        let joined = members.add_dead("nbd-1-4", directory);
        assert!(joined > newest, "{joined} after {newest}");
        newest = joined;
    }
    let learners = members.list().into_iter().filter(|member| !member.voter);
    let learners: Vec<_> = learners.filter_map(|member| Some(member.replica?.id)).collect();
    assert_eq!(learners, [newest]);
}

// Goal: a replica that no operator removed rejoins without an operator's help.
#[test]
fn a_replica_rejoins_after_a_crash_between_removal_and_join() {
    let mut cluster = cluster();
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 2 * MIB, 0);
    let restored = cluster.followers()[0];
    let name = cluster.at(restored).name().to_owned();
    let members = MembershipClient::at(cluster.at((restored + 1) % 3), 0);
    let old = members.id_of(&name).unwrap();
    // Fill all learner slots. The group then removes the old replica but cannot add the new one.
    let learners: Vec<u64> =
        (1..=LEARNERS_MAX).map(|n| members.add_dead(&format!("dead-{n}"), n as u128)).collect();
    restore_old_copy(&mut cluster, restored);
    wait_until("the old replica to be removed", || members.id_of(&name).is_none());
    cluster.at_mut(restored).kill_9();
    cluster.at_mut(restored).spawn();
    members.remove_id(learners[0]);
    wait_until("the node to join", || members.id_of(&name).is_some_and(|new| members.votes(new)));
    assert!(members.id_of(&name) > Some(old));
    cluster.wait_until_equal();
}

/// Volumes enough for each of two shards to have some.
const VOLUMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

pub(crate) fn write_all(node: &NodeProcess, fill: u8) {
    for name in VOLUMES {
        node.connect(name).unwrap().write(0, &[fill; 8192]).unwrap();
    }
}

pub(crate) fn expect_all(node: &NodeProcess, fill: u8) {
    for name in VOLUMES {
        assert_eq!(node.connect(name).unwrap().read(0, 8192).unwrap(), [fill; 8192], "{name}");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_replica_is_removed_and_added_without_affecting_another_shard() {
        let nodes: &[&str] = &["nbd-1-1", "nbd-1-2", "nbd-1-3"];
        let mut cluster = builder().shards(&[nodes, nodes]).start();
        cluster.wait_until_serving();
        write_all(cluster.at(0), 1);
        let node = cluster.followers()[0];
        let other = third(&cluster, node);
        let name = cluster.at(node).name().to_owned();
        let members = MembershipClient::at(cluster.at(other), 0);
        let old = members.remove(&name);
        // The node becomes ready although it has no replica of one shard.
        cluster.at_mut(node).restart();
        write_all(cluster.at(node), 2);

        let new = members.add(cluster.at(node));
        assert!(new > old && new > 3, "{new} after {old}");
        assert_eq!(members.add(cluster.at(node)), new, "adding must be idempotent");
        wait_until("the new replica to vote", || members.votes(new));
        let second = MembershipClient::at(cluster.at(other), 1);
        let ids: Vec<_> = second.list().into_iter().filter_map(|member| member.replica).collect();
        assert!(ids.iter().all(|replica| replica.id <= 3), "the other shard changed: {ids:?}");
        cluster.wait_until_equal();
        // The new replica counts towards a majority, even after a restart.
        cluster.at_mut(node).restart();
        cluster.at_mut(other).kill_9();
        wait_until("the two that are left to serve", || {
            cluster.at(node).health().is_some_and(|health| health.is_ok())
        });
        expect_all(cluster.at(node), 2);
        write_all(cluster.at(node), 3);
    }
}
