//! A busy file system, mounted through the load balancer, during failovers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{Cluster, Ext4Image};

use crate::balancer::failovers::files::FileWorkload;
use crate::balancer::failovers::leaders::{FailoverKind, trigger_failover};
use crate::balancer::failovers::{MIB, SetOnDrop, cluster};
use crate::support::command::tool;
use crate::support::content::{assert_same_tree, ext4_image};
use crate::support::mount::{MountedVolume, require_mounts};

const FAILOVERS: usize = 20;

/// A generous time limit for one round of the workload, including a failover.
const ROUND_MAX: Duration = Duration::from_secs(30);

fn mount(cluster: &Cluster) -> MountedVolume {
    MountedVolume::mount(&cluster.front().uri("volume"), &cluster.directory().join("mounts"))
}

mod timed {
    use super::*;

    mod long {
        use super::*;

        // Goal: failovers are invisible to a file system. Method: run the same workload in a local
        // directory and compare the trees. Remount before the last comparison, so that the data
        // comes from the replicas.
        #[test]
        fn a_busy_ext4_survives_twenty_failovers() {
            require_mounts!();
            let mut cluster = cluster();
            let image = ext4_image(cluster.directory(), 64 * MIB);
            tool("nbdcopy").arg(image.path()).arg(cluster.front().uri("volume")).run();
            let expected = cluster.directory().join("tree");

            let mounted = mount(&cluster);
            let mut work = FileWorkload::new([mounted.root(), &expected]);
            let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
            thread::scope(|scope| {
                let worker = scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        work.round();
                        rounds.fetch_add(1, Ordering::Relaxed);
                    }
                });
                let _stop = SetOnDrop(&stop);
                for kind in FailoverKind::ALL.into_iter().cycle().take(FAILOVERS) {
                    let (before, started) = (rounds.load(Ordering::Relaxed), Instant::now());
                    trigger_failover(&mut cluster, kind);
                    // Wait for progress under the new leader.
                    while rounds.load(Ordering::Relaxed) < before + 2 {
                        assert!(!worker.is_finished(), "the work has failed");
                        assert!(started.elapsed() < 2 * ROUND_MAX, "the file system is stalled");
                        thread::sleep(Duration::from_millis(10));
                    }
                }
            });
            println!("{} rounds of work", rounds.into_inner());
            assert_same_tree(mounted.root(), &expected);
            mounted.unmount();

            let copy = cluster.directory().join("copy");
            tool("nbdcopy").arg(cluster.front().uri("volume")).arg(&copy).run();
            Ext4Image::at(&copy).check();
            let mounted = mount(&cluster);
            assert_same_tree(mounted.root(), &expected);
            mounted.unmount();
            cluster.wait_until_equal();
        }
    }
}
