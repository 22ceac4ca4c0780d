//! Cordons, replica replacement and node status.

use std::time::{Duration, Instant};

use nbd_rpc::v1;
use nbd_testkit::{Cluster, wait_until};
use tonic::Code;

use crate::control::grpc::support::{Caller, FLAGS, MIB, cluster};

fn leader_is(cluster: &Cluster, wanted: impl Fn(usize) -> bool) -> bool {
    cluster.leader().is_some_and(wanted)
}

#[test]
fn a_cordoned_node_leads_only_if_no_other_can() {
    let mut cluster = cluster();
    let first = cluster.wait_leader();
    let followers = cluster.followers();
    let caller = Caller::of(cluster.at(followers[0]));
    let volume = caller.create("v", 8 * MIB, "").volume.unwrap().id;
    let mut client = cluster.at(first).connect("v").unwrap();
    let name = cluster.at(first).name().to_owned();
    caller.cordon(&name, true);
    assert_eq!(caller.shard().cordoned, [name.as_str()]);
    wait_until("another leader", || leader_is(&cluster, |at| at != first));
    client.write(0, &[1; 4096]).unwrap();
    // Neither an explicit nor an automatic transfer target may be the cordoned node.
    let request = v1::TransferLeadershipRequest {
        to: Some(v1::ShardAddress { cluster: "test".to_owned(), ..Default::default() }),
        replica: 0,
    };
    let transfer = |replica| {
        let request = v1::TransferLeadershipRequest { replica, ..request.clone() };
        caller.admin(|mut client| {
            let request = request.clone();
            async move { client.transfer_leadership(request).await }
        })
    };
    let members = caller.shard().members.unwrap().members;
    let id = |name: &str| {
        let replicas = members.iter().filter_map(|member| member.replica.as_ref());
        replicas.filter(|replica| replica.node == name).map(|replica| replica.id).next().unwrap()
    };
    assert_eq!(transfer(id(&name)).unwrap_err().code(), Code::FailedPrecondition);
    transfer(0).unwrap();
    wait_until("an uncordoned leader", || leader_is(&cluster, |at| at != first));
    // If both followers are cordoned and the leader dies, one of them must lead anyway.
    let last = cluster.wait_leader();
    let third = followers.iter().copied().find(|at| *at != last).unwrap();
    caller.cordon(cluster.at(third).name(), true);
    cluster.at_mut(last).kill_9();
    wait_until("a cordoned leader", || leader_is(&cluster, |at| at != last));
    let survivor = if last == first { third } else { first };
    let mut client = cluster.at(survivor).connect("v").unwrap();
    client.write(4096, &[2; 4096]).unwrap();
    // Leadership returns as soon as an uncordoned node is available.
    cluster.at_mut(last).start();
    wait_until("the uncordoned node to lead", || leader_is(&cluster, |at| at == last));
    assert_eq!(client.read(4096, 4096).unwrap(), [2; 4096]);
    let leader_caller = Caller::of(cluster.at(last));
    leader_caller.cordon(&name, false);
    leader_caller.cordon(cluster.at(third).name(), false);
    assert!(leader_caller.shard().cordoned.is_empty());
    assert_eq!(leader_caller.sessions(volume).len(), 2, "both clients must stay connected");
}

#[test]
fn the_leader_can_be_removed_while_all_other_nodes_are_cordoned() {
    let cluster = cluster();
    let followers = cluster.followers();
    let caller = Caller::of(cluster.at(followers[0]));
    followers.iter().for_each(|&at| caller.cordon(cluster.at(at).name(), true));
    let request = v1::RemoveReplicaRequest {
        to: Some(v1::ShardAddress { cluster: "test".to_owned(), ..Default::default() }),
        replica: caller.shard().members.unwrap().leader,
        replaces: 0,
    };
    let removed = caller.admin(|mut client| {
        let request = request.clone();
        async move {
            // A new leader that returns leadership at once has done so by now.
            tokio::time::sleep(Duration::from_millis(700)).await;
            client.remove_replica(request).await
        }
    });
    removed.unwrap();
    assert_eq!(caller.shard().members.unwrap().members.len(), 2);
}

#[test]
fn no_replica_joins_on_a_cordoned_node() {
    let mut cluster = cluster();
    let caller = Caller::of(cluster.at(0));
    caller.cordon("nbd-1-4", true);
    cluster.join("nbd-1-4", &FLAGS);
    let members = || caller.shard().members.unwrap().members.len();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        assert_eq!(members(), 3);
        std::thread::sleep(Duration::from_millis(100));
    }
    caller.cordon("nbd-1-4", false);
    wait_until("the node to join", || members() == 4);
}

#[test]
fn a_node_reports_its_status() {
    let cluster = cluster();
    for at in 0..3 {
        let caller = Caller::of(cluster.at(at));
        let request = v1::GetNodeRequest { cluster: "test".to_owned(), with_space: false };
        let node = caller.once(|mut client| async move { client.get_node(request).await }).unwrap();
        assert_eq!(node.node, cluster.at(at).name());
        assert_eq!(node.version.split('+').next(), Some(env!("CARGO_PKG_VERSION")));
        assert!(node.started_ms > 1_700_000_000_000, "milliseconds since 1970");
        assert!(node.disk_bytes > node.disk_free_bytes && node.disk_free_bytes > 0);
        assert!(node.writable_bytes > 0 && node.writable_bytes < node.disk_bytes);
        let [shard] = &node.shards[..] else { panic!("{:?}", node.shards) };
        let status = shard.status.as_ref().unwrap();
        let leads = status.role() == v1::status_reply::Role::Leader;
        assert_eq!((shard.shard, leads), (0, cluster.wait_leader() == at));
    }
}

mod long {
    use super::*;

    #[test]
    fn a_replacement_survives_the_loss_of_the_leader() {
        let mut cluster = cluster();
        let leader = cluster.wait_leader();
        let followers = cluster.followers();
        let caller = Caller::of(cluster.at(followers[0]));
        caller.create("v", 64 * MIB, "");
        let mut client = cluster.at(followers[0]).connect("v").unwrap();
        // Write more than the log retains, so that the new replica needs a (throttled) resync.
        for round in 0..3 {
            for mib in 0..24 {
                client.write(mib * MIB, &vec![round + 1; 1 << 20]).unwrap();
            }
        }
        let slow = [&FLAGS[..], &["--resync-bytes-per-second=2MiB"]].concat();
        let new = cluster.join("nbd-1-4", &slow);
        let node = cluster.at(new).name().to_owned();
        let (host, port) = cluster.at(new).grpc_address();
        let members = || caller.shard().members.unwrap().members;
        let replica_of = |name: &str| {
            let found = members()
                .into_iter()
                .find(|member| member.replica.as_ref().is_some_and(|replica| replica.node == name));
            found.map(|member| (member.replica.unwrap().id, member.voter))
        };
        wait_until("the new replica to be a learner", || replica_of(&node).is_some());
        let (old, _) = replica_of(cluster.at(followers[1]).name()).unwrap();
        let request = v1::ReplaceReplicaRequest {
            to: Some(v1::ShardAddress { cluster: "test".to_owned(), ..Default::default() }),
            replica: old,
            node: node.clone(),
            grpc: format!("{host}:{port}"),
        };
        let replace = || {
            caller.admin(|mut client| {
                let request = request.clone();
                async move { client.replace_replica(request).await }
            })
        };
        let new_id = replace().unwrap().replica;
        assert_eq!(replica_of(&node), Some((new_id, false)), "promoted too early for this test");
        let replacements = caller.shard().replacements;
        assert_eq!(replacements, [v1::Replacement { old, new: new_id, reason: 0 }]);
        cluster.at_mut(leader).kill_9();
        wait_until("another leader", || leader_is(&cluster, |at| at != leader));
        assert_eq!(
            caller.shard().replacements,
            replacements,
            "the new leader lost the replacement"
        );
        cluster.at_mut(leader).start();
        wait_until("the new replica to have replaced the old", || {
            replica_of(&node) == Some((new_id, true))
                && members()
                    .iter()
                    .all(|member| member.replica.as_ref().is_some_and(|replica| replica.id != old))
        });
        assert!(caller.shard().replacements.is_empty());
        assert_eq!(members().len(), 3);
        // Repeating the request is idempotent.
        assert_eq!(replace().unwrap().replica, new_id);
        // A cancellation that arrives too late must not remove the new replica as well.
        let cancel =
            v1::RemoveReplicaRequest { to: request.to.clone(), replica: new_id, replaces: old };
        let cancelled = caller.admin(|mut client| {
            let cancel = cancel.clone();
            async move { client.remove_replica(cancel).await }
        });
        assert!(cancelled.unwrap_err().message().contains("has ended meanwhile"));
        assert_eq!(members().len(), 3);
        assert_eq!(client.read(0, 4096).unwrap(), [3; 4096]);
    }
}

mod timed {
    use super::*;

    // Bug: a leader that had stepped down during a call took all other voters for dead.
    #[test]
    fn a_call_that_meets_a_change_of_the_leader_is_not_refused() {
        let cluster = cluster();
        let to = Some(v1::ShardAddress { cluster: "test".to_owned(), ..Default::default() });
        let (request, started) =
            (&v1::TransferLeadershipRequest { to, replica: 0 }, Instant::now());
        std::thread::scope(|scope| {
            for caller in (0..6).map(|number| Caller::of(cluster.at(number % 3))) {
                scope.spawn(move || {
                    while started.elapsed() < Duration::from_secs(2) {
                        let answer = caller.admin(|mut client| async move {
                            client.transfer_leadership(request.clone()).await
                        });
                        answer.unwrap();
                    }
                });
            }
        });
    }
}
