//! The shards of a node compete for its free space.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nbd_log::io::MemoryDisk;
use nbd_proto::NbdError;
use nbd_testkit::{NbdClient, wait_until};

use crate::nodes::{Nodes, cluster};

const MIB: u64 = 1 << 20;

/// Whether the cluster has space for one request of `len` bytes.
fn allocates(client: &mut NbdClient, offset: u64, len: u64) -> bool {
    let refusal = client.write_zeroes(offset, len, true).err();
    refusal.inspect(|error| assert_eq!(error.nbd_error(), Some(NbdError::NoSpc))).is_none()
}

#[test]
fn a_reserve_in_percent_stays_free_and_grows_with_the_disk() {
    let disks = [MemoryDisk::new(1)];
    disks[0].set_capacity(1000 * MIB);
    let nodes = Nodes::start(&cluster(1, 1), &disks, &["--space-reserve=90%"]);
    let mut client = nodes.connect(0);
    // The log takes about 75 MiB of the tenth that the node may use.
    wait_until("space outside the reserve", || allocates(&mut client, 0, MIB));
    // The data file grows in steps of 64 MiB, and the last one can reach into any reserve.
    assert!(!allocates(&mut client, MIB, 100 * MIB));
    disks[0].set_capacity(2000 * MIB);
    wait_until("a tenth of the new space", || allocates(&mut client, MIB, 100 * MIB));
    assert!(!allocates(&mut client, 101 * MIB, 100 * MIB));
    drop(client);
    nodes.stop();
}

#[test]
fn a_waiting_writer_takes_over_on_a_full_disk() {
    const CHUNK: u64 = 64 << 10;
    let disks = [MemoryDisk::new(1)];
    disks[0].set_capacity(100 * MIB);
    let nodes = Nodes::start(&cluster(1, 1), &disks, &["--space-reserve=4MiB"]);
    let mut filler = nodes.connect(0);
    wait_until("space", || allocates(&mut filler, 0, MIB));
    let mut end = MIB;
    for len in [MIB, CHUNK] {
        while allocates(&mut filler, end, len) {
            end += len;
        }
    }
    filler.disconnect().unwrap();
    let [mut source, mut target] =
        [1, 2].map(|id| nodes.connect_as(0, &format!("@single:{id:032x},incoming")));
    source.write(0, b"one").unwrap();
    target.write(0, b"two").unwrap();
    source.write(0, b"one").unwrap_err();
    assert!(!allocates(&mut target, end, 8 * MIB));
    assert_eq!(target.read(0, 3).unwrap(), b"two");
    drop((source, target));
    nodes.stop();
}

/// A leader ignores the disk of a replica that does not answer within an election timeout.
mod timed {
    use super::*;

    #[test]
    fn a_shard_gets_the_space_that_others_do_not_need() {
        let disks = [1, 2, 3].map(MemoryDisk::new);
        // About 100 MiB remain beside the log and the reserve.
        disks[2].set_capacity(180 * MIB);
        let nodes = Nodes::start(&cluster(3, 4), &disks, &["--space-reserve=4MiB"]);
        let mut clients = [0, 1, 2, 3].map(|shard| nodes.connect(shard));
        wait_until("a shard gets more than half", || allocates(&mut clients[0], 0, 60 * MIB));

        // An idle shard's share is now far too small for this request.
        wait_until("the share passes on", || allocates(&mut clients[1], 0, 12 * MIB));

        // The rest fits one such request, but not two.
        let granted = thread::scope(|scope| {
            let requests =
                clients.each_mut().map(|it| scope.spawn(|| allocates(it, 99 * MIB, 20 * MIB)));
            requests.map(|request| u8::from(request.join().unwrap()))
        });
        assert!(granted.iter().sum::<u8>() <= 1, "{granted:?}");
        drop(clients);
        nodes.stop();
    }

    #[test]
    fn a_new_leader_admits_only_what_fits_on_its_followers() {
        let disks = [1, 2, 3].map(MemoryDisk::new);
        disks[0].set_capacity(180 * MIB);
        let mut nodes = Nodes::start(&cluster(3, 6), &disks, &["--space-reserve=4MiB"]);
        let has_stopped = &AtomicBool::new(false);
        thread::scope(|scope| {
            for shard in 0..6 {
                let mut client = nodes.connect(shard);
                scope.spawn(move || {
                    loop {
                        let is_last = has_stopped.load(Ordering::Relaxed);
                        assert!(!allocates(&mut client, 0, 200 * MIB), "shard {shard}");
                        if is_last {
                            break;
                        }
                    }
                });
            }
            nodes.stop_last();
            has_stopped.store(true, Ordering::Relaxed);
        });
        nodes.stop();
    }
}
