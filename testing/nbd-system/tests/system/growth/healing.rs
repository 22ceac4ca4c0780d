//! The planner restores the wanted copies, and wastes no shard.

mod long {
    use nbd_testkit::Layout;

    use crate::growth::join::builder;
    use crate::growth::steps::{automatic, fill};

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
