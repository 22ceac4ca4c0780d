//! Moves of the planner that meet TLS, a disk that fills, or a zone that changes.

mod long {
    use nbd_testkit::nbd_ca::Policy;
    use nbd_testkit::nbd_tls::Mode;
    use nbd_testkit::{Cluster, Layout, NodeProcess, name_in_shard, noise, wait_for, wait_until};

    use crate::growth::hosting::{slow_copies, wait_deleted};
    use crate::growth::join::builder;
    use crate::replication::members::MembershipClient;
    use crate::views::Operator;

    fn fill(node: &NodeProcess, volume: &str, mebibytes: u64) {
        let (mut client, data) = (node.connect(volume).unwrap(), noise(1, 1 << 20));
        (0..mebibytes).for_each(|mib| client.write(mib << 20, &data).unwrap());
    }

    /// Repeats the request until the planner has the reports that show room for the replicas.
    fn remove(operator: &Operator, node: &str) {
        let form = format!("remove?node={node}");
        wait_until("the removal", || crate::growth::commands::submit(operator, &form, "") == 303);
    }

    fn wait_for_copy(cluster: &Cluster, through: usize, shard: u32) -> MembershipClient {
        let members = MembershipClient::at(cluster.at(through), shard);
        wait_until("a resync", || members.list().iter().any(|member| member.resyncing));
        members
    }

    #[test]
    fn replicas_move_between_nodes_that_require_tls() {
        let policy = Policy { nodes: Mode::Require, ..Policy::all(Mode::Allow) };
        let mut cluster = builder(&[&["a"], &["a"]]).tls(policy).start();
        let volumes = [0, 1].map(|shard| name_in_shard("v", shard, 2));
        volumes.iter().for_each(|volume| fill(cluster.at(0), volume, 1));
        let operator = Operator::of(&cluster);
        let b = cluster.add_node("b", &[]);
        remove(&operator, "a");
        Layout::at_rest(&operator.0, |layout| layout.voters_on("a") == 0);
        cluster.at_mut(0).kill_9();
        for volume in volumes {
            let read = cluster.at(b).connect(&volume).unwrap().read(0, 1 << 20).unwrap();
            assert!(read == noise(1, 1 << 20), "{volume}");
        }
    }

    #[test]
    fn a_learner_gives_up_when_the_voters_of_its_node_need_the_space() {
        let mut cluster = slow_copies(&[&["a"], &["b"]]).start();
        cluster.wait_for_map();
        let operator = Operator::of(&cluster);
        operator.run("cluster set --placement auto", 0);
        cluster.at_mut(0).set_argument("--capacity=40MiB");
        cluster.at_mut(0).restart();
        fill(cluster.at(1), &name_in_shard("v", 1, 2), 32);
        remove(&operator, "b");
        let members = wait_for_copy(&cluster, 1, 1);
        let target = cluster.at(0);
        fill(target, &name_in_shard("v", 0, 2), 32);
        let cancelled = r#"placement_actions_total{action="cancel",reason="full"}"#;
        wait_for("a cancellation", || target.metric(cancelled).ok_or_else(|| target.tail()));
        wait_deleted(target, "removed");
        assert_eq!(members.list().len(), 1);
    }

    #[test]
    fn a_move_ends_when_its_target_gets_the_zone_of_another_voter() {
        let mut cluster = slow_copies(&[&["a", "b", "c"]]).start();
        let operator = Operator::of(&cluster);
        fill(cluster.at(0), "v", 32);
        let d = cluster.add_node("d", &[]);
        remove(&operator, "c");
        let members = wait_for_copy(&cluster, 0, 0);
        operator.run("node set d --zone a", 0);
        wait_deleted(cluster.at(d), "removed");
        assert_eq!(members.list().len(), 3);
        assert!(members.votes(members.id_of("c").unwrap()));
        operator.wait_for_warnings("placement", &["placement_blocked"]);
    }
}
