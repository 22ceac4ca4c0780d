//! What the planner does with machines that have several disks.

mod long {
    use std::collections::BTreeSet;
    use std::thread::sleep;
    use std::time::{Duration, Instant};

    use nbd_model::cluster_map::DiskName;
    use nbd_testkit::{Cluster, Layout, name_in_shard, noise, tools, wait_for, wait_until};

    use crate::growth::join::builder;
    use crate::growth::steps::{assert_filled, automatic, fill, replace, when_ready};
    use crate::support::small_disk::SmallDisk;

    /// Adds the disks with these numbers, and returns their indices.
    fn add_disks(cluster: &mut Cluster, machine: &str, first: u8, last: u8) -> Vec<usize> {
        let names = (first..=last).map(|number| DiskName { number, machine }.node());
        names.map(|name| cluster.add_node(&name, &[])).collect()
    }

    #[test]
    fn a_dead_machine_with_eight_disks_is_repaired_beside_three_with_four() {
        let mut cluster = builder(&[&["a", "b", "c"][..]; 8]).start();
        let operator = automatic(&mut cluster, "paused");
        let volumes = Vec::from_iter((0..8).map(|shard| name_in_shard("v", shard, 8)));
        let balancer = cluster.balancer();
        volumes.iter().for_each(|volume| fill(&balancer, volume, 2, 1));
        for machine in ["a", "b", "c"] {
            add_disks(&mut cluster, machine, 2, 4);
        }
        let doomed = add_disks(&mut cluster, "d", 1, 8);
        for ((shard, disk), old) in (0..).zip(&doomed).zip(["a", "b", "c"].iter().cycle()) {
            replace(&operator, shard, old, cluster.at(*disk).name());
        }
        doomed.iter().for_each(|disk| cluster.at_mut(*disk).kill_9());
        when_ready(&operator, "cluster set --placement auto");
        wait_for("the repairs", || {
            let layout = Layout::of(&operator.0)?;
            let mut is_repaired = true;
            for shard in &layout.0 {
                let machines = shard.voters.iter().map(|node| DiskName::strip(node));
                let machines = BTreeSet::from_iter(machines);
                assert_eq!(machines.len(), shard.voters.len(), "{shard:?}");
                is_repaired &= machines == ["a", "b", "c"].into();
            }
            is_repaired.then_some(()).ok_or_else(|| format!("{layout:?}"))
        });
        volumes.iter().for_each(|volume| assert_filled(&balancer, volume, 1));
    }

    #[test]
    fn a_volume_outgrows_its_disks_and_moves_to_larger_ones() {
        const DISK_MIB: u64 = 160;
        let disks: Result<Vec<_>, _> = (0..3).map(|_| SmallDisk::mount(DISK_MIB << 20)).collect();
        let disks = match disks {
            Ok(disks) => disks,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder(&[&["a", "b", "c"]])
            .default_size("256MiB")
            .argument("--log-bytes-max=16MiB")
            .argument("--checkpoint-log-bytes=4MiB")
            .argument("--space-reserve=4MiB")
            .prepare();
        for (node, disk) in cluster.nodes().iter_mut().zip(&disks) {
            node.set_data_directory(&disk.path().join("data"));
            node.spawn();
        }
        cluster.wait_until_serving();
        let operator = automatic(&mut cluster, "auto");
        let large = ["disk2.a", "disk2.b", "disk2.c"];
        for name in large {
            cluster.add_node(name, &[]);
        }
        let balancer = cluster.balancer();
        let (mut writer, data) = (balancer.connect("v").unwrap(), noise(1, 1 << 20));
        let half = DISK_MIB / 2;
        (0..half).for_each(|mib| writer.write(mib << 20, &data).unwrap());
        wait_until("the moves", || {
            writer.write(0, &data).unwrap();
            Layout::of(&operator.0).is_ok_and(|layout| layout.0[0].voters.iter().eq(large))
        });
        (half..256).for_each(|mib| writer.write(mib << 20, &data).unwrap());
        (0..256).for_each(|mib| assert!(writer.read(mib << 20, 1 << 20).unwrap() == data));
    }

    #[test]
    fn disks_that_catch_up_together_share_the_copy_rate() {
        const RATE_MIB: f64 = 8.0;
        // A disk receives 4 MiB at a time, while it stores the 4 MiB before.
        const AHEAD_MIB: f64 = 4.0 * 8.0;
        let disks = ["c", "disk2.c", "disk3.c", "disk4.c"];
        let shards = disks.map(|disk| ["a", "b", disk]);
        let mut cluster = builder(&shards.each_ref().map(|nodes| &nodes[..]))
            .default_size("64MiB")
            .argument("--log-bytes-max=16MiB")
            .argument("--log-retention-bytes=0")
            .argument("--checkpoint-log-bytes=4MiB")
            .start();
        let operator = automatic(&mut cluster, "paused");
        operator.run(&format!("cluster set --copy-rate {RATE_MIB}MiB"), 0);
        cluster.nodes()[2..].iter_mut().for_each(|node| node.kill_9());
        let balancer = cluster.balancer();
        (0..4).for_each(|shard| fill(&balancer, &name_in_shard("v", shard, 4), 64, 1));
        cluster.nodes()[2..].iter_mut().for_each(|node| node.spawn());

        let mut samples = Vec::new();
        while samples.last().is_none_or(|(_, mib)| *mib < 4.0 * 56.0) {
            assert!(samples.len() < 240, "the copies do not end: {samples:?}");
            sleep(Duration::from_millis(500));
            let (began, disks) = (Instant::now(), cluster.nodes()[2..].iter());
            let received = disks.filter_map(|it| it.metric("resync_received_bytes_total"));
            let mib = received.sum::<f64>() / f64::from(1 << 20);
            samples.push(((began, Instant::now()), mib));
        }
        for ((began, _), before) in &samples {
            for ((_, ended), after) in &samples {
                let seconds = ended.saturating_duration_since(*began).as_secs_f64().max(10.0);
                let mib = after - before;
                assert!(mib <= RATE_MIB * seconds + AHEAD_MIB, "{mib:.0} MiB in {seconds:.1} s");
            }
        }
    }
}
