//! qemu's own formats. An L1 table points to L2 tables, which point to clusters of data.

use anyhow::Result;

use super::{Part, SECTOR, Scan, be, c_string, file_name, le};

/// The bits of a qcow2 table entry.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const ZERO: u64 = 1;
const COMPRESSED: u64 = 1 << 62;

/// The incompatible features of qcow2.
const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;

/// The header extensions of qcow2.
const BACKING_FORMAT: u64 = 0xe279_2aca;
const DATA_FILE: u64 = 0x4441_5441;

pub(super) fn qcow2(scan: &mut Scan<'_>) -> Result<()> {
    let header = scan.read(0, 104)?;
    let (version, cluster_bits) = (be(&header[4..8]), be(&header[20..24]));
    let (features, refcount_order, header_len) = match version {
        2 => (0, 4, 72),
        _ => (be(&header[72..80]), be(&header[96..100]), be(&header[100..104])),
    };
    scan.check((9..=21).contains(&cluster_bits) && refcount_order <= 6, "its header is invalid")?;
    let cluster = 1 << cluster_bits;
    scan.disk_size = be(&header[24..32]);
    scan.layout.warning = (features & CORRUPT != 0).then_some("is marked as corrupt");

    let name_at = backing_file(scan, &header)?;
    let (mut at, mut data_file) = (header_len, None);
    while at < cluster && (name_at == 0 || at < name_at) {
        let extension = scan.read(at, 8)?;
        let len = be(&extension[4..]);
        match be(&extension[..4]) {
            0 => break,
            BACKING_FORMAT => {
                let name = scan.read(at + 8, len)?;
                if let Some((_, format)) = &mut scan.layout.backing {
                    *format = Some(String::from_utf8_lossy(c_string(&name)).into_owned());
                }
            }
            DATA_FILE => data_file = file_name(&scan.read(at + 8, len)?),
            _ => {}
        }
        at += 8 + len.next_multiple_of(8);
    }
    let is_external = features & EXTERNAL_DATA != 0;
    scan.check(!is_external || data_file.is_some(), "it does not name its data file")?;

    let (l1_len, l1_at) = (be(&header[36..40]), be(&header[40..48]));
    let data_len = qcow2_clusters(scan, l1_at, l1_len, cluster_bits, features)?;
    let data_file = data_file.filter(|_| is_external);
    scan.layout.parts.extend(data_file.map(|name| (name, Part::Flat(data_len))));

    // The reference counts also cover internal snapshots and bitmaps.
    let (refcounts_at, refcount_clusters) = (be(&header[48..56]), be(&header[56..60]));
    let words = cluster / 8;
    let bytes_per_word = (64 >> refcount_order) * cluster;
    scan.table(refcounts_at, refcount_clusters * words, 8, |scan, block, entry| {
        let block_at = be(entry) & OFFSET;
        scan.table(block_at, if block_at == 0 { 0 } else { words }, 8, |scan, word, counts| {
            if be(counts) != 0 {
                let index = block.saturating_mul(words).saturating_add(word);
                scan.account_for(index.saturating_mul(bytes_per_word), bytes_per_word);
            }
            Ok(())
        })
    })
}

/// Checks all clusters, and returns the length that an external data file needs.
fn qcow2_clusters(
    scan: &mut Scan<'_>,
    l1_at: u64,
    l1_len: u64,
    cluster_bits: u64,
    features: u64,
) -> Result<u64> {
    let width: u8 = if features & EXTENDED_L2 == 0 { 8 } else { 16 };
    let cluster = 1 << cluster_bits;
    let (l2_len, mut data_len) = (cluster / u64::from(width), 0);
    scan.table(l1_at, l1_len, 8, |scan, table, entry| {
        let l2_at @ 1.. = be(entry) & OFFSET else { return Ok(()) };
        scan.table(l2_at, l2_len, width, |scan, index, bytes| {
            let entry = be(&bytes[..8]);
            if entry & COMPRESSED != 0 {
                return compressed_cluster(scan, entry % COMPRESSED, cluster_bits);
            }
            let stored = match bytes.get(12..16).map(be) {
                // An extended entry has one bit for each of 32 subclusters.
                Some(allocated) => u64::from(64 - allocated.leading_zeros()) * (cluster / 32),
                None if entry == 0 || entry & ZERO != 0 => 0,
                None => cluster,
            };
            let len = stored.min(scan.block_len(table * l2_len + index, cluster));
            if features & EXTERNAL_DATA == 0 {
                scan.require(entry & OFFSET, len)?;
            } else if len > 0 {
                data_len = u64::max(data_len, (entry & OFFSET) + len);
            }
            Ok(())
        })
    })?;
    Ok(data_len)
}

/// An entry only says in which sector the compressed data ends. `qemu-img convert` pads the file
/// to a whole sector, but other writers do not.
fn compressed_cluster(scan: &mut Scan<'_>, entry: u64, cluster_bits: u64) -> Result<()> {
    let offset_bits = 70 - cluster_bits;
    let (offset, more_sectors) = (entry % (1 << offset_bits), entry >> offset_bits);
    let last_sector = (offset / SECTOR + more_sectors) * SECTOR;
    if last_sector + SECTOR > scan.file.size() {
        scan.layout.warning =
            Some("ends within a sector of compressed data, and may be incomplete");
    }
    scan.require(last_sector.max(offset), 1)
}

/// Reads the name of the backing file of qcow or qcow2. Returns its offset, or 0.
fn backing_file(scan: &mut Scan<'_>, header: &[u8]) -> Result<u64> {
    let (at, len) = (be(&header[8..16]), be(&header[16..20]));
    if at != 0 {
        scan.layout.backing = file_name(&scan.read(at, len)?).map(|name| (name, None));
    }
    Ok(at)
}

pub(super) fn qcow(scan: &mut Scan<'_>) -> Result<()> {
    let header = scan.read(0, 48)?;
    let (cluster_bits, l2_bits, l1_at) = (header[32], header[33], be(&header[40..48]));
    scan.check((9..=16).contains(&cluster_bits) && l2_bits <= 13, "its header is invalid")?;
    let (cluster, l2_len): (u64, u64) = (1 << cluster_bits, 1 << l2_bits);
    scan.disk_size = be(&header[24..32]);
    backing_file(scan, &header)?;
    scan.table(l1_at, scan.disk_size.div_ceil(cluster * l2_len), 8, |scan, table, entry| {
        let l2_at @ 1.. = be(entry) else { return Ok(()) };
        scan.table(l2_at, l2_len, 8, |scan, index, entry| match be(entry) {
            0 => Ok(()),
            at if at >> 63 == 0 => scan.require_block(table * l2_len + index, at, cluster),
            compressed => {
                let offset_bits = 63 - cluster_bits;
                scan.require(compressed % (1 << offset_bits), (compressed >> offset_bits) % cluster)
            }
        })
    })
}

pub(super) fn qed(scan: &mut Scan<'_>) -> Result<()> {
    const HAS_BACKING: u64 = 1;
    const BACKING_IS_RAW: u64 = 4;
    let header = scan.read(0, 64)?;
    let (cluster, table_clusters) = (le(&header[4..8]), le(&header[8..12]));
    scan.check(cluster <= 64 << 20 && table_clusters <= 16, "its header is invalid")?;
    let (features, l1_at) = (le(&header[16..24]), le(&header[40..48]));
    scan.disk_size = le(&header[48..56]);
    if features & HAS_BACKING != 0 {
        let name = file_name(&scan.read(le(&header[56..60]), le(&header[60..64]))?);
        let format = (features & BACKING_IS_RAW != 0).then(|| "raw".to_owned());
        scan.layout.backing = name.map(|name| (name, format));
    }
    let table_len = cluster * table_clusters / 8;
    scan.table(l1_at, table_len, 8, |scan, table, entry| {
        let l2_at @ 1.. = le(entry) else { return Ok(()) };
        scan.table(l2_at, table_len, 8, |scan, index, entry| match le(entry) {
            // The cluster is unallocated or zero.
            0 | 1 => Ok(()),
            at => scan.require_block(table * table_len + index, at, cluster),
        })
    })
}
