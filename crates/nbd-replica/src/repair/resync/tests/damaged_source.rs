//! Resyncs from a source with damaged blocks.

use nbd_model::ChunkIndex;

use super::*;

const BLOCK: u64 = 4096;

/// The blocks that are damaged at the source: two of chunk 0, and one of chunk 2.
const DAMAGED: [u64; 3] = [1, 15, 34];

/// A node with four chunks in the first slots of its data file.
async fn filled(n: u64) -> (Node, VolumeId) {
    let mut node = Node::new(n);
    let volume = node.create_volume();
    node.write(volume, 0..4, 0);
    node.checkpoints.attempt().await;
    (node, volume)
}

async fn damaged_source() -> (Node, VolumeId) {
    let (source, volume) = filled(1).await;
    for block in DAMAGED {
        source.disk.flip_bit("data", block * BLOCK + 5);
    }
    assert_eq!(read(&source, volume).0, DAMAGED);
    (source, volume)
}

/// Returns the damaged blocks, and the content of the four chunks with these blocks zeroed.
fn read(node: &Node, volume: VolumeId) -> (Vec<u64>, Vec<u8>) {
    let mut plan = node.reader.resolve(volume, 0, 4 * CHUNK).unwrap();
    let mut bytes = vec![0; plan.len()];
    let damaged = plan.read_undamaged(&mut bytes).unwrap();
    let damaged: Vec<u64> = damaged.iter().map(|found| found.block).collect();
    for block in &damaged {
        bytes[usize::try_from(block * BLOCK).unwrap()..][..4096].fill(0);
    }
    (damaged, bytes)
}

async fn resync_from(source: &Node, receiver: &Node) {
    let offer = source.offer(1, source.serve().await.0).await;
    resync(&receiver.driver(0).0, offer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_without_a_good_copy_arrive_damaged_and_can_be_repaired_later() {
    let (source, volume) = damaged_source().await;
    let mut receiver = Node::new(2);
    resync_from(&source, &receiver).await;
    assert!(read(&receiver, volume) == read(&source, volume));

    // The third replica returns.
    let (third, _) = filled(3).await;
    let repairer = receiver.repairer(addresses("n3", third.serve().await.0));
    let mut reported = receiver.damaged.1.take().unwrap();
    for chunk in [0, 2] {
        let chunk = (volume, ChunkIndex(chunk));
        assert_eq!(reported.try_recv(), Ok(chunk));
        assert!(repairer.repair(chunk).await);
    }
    assert!(receiver.content(volume) == third.content(volume));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_sends_the_good_copies_of_a_third_replica() {
    let (mut source, volume) = damaged_source().await;
    let (third, _) = filled(3).await;
    source.addresses = addresses("n3", third.serve().await.0);
    let receiver = Node::new(2);
    resync_from(&source, &receiver).await;
    assert!(receiver.content(volume) == third.content(volume));
    let mut reported = source.damaged.1.take().unwrap();
    assert_eq!(reported.try_recv(), Ok((volume, ChunkIndex(0))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_copy_does_not_replace_an_intact_one_of_the_same_version() {
    let (source, volume) = damaged_source().await;
    let (receiver, _) = filled(2).await;
    let offer = source.offer(1, source.serve().await.0).await;
    let (chunks, upto) = (vec![(volume, ChunkIndex(0))], last_entry(&offer));
    let (driver, _) = receiver.driver(0);
    driver.execute(&offer, ResyncStep::Refetch { chunks, upto }, false).await.unwrap();
    assert_eq!(read(&receiver, volume).0, [0; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_never_gets_a_damaged_chunk() {
    let (source, volume) = damaged_source().await;
    let address = source.serve().await.0.to_string();
    let client = peers().source(SHARD, id(2), id(1), &"n1".parse().unwrap(), &address).unwrap();
    let error = client.fetch_one((volume, ChunkIndex(0))).await.unwrap_err();
    assert!(matches!(error, SourceError::Call(status) if status.code() == Code::DataLoss));
}

/// Writes a few bytes into the damaged block 1.
fn write_part(node: &mut Node, volume: VolumeId) {
    node.seq += 1;
    node.apply(&encode_write(SESSION, Epoch::FIRST, node.seq, volume, BLOCK + 100, b"newer"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_block_that_was_partly_overwritten_is_sent_as_damaged() {
    let (mut source, volume) = damaged_source().await;
    let offer = source.offer(1, source.serve().await.0).await;
    write_part(&mut source, volume);
    let receiver = Node::new(2);
    resync(&receiver.driver(0).0, offer).await;
    assert_eq!(read(&receiver, volume).0, DAMAGED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_lacks_a_chunk_takes_the_damaged_copy_of_the_leader() {
    let (source, volume) = damaged_source().await;
    let learner = Node::new(2);
    resync_from(&source, &learner).await;
    let (upto, chunks) = (learner.reader.applied(), vec![(volume, ChunkIndex(2))]);
    learner.checkpoints.discard_chunks(SHARD, upto.into(), chunks).await.unwrap();
    let address = source.serve().await.0.to_string();
    let comparer = Comparer { peers: peers(), checkpoints: learner.checkpoints.clone() };
    assert_eq!(
        comparer
            .verify_and_repair(&learner.reader, id(1), &"n1".parse().unwrap(), &address)
            .await
            .unwrap(),
        0
    );
    assert!(read(&learner, volume) == read(&source, volume));
}
