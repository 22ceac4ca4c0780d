//! Recoveries and old disks in a cluster whose shards have moved or split.

mod long {
    use nbd_model::ShardId;
    use nbd_testkit::{
        Cluster, NodeProcess, ServerProcess, list_exports, name_in_shard, wait_for, wait_until,
    };

    use crate::control::api::get;
    use crate::growth::join::{builder, grpc};
    use crate::growth::steps::{
        assert_filled, automatic, fill, recover, remove, replace, wait_for_stored_map,
        wait_for_voters, when_ready,
    };
    use crate::views::{Operator, assert_shows};

    fn wait_for_log(node: &NodeProcess, text: &str) {
        wait_for(text, || node.stderr().contains(text).then_some(()).ok_or_else(|| node.tail()));
    }

    fn wait_for_followers(operator: &Operator, shard: u32) {
        wait_until("the followers", || {
            let members = get(&operator.0, &format!("shards/{shard}"))["members"].clone();
            members.as_array().unwrap().iter().all(|member| member["lag"] == 0)
        });
    }

    /// Waits until `count` volumes have got a name in place of a lost one.
    fn wait_for_new_names(balancer: &ServerProcess, count: usize) -> Vec<String> {
        wait_for("the new names", || {
            let mut names = list_exports(balancer.nbd_address()).map_err(|it| it.to_string())?;
            names.retain(|name| name.contains(".lost-"));
            if names.len() == count { Ok(names) } else { Err(format!("{names:?}")) }
        })
    }

    /// The nodes a, b and c have the volumes v and w. The planner is paused.
    fn start() -> (Cluster, Operator) {
        let mut cluster = builder(&[&["a", "b", "c"]]).start();
        let operator = automatic(&mut cluster, "paused");
        ["v", "w"].into_iter().for_each(|volume| fill(cluster.at(0), volume, 1, 1));
        cluster.wait_until_equal();
        for node in cluster.nodes() {
            wait_for_stored_map(node, |map| map.placement.follows_map());
        }
        (cluster, operator)
    }

    /// Node c is down, and has missed a split. Shard 0 is on a and b, and shard 1 on d alone.
    /// Returns the volume of shard 1, which has new data.
    fn split_without_c(cluster: &mut Cluster, operator: &Operator) -> &'static str {
        cluster.at_mut(2).terminate();
        remove(operator, 0, "c");
        when_ready(operator, "shard split 0");
        let d = cluster.add_node("d", &[]);
        replace(operator, 1, "a", "d");
        remove(operator, 1, "b");
        wait_for_voters(operator, 1, &["d"]);
        wait_for_stored_map(cluster.at(d), |map| map.shards[&ShardId(1)].len() == 1);
        let moved = if get(&operator.0, "volumes/v")["shard"] == 1 { "v" } else { "w" };
        fill(cluster.at(d), moved, 1, 2);
        moved
    }

    #[test]
    fn a_lost_majority_stops_although_the_recovered_shard_has_moved() {
        // The old nodes get the new map from the survivor, or from a node that they do not know.
        for informant in [0, 3] {
            let (mut cluster, operator) = start();
            cluster.nodes().iter_mut().for_each(|node| node.kill_9());
            recover(cluster.at(0), "--yes", 0);
            cluster.at_mut(0).start();
            let d = cluster.add_node("d", &[]);
            replace(&operator, 0, "a", "d");
            fill(cluster.at(d), "v", 1, 2);
            crate::growth::hosting::wait_deleted(cluster.at(0), "removed");
            [0, d].into_iter().for_each(|index| cluster.at_mut(index).kill_9());

            (1..3).for_each(|index| cluster.at_mut(index).spawn());
            assert_filled(cluster.at(1), "v", 1);
            cluster.at_mut(informant).spawn();
            (1..3).for_each(|it| wait_for_log(cluster.at(it), "recovered without this replica"));
            cluster.at_mut(3 - informant).spawn();
            assert_filled(&cluster.balancer(), "v", 2);
            operator.wait_for_warnings("superseded", &["replica_superseded"; 2]);
        }
    }

    #[test]
    fn recover_spares_a_shard_that_has_moved_to_unknown_nodes() {
        let (mut cluster, operator) = start();
        cluster.at_mut(2).terminate();
        let d = cluster.add_node("d", &[]);
        replace(&operator, 0, "c", "d");
        for (index, node) in ["a", "b"].into_iter().enumerate() {
            remove(&operator, 0, node);
            crate::growth::hosting::wait_deleted(cluster.at(index), "removed");
        }
        assert_shows(&recover(cluster.at(2), "--shard 0 --yes", 3), &["still has a leader"]);
        (0..2).for_each(|index| _ = cluster.at_mut(index).terminate());
        let flags = format!("--yes --join {}", grpc(cluster.at(d)));
        assert_shows(&recover(cluster.at(2), &flags, 3), &["still has a leader"]);

        cluster.at_mut(0).start();
        cluster.at_mut(d).kill_9();
        assert_shows(&recover(cluster.at(2), "--yes", 3), &["has moved to", "--shard"]);
        recover(cluster.at(2), "--shard 0 --yes", 0);
        cluster.at_mut(2).start();
        assert_filled(cluster.at(2), "v", 1);
    }

    #[test]
    fn a_second_recovery_supersedes_the_first_whichever_survivor_it_has() {
        let (mut cluster, _) = start();
        let d = cluster.add_node("d", &[]);
        (0..3).for_each(|index| cluster.at_mut(index).kill_9());
        recover(cluster.at(2), "--yes", 0);
        cluster.at_mut(2).start();
        wait_for_stored_map(cluster.at(d), |map| map.shards[&ShardId(0)].len() == 1);
        cluster.at_mut(2).kill_9();
        recover(cluster.at(0), &format!("--shard 0 --yes --join {}", grpc(cluster.at(d))), 0);
        cluster.at_mut(0).start();
        fill(cluster.at(0), "v", 1, 2);
        cluster.at_mut(2).spawn();
        wait_for_log(cluster.at(2), "recovered without this replica");
        assert_filled(cluster.at(0), "v", 2);
    }

    #[test]
    fn a_returning_node_keeps_the_volumes_of_a_shard_that_is_down() {
        let (mut cluster, operator) = start();
        split_without_c(&mut cluster, &operator);
        cluster.at_mut(3).kill_9();
        cluster.at_mut(2).spawn();
        wait_for_log(cluster.at(2), "it has volumes of shard 1");
        operator.wait_for_warnings("old_copy", &["old_copy"]);
        cluster.at_mut(3).start();
        crate::growth::hosting::wait_deleted(cluster.at(2), "removed");
    }

    #[test]
    fn a_lost_shard_is_given_up_and_the_other_one_keeps_its_volumes() {
        for (lost, nodes) in [(1, &[3][..]), (0, &[0, 1])] {
            let (mut cluster, operator) = start();
            let moved = split_without_c(&mut cluster, &operator);
            let volumes = [(if moved == "v" { "w" } else { "v" }, 1), (moved, 2)];
            let (gone, (kept, seed)) = (volumes[lost].0, volumes[1 - lost]);
            let clones = Vec::from_iter((0..6).map(|number| format!("clone-{number}")));
            clones.iter().for_each(|it| _ = operator.run(&format!("volume clone {kept} {it}"), 0));
            (0..2).for_each(|index| {
                crate::growth::hosting::wait_deleted(cluster.at(index), "removed")
            });
            let (balancer, give_up) = (cluster.balancer(), format!("shard give-up {lost} --yes"));
            assert_shows(&operator.run(&give_up, 3), &["it has a leader"]);
            assert_shows(&operator.run(&format!("shard give-up {lost}"), 3), &["it has a leader"]);
            for &index in nodes {
                cluster.at_mut(index).kill_9();
                if index == 0 {
                    wait_until("the outage", || operator.try_run("health").1.contains("give-up 0"));
                    assert_shows(&operator.run(&give_up, 3), &["b has its data"]);
                }
            }
            assert_shows(&operator.run(&format!("shard give-up {lost}"), 1), &["--yes"]);
            operator.run("node ok-to-stop c", 0);
            when_ready(&operator, &give_up);

            assert!(balancer.connect(gone).is_err(), "an empty volume replaces the lost one");
            operator.run(&format!("volume create {gone} --size 4MiB"), 0);
            fill(&balancer, gone, 1, 3);
            for &index in nodes {
                cluster.at_mut(index).spawn();
                wait_for_log(cluster.at(index), "recovered without this replica");
            }
            cluster.nodes().iter_mut().filter(|it| it.name() != "c").for_each(|it| it.kill_9());
            cluster.nodes().iter_mut().for_each(|node| node.spawn());
            assert_filled(&balancer, gone, 3);
            assert_filled(&balancer, kept, seed);
            clones.iter().for_each(|clone| assert_filled(&balancer, clone, seed));
        }
    }

    #[test]
    fn a_clone_that_a_recovery_revives_gives_way_to_the_volume_that_has_its_name() {
        let mut cluster = builder(&[&["a"], &["b", "c", "d"]]).start();
        let (operator, balancer) = (automatic(&mut cluster, "paused"), cluster.balancer());
        let source = name_in_shard("v", 1, 2);
        // With several clones, the new names belong to either shard.
        let clones = ["c", "d", "e", "f", "g", "h"].map(|it| name_in_shard(it, 0, 2));
        fill(&balancer, &source, 1, 1);
        clones.iter().for_each(|it| _ = operator.run(&format!("volume clone {source} {it}"), 0));
        wait_for_followers(&operator, 1);
        cluster.at_mut(3).terminate();
        for clone in &clones {
            operator.run(&format!("volume delete {clone} --yes"), 0);
            fill(&balancer, clone, 1, 2);
        }
        (1..3).for_each(|index| cluster.at_mut(index).kill_9());
        recover(cluster.at(3), "--yes", 0);
        cluster.at_mut(3).start();

        let renamed = wait_for_new_names(&balancer, clones.len());
        renamed.iter().for_each(|name| assert_filled(&balancer, name, 1));
        clones.iter().for_each(|name| assert_filled(&balancer, name, 2));
        wait_until("the event", || operator.run("events", 0).contains(&renamed[0]));
        // Without the shard of a name, the control API searches the others.
        cluster.at_mut(0).kill_9();
        operator.run(&format!("volume show {}", renamed[0]), 0);
        operator.run(&format!("volume show {}", clones[0]), 4);
    }

    #[test]
    fn a_dead_writer_does_not_keep_a_clone_from_its_new_name() {
        let mut cluster =
            builder(&[&["a"], &["b", "c", "d"]]).argument("--writer-timeout=1s").start();
        let (operator, balancer) = (automatic(&mut cluster, "paused"), cluster.balancer());
        let [source, name] = [0, 1].map(|shard| name_in_shard("v", shard, 2));
        fill(&balancer, &source, 1, 1);
        fill(&balancer, &name, 1, 2);
        wait_for_followers(&operator, 1);
        cluster.at_mut(3).terminate();
        operator.run(&format!("volume delete {name} --force --yes"), 0);
        operator.run(&format!("volume clone {source} {name}"), 0);
        let mut dying = cluster.balancer();
        let _writer = dying.connect(&format!("{name}@single:{:032x}", 7)).unwrap();
        dying.kill_9();
        (1..3).for_each(|index| cluster.at_mut(index).kill_9());
        recover(cluster.at(3), "--yes", 0);
        cluster.at_mut(3).start();
        assert_filled(&balancer, &wait_for_new_names(&balancer, 1)[0], 1);
    }

    #[test]
    fn a_give_up_of_parent_and_child_frees_their_names_in_a_third_shard() {
        let mut cluster = builder(&[&["a"]]).start();
        let operator = automatic(&mut cluster, "paused");
        let mut names = Vec::new();
        for source in (0..8).map(|number| format!("v{number}")) {
            fill(cluster.at(0), &source, 1, 1);
            for clone in (0..4).map(|number| format!("{source}-{number}")) {
                operator.run(&format!("volume clone {source} {clone}"), 0);
                names.push(clone);
            }
        }
        (0..2).for_each(|shard| when_ready(&operator, &format!("shard split {shard}")));
        let b = cluster.add_node("b", &[]);
        replace(&operator, 2, "a", "b");
        wait_for_stored_map(cluster.at(b), |map| map.shards[&ShardId(2)][0].as_str() == "b");
        names.retain(|name| get(&operator.0, &format!("volumes/{name}"))["shard"] == 1);
        assert!(!names.is_empty());
        cluster.at_mut(0).kill_9();
        when_ready(&operator, "shard give-up 0 1 --yes");
        names
            .iter()
            .for_each(|it| when_ready(&operator, &format!("volume create {it} --size 4MiB")));
    }

    #[test]
    fn a_give_up_that_finds_no_room_leaves_the_old_disks_in_service() {
        let mut cluster = builder(&[&["a"], &["b"]]).start();
        let operator = automatic(&mut cluster, "paused");
        let [kept, lost] = [0, 1].map(|shard| name_in_shard("v", shard, 2));
        fill(cluster.at(1), &lost, 1, 1);
        fill(cluster.at(0), &kept, 16, 1);
        // A stop runs a checkpoint, and only checkpointed bytes count.
        cluster.at_mut(0).terminate();
        cluster.at_mut(1).kill_9();
        cluster.at_mut(0).set_argument("--capacity=16MiB");
        cluster.at_mut(0).start();
        wait_for("the refusal", || match operator.try_run("shard give-up 1 --yes") {
            (Some(3), text) if text.contains("a: its disk is full") => Ok(()),
            (Some(0), text) => panic!("{text}"),
            (_, text) => Err(text),
        });
        cluster.at_mut(1).start();
        assert_filled(&cluster.balancer(), &lost, 1);
    }

    #[test]
    fn nodes_with_new_disks_host_a_shard_that_is_given_up() {
        let mut cluster = builder(&[&["a"], &["b", "c", "d"]]).start();
        let operator = automatic(&mut cluster, "auto");
        cluster.add_node("e", &[]);
        operator.run("node cordon a", 0);
        wait_for_voters(&operator, 1, &["b", "c", "d"]);
        cluster.nodes()[1..4].iter_mut().for_each(|node| node.kill_9());
        for node in &mut cluster.nodes()[1..4] {
            node.wipe();
            node.spawn();
            wait_for_log(node, "cannot join the group");
        }
        when_ready(&operator, "node remove e --wait");
        when_ready(&operator, "shard give-up 1 --yes");
        wait_for_voters(&operator, 1, &["b", "c", "d"]);
        wait_until("health", || operator.try_run("health").0 == Some(0));
    }

    #[test]
    fn a_survivor_from_before_a_split_never_serves_the_moved_volumes() {
        let (mut cluster, operator) = start();
        let moved = split_without_c(&mut cluster, &operator);
        (0..2).for_each(|index| cluster.at_mut(index).kill_9());
        recover(cluster.at(2), "--yes", 0);
        cluster.at_mut(2).spawn();
        wait_until("the repeated split", || {
            let read = cluster.at(2).connect(moved).and_then(|mut it| it.read(0, 1 << 20));
            assert!(
                read.ok().is_none_or(|it| it == nbd_testkit::noise(2, 1 << 20)),
                "a stale read"
            );
            cluster.at(2).stderr().contains("has lost a split")
        });
        assert_filled(&cluster.balancer(), moved, 2);
    }
}
