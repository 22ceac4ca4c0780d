//! Processes find their cluster after its addresses have changed, or have gone to another cluster.

use super::join::{builder, grpc, map_with};
use super::steps::{assert_filled, automatic, fill, wait_for_stored_map};

#[test]
fn a_node_starts_although_its_first_contact_belongs_to_another_cluster() {
    let (mut cluster, mut other) = (builder(&[&["a"]]).start(), builder(&[&["a"]]).start());
    let b = cluster.add_node("b", &[]);
    wait_for_stored_map(cluster.at(b), |map| map.nodes.len() == 2);
    other.wait_for_map();
    cluster.at_mut(b).set_argument(&other.join_flag());
    cluster.at_mut(b).restart();
    assert!(cluster.at(b).stderr().contains("ignoring --join"), "{}", cluster.at(b).tail());
}

#[test]
fn a_changed_join_flag_overrules_the_saved_map() {
    let mut clusters = [(); 2].map(|()| builder(&[&["a"]]).start());
    let state = clusters[0].directory().join("state");
    for (seed, cluster) in (1..).zip(&mut clusters) {
        automatic(cluster, "auto");
        fill(cluster.at(0), "v", 1, seed);
        let flag = format!("--state-dir={}", state.display());
        let balancer = cluster.balancer_with(&[&flag, &cluster.join_flag()]);
        assert_filled(&balancer, "v", seed);
        wait_until("the saved map", || state.join("last-map").exists());
    }
}

mod long {
    use super::*;

    #[test]
    fn a_cluster_starts_after_all_its_addresses_have_changed() {
        let mut cluster = builder(&[&["a", "b", "c"]]).start();
        automatic(&mut cluster, "paused");
        fill(cluster.at(0), "v", 1, 1);
        for node in cluster.nodes() {
            wait_for_stored_map(node, |map| map.placement.follows_map());
        }
        // One common address is enough.
        for contacts in [3, 1] {
            cluster.nodes().iter_mut().for_each(|node| node.kill_9());
            cluster.nodes().iter_mut().for_each(|node| node.relocate());
            let addresses: Vec<_> = cluster.nodes().iter().map(grpc).collect();
            for node in cluster.nodes() {
                node.use_join(&format!("--join={}", addresses[..contacts].join(",")));
                node.spawn();
            }
            map_with(cluster.at(2), |map| {
                map.nodes.values().map(|it| &it.addresses.grpc).eq(&addresses)
            });
            assert_filled(cluster.at(2), "v", 1);
        }
    }
}
