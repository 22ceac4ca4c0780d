//! The planner restores the wanted copies, and wastes no shard.

mod long {
    use nbd_system::chaos::Disks;
    use nbd_testkit::{Layout, name_in_shard, tools, wait_until};

    use crate::growth::join::{builder, map_with};
    use crate::growth::steps::{assert_filled, automatic, fill, recover, wait_for_voters};
    use crate::support::small_disk::SmallDisk;
    use crate::views::assert_shows;

    #[test]
    fn a_recovered_shard_is_degraded_until_the_planner_has_restored_its_number_of_copies() {
        let nodes = ["a", "b", "c", "d"];
        let mut cluster = builder(&[&nodes]).start();
        let operator = automatic(&mut cluster, "auto");
        fill(cluster.at(0), "v", 1, 1);
        map_with(cluster.at(0), |map| !map.copies.is_empty());
        cluster.wait_until_equal();
        cluster.nodes().iter_mut().for_each(|node| node.kill_9());
        recover(cluster.at(0), "--yes", 0);
        cluster.at_mut(0).start();
        wait_for_voters(&operator, 0, &["a"]);
        assert_shows(&operator.run("health", 1), &["1 replica votes, and 4 are configured"]);
        for node in &mut cluster.nodes()[1..] {
            node.wipe();
            node.spawn();
        }
        wait_for_voters(&operator, 0, &nodes);
        wait_until("health", || operator.try_run("health").0 == Some(0));
        cluster.at_mut(0).kill_9();
        assert_filled(cluster.at(1), "v", 1);
    }

    #[test]
    fn one_machine_grows_to_three_copies_and_scatters_no_single_one() {
        let mut cluster = builder(&[&["a"], &["a"], &["a"]]).start();
        let operator = automatic(&mut cluster, "auto");
        fill(cluster.at(0), "v", 1, 1);
        let [b, _] = ["b", "c"].map(|name| cluster.add_node(name, &[]));
        assert_eq!(Layout::at_rest(&operator.0, |_| true).voters_on("a"), 3);
        assert_shows(&operator.run("health", 0), &["cluster set --replicas 3"]);
        operator.run("cluster set --replicas 8", 64);
        assert_shows(&operator.run("cluster set --replicas 3", 0), &["Replicas: 3"]);
        (0..3).for_each(|shard| wait_for_voters(&operator, shard, &["a", "b", "c"]));
        cluster.at_mut(0).kill_9();
        assert_filled(cluster.at(b), "v", 1);
    }

    #[test]
    fn health_proposes_no_dead_node_for_a_further_copy() {
        let mut cluster = builder(&[&["a"]]).start();
        let operator = automatic(&mut cluster, "auto");
        let b = cluster.add_node("b", &[]);
        operator.wait_for_warnings("few_voters", &["few_voters"]);
        cluster.at_mut(b).kill_9();
        operator.wait_for_warnings("few_voters", &[]);
    }

    #[test]
    fn a_clone_attaches_while_the_shard_of_its_name_is_down() {
        let mut cluster = builder(&[&["a"], &["a", "b"]]).start();
        let (operator, balancer) = (automatic(&mut cluster, "paused"), cluster.balancer());
        let [source, clone] = [0, 1].map(|shard| name_in_shard("v", shard, 2));
        fill(&balancer, &source, 1, 1);
        operator.run(&format!("volume clone {source} {clone}"), 0);
        cluster.at_mut(1).kill_9();
        wait_until("the outage", || operator.try_run("health").0 == Some(4));
        assert_filled(&balancer, &clone, 1);
        // A new load balancer becomes ready without that shard.
        assert_filled(&cluster.balancer(), &clone, 1);
        assert_filled(&cluster.balancer_with(&["--mode=splice"]), &clone, 1);

        operator.run(&format!("volume show {clone}"), 0);
        let (directory, (host, port)) =
            (cluster.directory().join("backup"), balancer.nbd_address());
        let text = operator.run(&format!("backup {} --nbd {host}:{port}", directory.display()), 4);
        assert_shows(&text, &[&source, &clone, "shard 1"]);
        let files =
            std::fs::read_dir(directory.join("volumes")).unwrap().map(|file| file.unwrap().path());
        assert_eq!(files.filter(|it| it.extension().is_some_and(|it| it == "img")).count(), 2);
    }

    #[test]
    fn the_wanted_copies_count_with_manual_placement_too() {
        let mut cluster = builder(&[&["a"]]).start();
        let operator = crate::views::Operator::of(&cluster);
        cluster.wait_for_map();
        crate::growth::steps::when_ready(&operator, "cluster set --replicas 3");
        assert_shows(&operator.run("health", 1), &["1 replica votes", "join further nodes"]);
    }

    #[test]
    fn a_node_with_a_hung_disk_is_replaced() {
        let mut cluster = builder(&[&["a", "b", "c"]]).prepare();
        let mut disks = match Disks::mount(1, None) {
            Ok(disks) => disks,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        cluster.at_mut(2).set_data_directory(&disks.path(0).join("data"));
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        cluster.wait_until_serving();
        let operator = automatic(&mut cluster, "auto");
        let d = cluster.add_node("d", &[]);
        disks.freeze(0).unwrap();
        fill(cluster.at(0), "v", 2, 1);
        wait_for_voters(&operator, 0, &["a", "b", "d"]);
        assert_filled(cluster.at(d), "v", 1);
    }

    #[test]
    fn a_new_disk_that_is_too_small_gives_way_even_to_a_well_filled_node() {
        let disk = match SmallDisk::mount(70 << 20) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder(&[&["a", "b", "c"]])
            .argument("--log-bytes-max=16MiB")
            .argument("--checkpoint-log-bytes=4MiB")
            .argument("--space-reserve=4MiB")
            .start();
        let operator = automatic(&mut cluster, "auto");
        fill(cluster.at(0), "v", 56, 1);
        cluster.at_mut(2).kill_9();
        cluster.at_mut(2).set_data_directory(&disk.path().join("data"));
        cluster.at_mut(2).spawn();
        // With a target at hand, the planner could replace the lost replica before it has joined.
        wait_until("the new disk to join", || {
            cluster.at(2).stderr().contains("joining under a new id")
        });
        let d = cluster.add_node("d", &["--capacity=64MiB"]);
        wait_for_voters(&operator, 0, &["a", "b", "d"]);
        assert_filled(cluster.at(d), "v", 1);
    }

    #[test]
    fn only_two_large_parts_are_worth_a_split() {
        let mut cluster = builder(&[&["a"]]).default_size("128MiB").start();
        fill(cluster.at(0), "large", 70, 1);
        fill(cluster.at(0), "small", 1, 1);
        // A stop runs a checkpoint, and only checkpointed bytes count.
        cluster.at_mut(0).terminate();
        cluster.at_mut(0).start();
        let operator = automatic(&mut cluster, "auto");
        std::thread::sleep(std::time::Duration::from_secs(6));
        assert_eq!(Layout::at_rest(&operator.0, |_| true).0.len(), 1);
        fill(cluster.at(0), "small", 30, 1);
        Layout::at_rest(&operator.0, |layout| layout.0.len() == 2);
    }
}
