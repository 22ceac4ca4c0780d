//! A node changes its address, and only its own configuration is updated.

use crate::replication::cluster;
use crate::replication::members::MembershipClient;

#[test]
fn a_node_serves_at_a_new_address_that_the_others_do_not_know() {
    let mut cluster = cluster();
    let (leader, moved) = (cluster.wait_leader(), cluster.followers()[0]);
    cluster.at_mut(moved).kill_9();
    cluster.at_mut(moved).relocate();
    cluster.at_mut(moved).start();
    cluster.wait_until_serving();
    // Without the old leader, every majority needs the moved node.
    cluster.at_mut(leader).kill_9();
    cluster.wait_until_serving();
    for at in (0..3).filter(|at| *at != leader) {
        let mut client = cluster.at(at).connect("v").unwrap();
        client.write(0, &[1; 4096]).unwrap();
    }
    // The member list has the new address, and not the one from when the shard was formed.
    let members = MembershipClient::at(cluster.at(moved), 0).list();
    let mut replicas = members.into_iter().filter_map(|member| member.replica);
    let listed = replicas.find(|replica| replica.node == cluster.at(moved).name()).unwrap();
    let (host, port) = cluster.at(moved).grpc_address();
    assert_eq!(listed.addresses.unwrap().grpc, format!("{host}:{port}"));
    // The former leader finds the moved node, too.
    cluster.at_mut(leader).start();
    cluster.wait_until_serving();
    cluster.wait_until_equal();
}
