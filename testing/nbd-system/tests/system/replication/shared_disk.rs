//! A node shares its disk with other nodes, or with a program that fills it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nbd_proto::NbdError;
use nbd_testkit::{Cluster, ClusterBuilder, Snapshots, tools, wait_until};

use crate::replication::{MIB, make_leader};
use crate::support::small_disk::SmallDisk;

const CHUNK: u64 = 64 << 10;

/// Chunks that are written before the disk is full.
const CHUNKS: u64 = 200;

/// Fills the file system completely.
pub(crate) fn take_all_space(path: &Path) {
    let mut file = File::create(path).unwrap();
    for piece in [1 << 20, 4096, 1] {
        while file.write_all(&vec![1; piece]).and_then(|()| file.sync_data()).is_ok() {}
    }
}

fn content(chunk: u64, round: u8) -> Vec<u8> {
    vec![round ^ chunk.to_le_bytes()[0]; usize::try_from(CHUNK).unwrap()]
}

/// Nodes whose log holds 16 MiB.
pub(crate) fn builder() -> ClusterBuilder {
    Cluster::builder()
        .default_size("64MiB")
        .argument("--space-reserve=4MiB")
        .argument("--log-segment-bytes=4MiB")
        .argument("--log-bytes-max=16MiB")
        .argument("--checkpoint-log-bytes=4MiB")
}

// Goal: nodes that know nothing of each other do not give away the space of each other's logs.
#[test]
fn the_logs_of_unrelated_nodes_still_fit_a_full_disk() {
    const LOG: u64 = 32 * MIB;
    let disk = match SmallDisk::mount(128 * MIB) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let [filling, mut other] = ["filling", "other"].map(|name| {
        let mut cluster = builder().default_size("128MiB").prepare();
        cluster.node_mut().set_data_directory(&disk.path().join(name));
        cluster.node_mut().set_argument("--log-bytes-max=32MiB");
        cluster.node_mut().set_argument("--checkpoint-log-bytes=16MiB");
        cluster.node_mut().start();
        cluster
    });
    let mut client = other.node().connect("volume").unwrap();
    client.write(0, &vec![1; 1 << 20]).unwrap();
    let log_bytes = || {
        let files = fs::read_dir(disk.path().join("other/log")).unwrap();
        files.flat_map(|file| file?.metadata()).map(|it| it.blocks() * 512).sum::<u64>()
    };
    wait_until("the log to reserve its growth", || log_bytes() >= LOG);
    assert!(other.node_mut().terminate().success());

    let mut client = filling.node().connect("volume").unwrap();
    let refused = (0..128).find_map(|at| client.write_zeroes(at * MIB, MIB, true).err()).unwrap();
    assert_eq!(refused.nbd_error(), Some(NbdError::NoSpc), "{refused}");
    other.node_mut().start();
    let mut client = other.node().connect("volume").unwrap();
    (0..40).for_each(|round| client.write(0, &vec![round; 1 << 20]).unwrap());
    wait_until("the log to keep its size", || log_bytes() / MIB == LOG / MIB);
}

mod long {
    use super::*;

    #[test]
    fn overwrites_wait_while_another_program_fills_the_disk() {
        let disk = match SmallDisk::mount(96 * MIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder().prepare();
        let data = format!("--data-dir={}", disk.path().join("data").display());
        cluster.node_mut().set_argument(&data);
        cluster.node_mut().start();
        let mut client = cluster.node().connect("volume").unwrap();
        (0..CHUNKS).for_each(|chunk| client.write(chunk * CHUNK, &content(chunk, 1)).unwrap());

        let other = disk.path().join("other");
        take_all_space(&other);
        let written = AtomicUsize::new(0);
        thread::scope(|scope| {
            // Write three times the size of the log.
            let overwrites = scope.spawn(|| {
                for (round, chunk) in
                    (2..6).flat_map(|round| (0..CHUNKS).map(move |at| (round, at)))
                {
                    client.write(chunk * CHUNK, &content(chunk, round))?;
                    written.fetch_add(1, Ordering::Relaxed);
                }
                Ok::<_, nbd_testkit::ClientError>(())
            });
            wait_until("overwrites to wait", || {
                let before = written.load(Ordering::Relaxed);
                thread::sleep(Duration::from_secs(2));
                before == written.load(Ordering::Relaxed)
            });
            assert!(!overwrites.is_finished(), "overwrites did not wait for space");
            assert_eq!(cluster.node().metric("store_available_bytes"), Some(0.0));
            let mut another = cluster.node().connect("volume").unwrap();
            let new = another.write(CHUNKS * 2 * CHUNK, &content(0, 1)).unwrap_err();
            assert_eq!(new.nbd_error(), Some(NbdError::NoSpc), "{new}");
            assert!(another.read(0, 4096).is_ok());
            fs::remove_file(&other).unwrap();
            overwrites.join().unwrap().unwrap();
        });
        for chunk in 0..CHUNKS {
            let found = client.read(chunk * CHUNK, usize::try_from(CHUNK).unwrap()).unwrap();
            assert!(found == content(chunk, 5), "chunk {chunk} has the wrong content");
        }
        assert!(cluster.node_mut().terminate().success());
    }

    // Goal: one full disk must not stop clients while a majority has space, whichever replica
    // leads.
    #[test]
    fn a_leader_with_the_only_full_disk_transfers_leadership() {
        let disk = match SmallDisk::mount(96 * MIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder().replicas(3).prepare();
        let data = format!("--data-dir={}", disk.path().join("data").display());
        cluster.at_mut(0).set_argument(&data);
        for node in cluster.nodes() {
            node.spawn();
        }
        cluster.wait_until_serving();
        make_leader(&mut cluster, 0);
        let mut client = cluster.at(0).connect("volume").unwrap();
        // Write enough to allocate all log segments.
        for (round, chunk) in (0..2).flat_map(|round| (0..CHUNKS).map(move |at| (round, at))) {
            client.write(chunk * CHUNK, &content(chunk, round)).unwrap();
        }

        let other = disk.path().join("other");
        take_all_space(&other);
        // Write three times the size of the log.
        for (round, chunk) in (2..6).flat_map(|round| (0..CHUNKS).map(move |at| (round, at))) {
            client.write(chunk * CHUNK, &content(chunk, round)).unwrap();
        }
        let leader = cluster.wait_leader();
        assert_ne!(leader, 0, "a replica without space leads");
        client.write(CHUNKS * 2 * CHUNK, &content(0, 1)).unwrap();
        thread::sleep(Duration::from_secs(2));
        assert_eq!(cluster.wait_leader(), leader, "leadership stays where there is space");

        fs::remove_file(&other).unwrap();
        cluster.wait_until_equal();
        for chunk in 0..CHUNKS {
            let found = client.read(chunk * CHUNK, usize::try_from(CHUNK).unwrap()).unwrap();
            assert!(found == content(chunk, 5), "chunk {chunk} has the wrong content");
        }
    }

    #[test]
    fn deletions_free_space_on_a_completely_full_disk() {
        let disk = match SmallDisk::mount(96 * MIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder().prepare();
        cluster.node_mut().set_data_directory(&disk.path().join("data"));
        cluster.node_mut().start();
        let api = Snapshots::of(&cluster);
        let allocate = |cluster: &Cluster, volume, len| {
            cluster.node().connect(volume).unwrap().write_zeroes(0, len, true)
        };
        allocate(&cluster, "kept", 20 * MIB).unwrap();
        let snapshot = api.create("kept", "old");
        cluster.node().connect("kept").unwrap().trim(0, 20 * MIB).unwrap();
        allocate(&cluster, "deleted", 24 * MIB).unwrap();
        cluster.node_mut().restart();

        let deletions: [&dyn Fn(); 2] =
            [&|| api.delete_volume("deleted"), &|| api.delete(&snapshot)];
        for (delete, name) in deletions.into_iter().zip(["first", "second"]) {
            take_all_space(&disk.path().join(name));
            let refused = allocate(&cluster, name, 60 * MIB).unwrap_err();
            assert_eq!(refused.nbd_error(), Some(NbdError::NoSpc), "{refused}");
            delete();
            wait_until("the deletion to free space", || {
                allocate(&cluster, "kept", 60 * MIB).is_err()
                    && cluster.node().metric("store_available_bytes") > Some(4e6)
            });
            allocate(&cluster, name, MIB).unwrap();
        }
    }
}
