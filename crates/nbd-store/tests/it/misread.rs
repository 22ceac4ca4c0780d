//! A transient bit flip in a read during recovery.

use nbd_log::io::{CrashStyle, MemoryDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{CHUNK, Model, Node, random_op};

const SIZE: usize = 12 * CHUNK;

// Goal: a bit flip in any read during recovery neither loses nor changes acknowledged data, even
// after another restart.
#[test]
fn a_bit_flip_in_any_recovery_read_is_harmless() {
    let original = MemoryDisk::new(1);
    let mut node = Node::open(&original).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let (mut model, mut rng) = (Model::new(SIZE), StdRng::seed_from_u64(1));
    for seq in 1..40 {
        let op = random_op(&mut rng, SIZE, seq);
        node.propose(op.encode(seq, volume)).unwrap();
        model.apply(op);
        if seq == 20 {
            node.checkpoint().unwrap();
        }
    }
    drop(node);
    let copy = || original.after_crash_as(CrashStyle::Kept, 0);
    let reads = {
        let disk = copy();
        Node::open(&disk).unwrap();
        disk.reads()
    };
    for (n, _) in (1..=reads).flat_map(|n| (0..8).map(move |again| (n, again))) {
        let (disk, bit) = (copy(), rng.random());
        disk.flip_bit_in_read(n, bit);
        let check = |disk: &MemoryDisk| {
            let node = Node::open(disk).map_err(|error| error.to_string())?;
            model.check(&node, volume)
        };
        assert_eq!(check(&disk), Ok(()), "read {n} of {reads}, bit {bit}");
        let later = disk.after_crash_as(CrashStyle::Kept, 0);
        assert_eq!(check(&later), Ok(()), "read {n} of {reads}, bit {bit}, the start after it");
    }
}
