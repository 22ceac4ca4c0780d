//! A cluster that requires TLS keeps out nodes with bad certificates, and admits a new node.

use std::fs;

use nbd_ca::{Authority, Mode, Node, Setup, Validity};
use nbd_testkit::{Cluster, wait_until};

use super::{policy, start_load, wait_line};
use crate::balancer::replay::finish_at;
use crate::balancer::support::start;

const REFUSED: &str = "TLS connection to the node port refused";

/// The Raft streams of the node at `index` that are open.
fn streams(cluster: &Cluster, index: usize) -> usize {
    let metrics = cluster.at(index).get("/metrics").body;
    metrics.lines().filter(|it| it.starts_with("raft_connected{") && it.ends_with(" 1")).count()
}

#[test]
fn a_node_with_a_revoked_expired_or_foreign_certificate_is_refused() {
    let mut cluster = start(Cluster::builder().replicas(3).tls(policy(Mode::Require)));
    let balancer = cluster.balancer();
    let load = start_load(balancer.target());
    let bad = cluster.wait_leader();
    let (good, name) = ((bad + 1) % 3, cluster.at(bad).name().to_owned());
    let authority = cluster.authority().clone();

    // The leader gets its old revocation list back, as a stolen copy would keep it.
    let own = cluster.directory().join("own");
    authority.install(&name, &own).unwrap();
    let home = authority.directory(&name);
    authority.revoke(&name).unwrap();
    fs::copy(own.join("ca-crl.pem"), home.join("ca-crl.pem")).unwrap();
    wait_line(cluster.at(good), &["closing a connection", "revoked", &name]);
    wait_line(cluster.at(good), &[REFUSED, "revoked", &name]);
    wait_until("the revoked node to lose all streams", || streams(&cluster, bad) == 0);
    wait_until("another leader", || cluster.leader().is_some_and(|leader| leader != bad));
    load.wait_for_answers(20).unwrap();

    cluster.at_mut(bad).kill_9();
    authority.issue(nbd_ca::Role::Node, &name, &[], Validity::expired()).unwrap();
    cluster.at_mut(bad).spawn();
    wait_line(cluster.at(good), &[REFUSED, "expired", &name]);

    // The node trusts the cluster's CA, so the others get to see its certificate.
    cluster.at_mut(bad).kill_9();
    let nodes = vec![Node { name: name.clone(), hosts: Vec::new() }];
    let setup = Setup { cluster: "test".to_owned(), nodes, ..Setup::default() };
    let foreign = Authority::init(&cluster.directory().join("foreign"), &setup).unwrap();
    for file in ["server-cert.pem", "server-key.pem"] {
        fs::copy(foreign.directory(&name).join(file), home.join(file)).unwrap();
    }
    cluster.at_mut(bad).spawn();
    wait_line(cluster.at(good), &[REFUSED, "foreign CA", &name]);
    wait_line(cluster.at(good), &["TLS to a node failed", "foreign CA", &name]);
    assert_eq!(streams(&cluster, bad), 0);

    // A valid certificate needs no restart.
    authority.renew(&[&name], &[], Some(Validity::default())).unwrap();
    let finished = finish_at(load, &mut cluster, &balancer.target());
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
}

// Goal: the checks of names break neither a forwarded join, nor a resync, nor a member that has
// never heard of the new one.
#[test]
fn a_node_joins_while_a_member_is_away() {
    let mut cluster = start(Cluster::builder().replicas(3).tls(policy(Mode::Require)));
    cluster.at(0).connect("volume").unwrap().write(0, &vec![7; 1 << 20]).unwrap();
    // The new node asks the first node, which must forward the call.
    while cluster.wait_leader() == 0 {
        cluster.at_mut(0).restart();
        cluster.wait_until_serving();
    }
    let away = 3 - cluster.wait_leader();
    cluster.at_mut(away).kill_9();
    let new = cluster.join("nbd-1-4", &[]);
    wait_line(cluster.at(new), &["joining under a new id"]);
    cluster.at_mut(away).spawn();
    cluster.at_mut(new).wait_ready();
    cluster.wait_until_serving();
    cluster.wait_until_equal();
    assert_eq!(cluster.at(new).connect("volume").unwrap().read(0, 512).unwrap(), [7; 512]);
    assert!(!(0..4).any(|index| cluster.at(index).stderr().contains("call refused")));
}
