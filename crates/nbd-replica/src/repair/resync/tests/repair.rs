//! Repair of one node's damaged data from another node.

use nbd_model::checksum::crc32c;
use nbd_model::{ChunkIndex, ReplicaRegistration, encode_register_replica};
use nbd_replica_core::sessions::hosted::BlockFetchError;
use nbd_store::DamagedBlock;

use super::*;

const BLOCK: u64 = 4096;

/// A node whose data is damaged, and another one that has the same history.
struct Pair {
    node: Node,
    peer: Node,
    volume: VolumeId,
    repairer: Repairer,
    _stop: CancellationToken,
}

impl Pair {
    /// Two nodes with these chunks in their data files.
    async fn new(chunks: u64) -> Self {
        Self::registered_at(chunks, None).await
    }

    /// With `old_address`, the peer has moved, and only the configuration has its current address.
    async fn registered_at(chunks: u64, old_address: Option<SocketAddr>) -> Self {
        let (mut peer, mut node) = (Node::new(1), Node::new(2));
        let (address, stop) = peer.serve().await;
        let name = if old_address.is_some() { "n1" } else { "other" };
        let configured = addresses(name, address);
        let addresses = info(1, &old_address.unwrap_or(address).to_string()).addresses;
        let node_name = "n1".parse().unwrap();
        let registration = ReplicaRegistration { node: node_name, directory: 1, addresses };
        for node in [&mut peer, &mut node] {
            let volume = node.create_volume();
            node.apply(&encode_register_replica(&registration, id(4)).unwrap());
            node.write(volume, 0..chunks, 0);
            node.checkpoints.attempt().await;
        }
        let repairer = node.repairer(configured);
        let volume = node.reader.volumes()[0].id;
        Self { node, peer, volume, repairer, _stop: stop }
    }

    /// Both nodes apply a write of a few bytes.
    fn write_part(&mut self, offset: u64, payload: &[u8]) {
        for node in [&mut self.node, &mut self.peer] {
            node.seq += 1;
            let (seq, volume) = (node.seq, self.volume);
            node.apply(&encode_write(SESSION, Epoch::FIRST, seq, volume, offset, payload));
        }
    }

    /// Reads a range. Returns the damaged blocks, and the bytes of the intact ones.
    fn read(&self, offset: u64, len: u64) -> (Vec<DamagedBlock>, Vec<u8>) {
        let mut plan = self.node.reader.resolve(self.volume, offset, len).unwrap();
        let mut bytes = vec![0; plan.len()];
        (plan.read_undamaged(&mut bytes).unwrap(), bytes)
    }

    /// Flips a bit in every block of all slots.
    fn damage_all(&self, chunks: u64) {
        // The data file has more slots than chunks, and grows in steps.
        for block in 0..chunks * 16 {
            self.node.disk.flip_bit("data", block * BLOCK + 5);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_data_file_is_repaired_from_a_peer() {
    let mut pair = Pair::new(4).await;
    pair.damage_all(16);
    let page = pair.node.reader.stored().scrub(None, 100).unwrap();
    assert_eq!(page.damaged.len(), 4);
    let (damaged, _) = pair.read(2 * CHUNK, BLOCK);
    let found = pair.repairer.fetch(pair.volume, &damaged).await.unwrap();
    assert_eq!(found, [vec![3; 4096]]);

    let mut reported = pair.node.damaged.1.take().unwrap();
    let scheduled = tokio::time::timeout(Duration::from_secs(10), reported.recv()).await;
    assert_eq!(scheduled.unwrap().unwrap(), (pair.volume, ChunkIndex(2)));
    for damaged in page.damaged {
        assert!(pair.repairer.repair((damaged.volume, damaged.chunk)).await);
    }
    assert!(pair.node.reader.stored().scrub(None, 100).unwrap().damaged.is_empty());
    assert!(pair.node.content(pair.volume) == pair.peer.content(pair.volume));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_damaged_blocks_of_a_read_are_fetched_together() {
    let pair = Pair::new(16).await;
    pair.damage_all(16);
    let (damaged, _) = pair.read(0, MIB);
    assert_eq!(damaged.len(), 256);
    let found = pair.repairer.fetch(pair.volume, &damaged).await.unwrap();
    assert!(found.concat() == pair.peer.content(pair.volume)[..found.len() * 4096]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_part_of_a_block_is_read_from_a_peer() {
    let mut pair = Pair::new(2).await;
    pair.damage_all(16);
    pair.write_part(BLOCK + 100, b"newer");
    // The checksum of the partly overwritten block is unknown.
    let (damaged, _) = pair.read(BLOCK, BLOCK);
    assert_eq!(
        damaged.iter().map(|found| (found.block, found.crc)).collect::<Vec<_>>(),
        [(1, None)]
    );
    let found = pair.repairer.fetch(pair.volume, &damaged).await.unwrap();
    let mut expected = vec![1; 4096];
    expected[100..105].copy_from_slice(b"newer");
    assert_eq!(found, [expected]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_lags_behind_may_deliver_a_block_later() {
    let mut pair = Pair::new(2).await;
    pair.damage_all(16);
    let (seq, volume) = (pair.node.seq + 1, pair.volume);
    let write = encode_write(SESSION, Epoch::FIRST, seq, volume, 100, b"newer");
    pair.node.apply(&write);
    let (damaged, _) = pair.read(0, BLOCK);
    assert_eq!(pair.repairer.fetch(volume, &damaged).await, Err(BlockFetchError::Unavailable));
    pair.peer.apply(&write);
    let found = pair.repairer.fetch(volume, &damaged).await.unwrap();
    assert_eq!(&found[0][100..105], b"newer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_waits_until_a_partly_overwritten_block_is_restored() {
    let mut pair = Pair::new(2).await;
    pair.damage_all(16);
    pair.write_part(BLOCK + 100, b"newer");
    let covered = |node: &Node| node.reader.stored().checkpointed().unwrap();
    let before = covered(&pair.node);
    pair.node.checkpoints.attempt().await;
    assert_eq!(covered(&pair.node), before, "the log has the only copy of the new part");
    assert!(!pair.node.failure.is_set());

    let reported = pair.node.damaged.1.take().unwrap();
    let stop = CancellationToken::new();
    tokio::spawn(pair.repairer.clone().run(reported, stop.clone()));
    let restored = pair.node.checkpoints.complete();
    tokio::time::timeout(Duration::from_secs(20), restored).await.unwrap();
    assert_eq!(covered(&pair.node), pair.node.reader.applied());
    stop.cancel();
    let (damaged, bytes) = pair.read(BLOCK, BLOCK);
    assert_eq!((damaged.len(), &bytes[100..105]), (0, &b"newer"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_is_repaired_from_a_peer_that_has_moved() {
    let stranger = Node::new(3);
    let pair = Pair::registered_at(2, Some(stranger.serve().await.0)).await;
    pair.damage_all(16);
    let (damaged, _) = pair.read(0, BLOCK);
    assert_eq!(pair.repairer.fetch(pair.volume, &damaged).await.unwrap(), [vec![1; 4096]]);
    assert!(pair.repairer.repair((pair.volume, ChunkIndex(0))).await);
}

/// A block that ends with its own CRC32C, like the metadata of file systems.
fn sealed_block(fill: u8) -> Vec<u8> {
    let mut block = vec![fill; 4092];
    block.extend(crc32c(&block).to_le_bytes());
    block
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_content_with_the_same_checksum_is_no_copy() {
    let mut pair = Pair::new(1).await;
    let (old, new) = (sealed_block(1), sealed_block(2));
    assert_eq!(crc32c(&old), crc32c(&new));
    pair.write_part(0, &old);
    let (seq, volume) = (pair.node.seq + 1, pair.volume);
    let write = encode_write(SESSION, Epoch::FIRST, seq, volume, 0, &new);
    pair.node.apply(&write);
    pair.node.checkpoints.attempt().await;
    pair.damage_all(16);
    let (damaged, _) = pair.read(0, BLOCK);
    let found = pair.repairer.fetch(volume, &damaged).await.map(|found| found[0][0]);
    assert_eq!(found, Err(BlockFetchError::Unavailable));
    pair.peer.apply(&write);
    assert_eq!(pair.repairer.fetch(volume, &damaged).await.unwrap(), [new]);
}

// Goal: a snapshot may lie between the two writes, and would get the later block for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_sends_no_later_content_with_the_same_checksum() {
    let mut pair = Pair::new(1).await;
    pair.write_part(0, &sealed_block(1));
    pair.node.checkpoints.attempt().await;
    pair.damage_all(16);
    let (seq, volume, reader) = (pair.peer.seq + 1, pair.volume, &pair.node.reader);
    pair.peer.apply(&encode_write(SESSION, Epoch::FIRST, seq, volume, 0, &sealed_block(2)));
    let mut sent = [reader.stored().read_for_resync((volume, ChunkIndex(0))).unwrap()];
    pair.repairer.repair_histories(reader, &mut sent).await;
    assert_eq!(sent[0].current.as_ref().unwrap().damaged & 1, 1, "the block was replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_replaces_older_content_with_the_same_checksum() {
    let mut pair = Pair::new(1).await;
    pair.write_part(0, &sealed_block(1));
    let (seq, volume) = (pair.peer.seq + 1, pair.volume);
    pair.peer.apply(&encode_write(SESSION, Epoch::FIRST, seq, volume, 0, &sealed_block(2)));
    let offer = pair.peer.offer(1, pair.peer.serve().await.0).await;
    resync(&pair.node.driver(0).0, offer).await;
    assert_eq!(pair.read(0, BLOCK), (Vec::new(), sealed_block(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_peer_repairs_a_chunk_of_the_same_version() {
    let mut pair = Pair::new(1).await;
    pair.node.write(pair.volume, 1..2, 0);
    pair.node.checkpoints.attempt().await;
    pair.damage_all(16);
    assert!(pair.repairer.repair((pair.volume, ChunkIndex(0))).await);
    assert_eq!(pair.read(0, BLOCK), (Vec::new(), vec![1; 4096]));
}
