//! Work that must not grow with the stored data. Allocated zeroes give each chunk a row.

use nbd_log::io::MemoryDisk;
use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, LogIndex, Outcome, VolumeId, encode_delete_snapshot};
use nbd_store::PassSize;
use nbd_store::limits::{
    DIGEST_CHUNKS, MEASURED_PAGES_MAX, PAGE_CHUNKS_MAX, RANGE_CHUNKS_CHECKPOINT,
    RECLAIM_VERSIONS_MAX, REGION_CHUNKS_MAX,
};

use crate::common::branches::clone_of;
use crate::common::snapshots::{create, open};
use crate::common::{Node, Op, SESSION, SHARD};

/// More chunks than the source of a resync measures.
const LARGE: u64 = (MEASURED_PAGES_MAX * PAGE_CHUNKS_MAX + 1000) as u64;

/// More rows than the database caches. A debug build of it reads all pages when it opens.
const UNCACHED: u64 = 200_000;

struct Filled {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    seq: u64,
}

impl Filled {
    fn with(chunks: u64) -> Self {
        let disk = MemoryDisk::new(1);
        let mut node = open(&disk);
        let volume = node.prepare("v", chunks * CHUNK_BYTES).unwrap();
        let mut this = Self { disk, node, volume, seq: 0 };
        this.change(Op::Zero { offset: 0, len: chunks * CHUNK_BYTES, no_hole: true });
        this.node.checkpoint().unwrap();
        this
    }

    fn change(&mut self, op: Op) {
        self.seq += 1;
        assert_eq!(self.node.propose(op.encode(self.seq, self.volume)).unwrap(), [Outcome::Done]);
    }

    fn write(&mut self, chunk: u64) {
        self.change(Op::Write { offset: chunk * CHUNK_BYTES, len: 4096, fill: self.seq });
    }

    fn snapshot(&mut self, name: &str) -> VolumeId {
        self.node.propose(create(&[self.volume], name, None)).unwrap();
        self.node.reader.snapshot_by_name(self.volume, name).unwrap().id
    }

    fn restart(self) -> Self {
        drop(self.node);
        Self { node: open(&self.disk), ..self }
    }

    /// Continues with another volume, and creates it if necessary.
    fn switch_to(&mut self, name: &str, chunks: u64) {
        self.node.propose(nbd_model::encode_close_session(SESSION, nbd_model::Epoch(1))).unwrap();
        (self.volume, self.seq) = (self.node.prepare(name, chunks * CHUNK_BYTES).unwrap(), 0);
    }

    /// The changed chunks, and the number of pages with the rows of about two regions each.
    fn changes(&self, snapshot: VolumeId, since: VolumeId) -> (Vec<u64>, u64) {
        let (mut chunks, mut pages, mut next) = (Vec::new(), 0, Some(ChunkIndex(0)));
        while let Some(from) = next {
            let stored = self.node.reader.stored();
            let page = stored.changes(snapshot, Some(since), from, 2 * REGION_CHUNKS_MAX).unwrap();
            let ranges = page.ranges.into_iter().map(|range| range.bytes);
            chunks.extend(ranges.flat_map(|it| it.start / CHUNK_BYTES..it.end / CHUNK_BYTES));
            (pages, next) = (pages + 1, page.next);
        }
        (chunks, pages)
    }
}

// Bug: each backup and each round of a mirror read all rows of the volume.
#[test]
fn a_comparison_reads_only_the_changed_regions() {
    let (chunks, changed) = (20 * REGION_CHUNKS_MAX, vec![3, 9000, 20_000]);
    let mut store = Filled::with(chunks);
    // One checkpoint flushes the changes on both sides of the older snapshot.
    (0..chunks).step_by(500).for_each(|chunk| store.write(chunk));
    let old = store.snapshot("old");
    store.write(changed[0]);
    store.change(Op::Trim { offset: changed[1] * CHUNK_BYTES, len: CHUNK_BYTES });
    store.write(changed[2]);
    let new = store.snapshot("new");
    store.node.checkpoint().unwrap();
    assert_eq!(store.changes(new, old), (changed.clone(), 2));
    assert_eq!(store.changes(old, new), (changed.clone(), 2));
    let (found, pages) = store.restart().changes(new, old);
    assert!(found == changed && pages >= 10, "a start forgets the regions: {found:?}, {pages}");
}

// Bug: the source read all rows before each pass, so a resync of terabytes timed out forever.
#[test]
fn a_large_pass_is_measured_without_reading_all_rows() {
    let mut store = Filled::with(LARGE);
    store.snapshot("backup");
    let since = store.node.index;
    let size = |store: &Filled, since| store.node.reader.stored().pass_size(since).unwrap();
    assert_eq!(size(&store, LogIndex::ZERO), PassSize::about(LARGE));
    store.write(LARGE - 1);
    store.node.checkpoint().unwrap();
    assert_eq!(size(&store, since), PassSize::about(0), "the last rows are not read");
    (0..100).for_each(|chunk| store.write(chunk));
    store.node.checkpoint().unwrap();
    assert_eq!(size(&store, since), PassSize::about(103), "the rest is like the first rows");
}

// Bug: a page of digests continued until it had found data, however many hole rows came first.
#[test]
fn a_page_of_digests_ends_among_hole_rows() {
    let chunks = PAGE_CHUNKS_MAX as u64 + 2 * DIGEST_CHUNKS;
    let mut store = Filled::with(chunks);
    let (parent, snapshot) = (store.volume, store.snapshot("s"));
    store.node.propose(clone_of(snapshot, "clone", None)).unwrap();
    store.switch_to("clone", chunks);
    store.change(Op::Trim { offset: 0, len: chunks * CHUNK_BYTES });
    store.node.checkpoint().unwrap();
    let page = |after| store.node.reader.stored().digests(Some(after), usize::MAX).unwrap();
    let [last] = page((parent, ChunkIndex(chunks)))[..] else { panic!("the page has no end") };
    assert_eq!(last.first.0, PAGE_CHUNKS_MAX as u64 - DIGEST_CHUNKS);
    assert_eq!(page((last.volume, last.first)), []);
}

// Bug: a follower collected the trims of 30 s, and then needed minutes for one checkpoint.
#[test]
fn long_trims_make_a_checkpoint_due() {
    let mut store = Filled::with(10);
    let len = RANGE_CHUNKS_CHECKPOINT / 2 * CHUNK_BYTES;
    store.node.propose(nbd_model::encode_resize_volume(store.volume, None, len, true, 0)).unwrap();
    for is_due in [false, true] {
        store.change(Op::Trim { offset: 0, len });
        assert_eq!(store.node.checkpointer.should_run(), is_due);
    }
    store.node.checkpoint().unwrap();
    assert!(!store.node.checkpointer.should_run());
}

#[test]
fn the_rows_of_a_trim_include_the_inherited_ones() {
    let mut store = Filled::with(100);
    let snapshot = store.snapshot("s");
    store.node.propose(clone_of(snapshot, "clone", None)).unwrap();
    store.change(Op::Trim { offset: 0, len: 40 * CHUNK_BYTES });
    store.node.checkpoint().unwrap();
    let clone = store.node.reader.volume_by_name("clone").unwrap().id;
    let stored = store.node.reader.stored();
    let rows = |id, chunks, max| stored.rows_to_trim(id, (0, chunks * CHUNK_BYTES), max).unwrap();
    assert_eq!([40, 50].map(|chunks| rows(store.volume, chunks, 1000)), [0, 10]);
    assert_eq!([1000, 70].map(|max| rows(clone, 100, max)), [100, 70]);
}

// Bug: each pass of a resync read all rows on both replicas, and committed for each page.
#[test]
fn a_later_pass_reads_only_the_changed_regions() {
    let mut source = Filled::with(UNCACHED);
    let disk = source.disk.after_crash(1);
    let mut receiver = Filled { node: open(&disk), disk, ..source };
    let (since, volume) = (source.node.index, source.volume);
    source.write(9000);
    source.node.checkpoint().unwrap();
    let (reads, syncs) = (receiver.disk.reads(), receiver.disk.sync_points());
    let mut pass = |source: &Filled| {
        let page = source.node.reader.stored().manifest_of_changes(since, None, 9).unwrap();
        let store = &mut receiver.node.checkpointer;
        let removed = store.remove_absent(SHARD, page.applied, None, page.next, &page.present);
        (Vec::from_iter(page.chunks.iter().map(|it| it.chunk.0)), removed.unwrap(), page.next)
    };
    assert_eq!(pass(&source), (vec![9000], 0, None));
    assert_eq!(receiver.disk.sync_points(), syncs, "nothing was removed");
    source.change(Op::Trim { offset: 30_000 * CHUNK_BYTES, len: 2 * CHUNK_BYTES });
    source.node.checkpoint().unwrap();
    assert_eq!(pass(&source), (vec![9000], 2, None));
    let reads = receiver.disk.reads() - reads;
    assert!(reads < 100, "the receiver has read {reads} pages");
    let end_of_page = (volume, ChunkIndex(PAGE_CHUNKS_MAX as u64 - 1));
    assert_eq!(pass(&source.restart()), (vec![9000], 0, Some(end_of_page)), "a start forgets");
    let before = receiver.disk.reads();
    receiver.node.reader.stored().manifest(since, None, 9).unwrap();
    assert!(receiver.disk.reads() - before > 200, "the first rows were not cached");
}

// Bug: health and the planner waited for one read of the disk for each unflushed chunk.
#[test]
fn the_used_space_needs_no_lookup_for_each_scattered_write() {
    let mut store = Filled::with(UNCACHED);
    store.change(Op::Trim { offset: 0, len: UNCACHED / 8 * CHUNK_BYTES });
    store.node.checkpoint().unwrap();
    let mut store = store.restart();
    (0..UNCACHED).step_by(250).for_each(|chunk| store.write(chunk));
    let before = store.disk.reads();
    let estimate = store.node.reader.stored().allocated_total().unwrap() / CHUNK_BYTES;
    let reads = store.disk.reads() - before;
    store.node.checkpoint().unwrap();
    let exact = store.node.reader.checkpointed_total() / CHUNK_BYTES;
    assert!(reads < 200 && estimate.abs_diff(exact) < 10, "{reads} reads: {estimate} for {exact}");
    assert!(store.disk.reads() - before > 400, "the other rows were not cached");
}

// Bug: hourly deletions kept one large volume in the queue of reclaim, and no other got its turn.
#[test]
fn volumes_take_turns_in_reclaim_and_a_step_without_result_writes_nothing() {
    let chunks = 3 * RECLAIM_VERSIONS_MAX as u64 + 1;
    let mut store = Filled::with(chunks);
    let mut deleted = Vec::new();
    for (name, chunks) in [("v", chunks), ("small", 10)] {
        if name == "v" {
            store.snapshot("kept");
        } else {
            store.switch_to(name, chunks);
            store.change(Op::Zero { offset: 0, len: chunks * CHUNK_BYTES, no_hole: true });
        }
        deleted.push(store.snapshot("deleted"));
        store.change(Op::Trim { offset: 0, len: chunks * CHUNK_BYTES });
    }
    store.node.checkpoint().unwrap();
    for id in deleted {
        store.node.propose(encode_delete_snapshot(id, false)).unwrap();
    }
    store.node.checkpoint().unwrap();
    assert_eq!(store.node.checkpointer.reclaim().unwrap(), 10);
    let syncs = store.disk.sync_points();
    assert_eq!(store.node.checkpointer.reclaim().unwrap(), 0);
    assert!(store.node.checkpointer.has_reclaimable() && store.disk.sync_points() == syncs);
    let mut store = store.restart();
    while store.node.checkpointer.has_reclaimable() {
        assert_eq!(store.node.checkpointer.reclaim().unwrap(), 0);
    }
    assert_eq!(store.node.reader.preserved_total(), chunks * CHUNK_BYTES);
}

#[test]
fn a_step_of_a_shrink_has_few_rows_and_passes_over_empty_ranges() {
    let mut store = Filled::with(250);
    let (volume, mut size) = (store.volume, 1 << 40);
    store.node.propose(nbd_model::encode_resize_volume(volume, None, size, true, 0)).unwrap();
    let (mut steps, mut all_rows) = (0, 0);
    while size > 4096 {
        let (next, rows) = store.node.reader.stored().shrink_step(volume, 4096..size, 100).unwrap();
        assert!(next < size && rows <= 100, "from {size} to {next}: {rows} rows");
        (size, steps, all_rows) = (next, steps + 1, all_rows + rows);
    }
    assert!(all_rows == 249 && (3..25).contains(&steps), "{all_rows} rows in {steps} steps");
}
