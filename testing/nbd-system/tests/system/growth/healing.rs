//! The planner restores the wanted copies, and wastes no shard.

mod long {
    use nbd_system::chaos::Disks;
    use nbd_testkit::{Layout, tools};

    use crate::growth::join::builder;
    use crate::growth::steps::{assert_filled, automatic, fill, wait_for_voters};
    use crate::support::small_disk::SmallDisk;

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
            .argument("--space-reserve=4MiB")
            .start();
        let operator = automatic(&mut cluster, "auto");
        fill(cluster.at(0), "v", 56, 1);
        let d = cluster.add_node("d", &["--capacity=64MiB"]);
        cluster.at_mut(2).kill_9();
        cluster.at_mut(2).set_data_directory(&disk.path().join("data"));
        cluster.at_mut(2).spawn();
        wait_for_voters(&operator, 0, &["a", "b", "d"]);
        assert!(
            cluster.at(2).stderr().contains("joining under a new id"),
            "{}",
            cluster.at(2).tail()
        );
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
