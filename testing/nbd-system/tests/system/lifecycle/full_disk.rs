//! A disk that becomes full, and writes larger than the log.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nbd_proto::NbdError;
use nbd_testkit::{ClientError, Cluster, NbdClient, NodeProcess, tools};

use crate::lifecycle::MIB;
use crate::lifecycle::probes::health;
use crate::support::small_disk::SmallDisk;

/// A client that fills a volume and tracks its expected content.
struct Filler {
    client: NbdClient,
    chunks: Vec<Option<Chunk>>,
}

/// The expected content of a written chunk.
#[derive(Clone, Copy)]
struct Chunk {
    /// The value of all bytes outside [`PATCH`].
    byte: u8,
    /// The bytes of [`PATCH`].
    patch: u8,
}

const CHUNK_BYTES: usize = 65_536;

/// An unaligned range of a chunk that contains no whole block.
const PATCH: std::ops::Range<usize> = 5000..9000;

impl Chunk {
    fn content(self) -> Vec<u8> {
        let mut content = vec![self.byte; CHUNK_BYTES];
        content[PATCH].fill(self.patch);
        content
    }
}

impl Filler {
    fn attach(node: &NodeProcess, chunks: Vec<Option<Chunk>>) -> Self {
        Self { client: node.connect("filled").unwrap(), chunks }
    }

    fn write(&mut self, chunk: usize, byte: u8) -> Result<(), ClientError> {
        self.client.write((chunk * CHUNK_BYTES) as u64, &[byte; CHUNK_BYTES])?;
        self.chunks[chunk] = Some(Chunk { byte, patch: byte });
        Ok(())
    }

    /// Writes to unallocated chunks until the disk is full. Returns the number of chunks written.
    fn fill(&mut self) -> usize {
        let empty = |chunk: &usize| self.chunks[*chunk].is_none();
        let empty: Vec<usize> = (0..self.chunks.len()).filter(empty).collect();
        for (number, chunk) in empty.into_iter().enumerate() {
            if let Err(error) = self.write(chunk, chunk.to_le_bytes()[0]) {
                assert_eq!(error.nbd_error(), Some(NbdError::NoSpc), "{error}");
                return number;
            }
        }
        panic!("the disk never became full");
    }

    /// The indexes of the written chunks.
    fn filled(&self) -> Vec<usize> {
        (0..self.chunks.len()).filter(|chunk| self.chunks[*chunk].is_some()).collect()
    }

    /// Overwrites every written chunk.
    fn overwrite(&mut self, byte: u8) {
        for chunk in self.filled() {
            let outcome = self.write(chunk, byte);
            outcome.unwrap_or_else(|error| panic!("overwrite chunk {chunk}: {error}"));
        }
    }

    /// Overwrites partial blocks in every written chunk.
    fn patch(&mut self, byte: u8) {
        for chunk in self.filled() {
            let offset = (chunk * CHUNK_BYTES + PATCH.start) as u64;
            let outcome = self.client.write(offset, &vec![byte; PATCH.len()]);
            outcome.unwrap_or_else(|error| panic!("patch chunk {chunk}: {error}"));
            self.chunks[chunk].as_mut().unwrap().patch = byte;
        }
    }

    /// Trims the first `count` chunks and rewrites all but one, `rounds` times. The metadata
    /// database may grow meanwhile (8 KiB in 50 rounds was observed), which can cost the space of
    /// one chunk.
    fn trim_and_write_again(&mut self, count: usize, rounds: u8) -> Result<(), ClientError> {
        for round in 0..rounds {
            self.client.trim(0, (count * CHUNK_BYTES) as u64)?;
            self.chunks[count - 1] = None;
            (0..count - 1).try_for_each(|chunk| self.write(chunk, round))?;
        }
        Ok(())
    }

    fn check(&mut self) {
        for (number, chunk) in self.chunks.iter().enumerate() {
            let data = self.client.read((number * CHUNK_BYTES) as u64, CHUNK_BYTES).unwrap();
            let expected = chunk.map_or_else(|| vec![0; CHUNK_BYTES], Chunk::content);
            assert!(data == expected, "chunk {number} has the wrong content");
        }
    }
}

fn start_on(disk: &Path) -> Cluster {
    let mut cluster = Cluster::builder()
        .default_size("128MiB")
        .argument("--log-segment-bytes=4MiB")
        .argument("--log-bytes-max=16MiB")
        .argument("--checkpoint-log-bytes=4MiB")
        .argument("--space-reserve=4MiB")
        .prepare();
    // Put only the data on the small disk, so that a full disk does not swallow the node's output.
    let data = format!("--data-dir={}", disk.join("data").display());
    cluster.node_mut().set_argument(&data);
    cluster.node_mut().start();
    cluster
}

/// Mutations that queue up behind a log write are proposed in batches that fit even a small log.
#[test]
fn writes_larger_than_the_log_succeed() {
    let cluster = Cluster::builder()
        .default_size("64MiB")
        .argument("--log-segment-bytes=4MiB")
        .argument("--log-bytes-max=16MiB")
        .argument("--checkpoint-log-bytes=4MiB")
        .start();
    thread::scope(|scope| {
        for number in 0..4_u8 {
            let mut client = cluster.node().connect(&format!("large{number}")).unwrap();
            scope.spawn(move || {
                // Blocks that differ from their neighbours and from the other clients'.
                let block = |block: usize| [block.to_le_bytes()[0] ^ number; 4096];
                let data: Vec<u8> = (0..8192).flat_map(block).collect();
                client.write(0, &data).unwrap();
                assert!(client.read(0, data.len()).unwrap() == data);
            });
        }
    });
}

mod long {
    use super::*;

    #[test]
    fn a_full_disk_refuses_only_new_allocations() {
        let disk = match SmallDisk::mount(96 * MIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = start_on(disk.path());
        let mut filler = Filler::attach(cluster.node(), vec![None; 2048]);
        let written = filler.fill();
        println!("{written} chunks were written before the disk was full");
        assert!(written > 500, "only {written} chunks of 64 KiB fit a disk of 96 MiB");
        filler.check();
        // Overwrite more than the log holds. Checkpoints must still flush to the full disk.
        filler.overwrite(0xaa);
        filler.patch(0xab);
        filler.check();
        assert!(filler.fill() < 64, "a full disk accepted new chunks");
        // Zeroing and reading need no space.
        filler.client.write_zeroes(120 * MIB, MIB, false).unwrap();
        // A trim zeroes its edges if they have space, and succeeds even if they have none.
        filler.client.trim(PATCH.start as u64, PATCH.len() as u64).unwrap();
        filler.chunks[0].as_mut().unwrap().patch = 0;
        for chunk in 1900..1903 {
            filler.client.trim((chunk * CHUNK_BYTES + PATCH.start) as u64, MIB).unwrap();
        }
        filler.check();
        assert_eq!(health(cluster.node())["status"], "ok");

        // Restart cleanly, then crash, while the disk is full.
        for (crash, byte) in [(false, 0xc0), (true, 0xd0)] {
            let chunks = std::mem::take(&mut filler.chunks);
            if crash {
                cluster.node_mut().kill_9();
                cluster.node_mut().start();
            } else {
                cluster.node_mut().restart();
            }
            filler = Filler::attach(cluster.node(), chunks);
            filler.check();
            filler.overwrite(byte);
            filler.patch(byte + 1);
            assert!(filler.fill() < 64, "a full disk accepted new chunks after a restart");
            filler.check();
        }

        // Trimmed space can be reused.
        filler.client.trim(0, (200 * CHUNK_BYTES) as u64).unwrap();
        filler.chunks[..200].fill(None);
        let again = filler.fill();
        println!("{again} chunks were written after 200 were trimmed");
        assert!((190..264).contains(&again), "{again} chunks fit where 200 were trimmed");
        filler.check();
        // Trimmed space can also be reused while another client keeps checkpoints running.
        let stop = AtomicBool::new(false);
        let mut other = cluster.node().connect("filled").unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                let chunks = (300..304).cycle().take_while(|_| !stop.load(Ordering::Relaxed));
                for chunk in chunks {
                    other.write((chunk * CHUNK_BYTES) as u64, &[0xee; CHUNK_BYTES]).unwrap();
                }
            });
            let outcome = filler.trim_and_write_again(20, 50);
            stop.store(true, Ordering::Relaxed);
            outcome.unwrap_or_else(|error| panic!("trimmed space was not reusable: {error}"));
        });
        assert!(cluster.node_mut().terminate().success());
        drop(cluster);
    }
}
