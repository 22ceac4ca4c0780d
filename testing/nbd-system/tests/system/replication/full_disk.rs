//! Replicas with less disk space than their leader: clients get ENOSPC before a replica stops.

use nbd_proto::NbdError;
use nbd_testkit::{NbdClient, tools, wait_until};

use crate::replication::{MIB, builder, make_leader};
use crate::support::small_disk::SmallDisk;

/// The chunk size. The first write to a chunk needs disk space.
const CHUNK: u64 = 64 << 10;

/// Chunks of the volume: four times as many as the small disks hold.
const CHUNKS: u64 = 4096;

/// Writes chunks from `first` until ENOSPC. Returns the number of chunks written.
fn fill_from(client: &mut NbdClient, first: u64) -> u64 {
    for chunk in first..CHUNKS {
        if let Err(error) = write(client, chunk, 1) {
            assert_eq!(error.nbd_error(), Some(NbdError::NoSpc), "chunk {chunk}: {error}");
            return chunk - first;
        }
    }
    panic!("the disks never became full");
}

fn write(client: &mut NbdClient, chunk: u64, round: u8) -> Result<(), nbd_testkit::ClientError> {
    client.write(chunk * CHUNK, &content(chunk, round))
}

fn content(chunk: u64, round: u8) -> Vec<u8> {
    let [low, high, ..] = chunk.to_le_bytes();
    [low, high, round, 7].repeat(usize::try_from(CHUNK / 4).unwrap())
}

mod long {
    use super::*;

    #[test]
    fn followers_with_less_space_refuse_new_data_in_time() {
        let disks = match [SmallDisk::mount(96 * MIB), SmallDisk::mount(96 * MIB)] {
            [Ok(first), Ok(second)] => [first, second],
            [Err(reason), _] | [_, Err(reason)] => return tools::skip(file!(), &reason),
        };
        let mut cluster =
            builder().argument("--space-reserve=4MiB").default_size("256MiB").prepare();
        for (index, disk) in disks.iter().enumerate() {
            let data = format!("--data-dir={}", disk.path().join("data").display());
            cluster.at_mut(index + 1).set_argument(&data);
        }
        for node in cluster.nodes() {
            node.set_argument("--log-bytes-max=16MiB");
            node.spawn();
        }
        cluster.wait_until_serving();
        make_leader(&mut cluster, 0);

        let mut client = cluster.at(0).connect("volume").unwrap();
        let written = fill_from(&mut client, 0);
        println!("{written} chunks were written before a disk was full");
        assert!(written > 400, "only {written} chunks of 64 KiB fit a disk of 96 MiB");
        assert!(client.write_zeroes(200 * MIB, 8 * MIB, true).is_err(), "NO_HOLE needs space");
        client.write_zeroes(200 * MIB, 8 * MIB, false).unwrap();
        // Overwrite far more than the log holds, which works only if the followers keep
        // checkpointing.
        for round in 2..4 {
            for chunk in 0..written {
                let outcome = write(&mut client, chunk, round);
                outcome.unwrap_or_else(|error| panic!("overwrite chunk {chunk}: {error}"));
            }
        }
        cluster.wait_until_equal();

        // A new leader also knows the free space of the other replicas.
        make_leader(&mut cluster, 1);
        let mut client = cluster.at(1).connect("volume").unwrap();
        let more = fill_from(&mut client, written);
        assert!(more < 64, "full disks took {more} chunks after a change of the leader");
        make_leader(&mut cluster, 0);

        let mut client = cluster.at(0).connect("volume").unwrap();
        client.trim(0, 200 * CHUNK).unwrap();
        for chunk in 0..150 {
            let outcome = write(&mut client, chunk, 5);
            outcome.unwrap_or_else(|error| panic!("write chunk {chunk} after a trim: {error}"));
        }
        for chunk in 0..written {
            let expected = match chunk {
                0..150 => content(chunk, 5),
                150..200 => vec![0; usize::try_from(CHUNK).unwrap()],
                _ => content(chunk, 3),
            };
            let found = client.read(chunk * CHUNK, expected.len()).unwrap();
            assert!(found == expected, "chunk {chunk} has the wrong content");
        }
        wait_until("all nodes to serve", || {
            (0..3).all(|index| cluster.at(index).health().is_some_and(|health| health.is_ok()))
        });
        cluster.wait_until_equal();
    }
}
