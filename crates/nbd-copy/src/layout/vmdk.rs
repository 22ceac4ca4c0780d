//! VMDK. A text descriptor lists the extents, or a single sparse extent embeds the descriptor.
//!
//! qemu opens the extents by itself. So each line that it could take for an extent must be
//! understood here, or refused.

use std::path::PathBuf;

use anyhow::{Result, bail};

use super::{Part, READ_BYTES_MAX, SECTOR, Scan, c_string, file_name, le, le_sectors};

/// qemu searches this much of a descriptor for the parent.
const PARENT_SEARCH_BYTES: u64 = 20 * SECTOR;

pub(super) fn image(scan: &mut Scan<'_>, head: &[u8]) -> Result<()> {
    let is_sparse = head.starts_with(b"KDMV") || head.starts_with(b"COWD");
    let size = scan.file.size();
    if is_sparse {
        extent(scan)?;
    } else {
        let text = scan.file.read_blocking(0, usize::try_from(size.min(READ_BYTES_MAX))?)?;
        extent_lines(scan, c_string(&text))?;
    }
    let at = if is_sparse { SECTOR } else { 0 };
    let text = scan.read(at, size.saturating_sub(at).min(PARENT_SEARCH_BYTES))?;
    let text = c_string(&text);
    scan.layout.is_extent = is_sparse && after(text, b"createType").is_none();
    // Like qemu, skip the two bytes `="` unseen.
    let parent = after(text, b"parentFileNameHint")
        .and_then(|rest| file_name(rest.get(2..)?.split(|byte| *byte == b'"').next()?));
    let parent_id = after(text, b"parentCID=").and_then(|rest| rest.get(..8));
    let is_child =
        |id: &[u8]| id.iter().all(u8::is_ascii_hexdigit) && !id.eq_ignore_ascii_case(b"ffffffff");
    if parent.is_none() && parent_id.is_some_and(is_child) {
        bail!(scan.differencing());
    }
    scan.layout.backing = parent.map(|name| (name, Some("vmdk".to_owned())));
    Ok(())
}

fn after<'a>(text: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    text.windows(key.len()).position(|it| it == key).map(|at| &text[at + key.len()..])
}

fn extent_lines(scan: &mut Scan<'_>, text: &[u8]) -> Result<()> {
    scan.account_for(0, text.len() as u64);
    let mut is_blank = false;
    for line in text.split(|byte| *byte == b'\n') {
        let shown = String::from_utf8_lossy(line);
        let follows_blank = std::mem::replace(&mut is_blank, shown.trim().is_empty());
        if !matches!(shown.split_whitespace().next(), Some("RW" | "RDONLY" | "NOACCESS")) {
            continue;
        }
        if follows_blank {
            let refusal = format!("has a blank line before the extent {shown:.200}");
            bail!(scan.refusal(&refusal).hint("remove that line, or qemu reads the extent twice"));
        }
        // qemu would skip the extent, and shift all later data.
        let Some(part) = extent_line(line) else {
            let refusal = format!("has an incomplete or unsupported extent: {shown:.200}");
            bail!(scan.refusal(&refusal).hint("qemu reads only RW extents that have a file"));
        };
        scan.layout.parts.push(part);
    }
    if scan.layout.parts.is_empty() && after(text, b"createType").is_some() {
        bail!(scan.incomplete("it lists no extents"));
    }
    Ok(())
}

/// Parses `RW SECTORS TYPE "FILE" [OFFSET]`.
fn extent_line(line: &[u8]) -> Option<(PathBuf, Part)> {
    let mut fields = line.splitn(3, |byte| *byte == b'"');
    let words: Vec<&str> = str::from_utf8(fields.next()?).ok()?.split_ascii_whitespace().collect();
    // qemu would cut such a name short, and open another file.
    let name = fields.next().filter(|name| name.len() < 512 && !name.contains(&b'\r'))?;
    let offset = str::from_utf8(fields.next()?).ok()?.split_ascii_whitespace().next();
    let bytes = |sectors: &str| sectors.parse::<u64>().ok()?.checked_mul(SECTOR);
    let part = match words[..] {
        ["RW", len, "FLAT"] => Part::Flat(bytes(offset?)?.checked_add(bytes(len)?)?),
        ["RW", len, "VMFS"] => Part::Flat(bytes(len)?),
        ["RW", len, "SPARSE" | "VMFSSPARSE" | "SESPARSE"] => bytes(len).map(|_| Part::Sparse)?,
        _ => return None,
    };
    Some((file_name(name)?, part))
}

/// Checks a sparse extent. Its grain directory points to grain tables, which point to grains.
pub(super) fn extent(scan: &mut Scan<'_>) -> Result<()> {
    let header = scan.read(0, SECTOR)?;
    match &header[..4] {
        b"KDMV" => hosted(scan, header),
        b"COWD" => {
            scan.disk_size = le_sectors(&header[12..16]);
            let (grain, directory_at) = (le_sectors(&header[16..20]), le_sectors(&header[20..24]));
            grains(scan, directory_at, le(&header[24..28]), 4096, |scan, index, at| {
                scan.require_block(index, at, grain)
            })
        }
        b"\xbe\xba\xfe\xca" => space_efficient(scan, &header),
        _ => bail!(scan.refusal("is not a sparse VMDK extent")),
    }
}

fn hosted(scan: &mut Scan<'_>, mut header: Vec<u8>) -> Result<()> {
    const DIRECTORY_IN_FOOTER: u64 = u64::MAX;
    const MARKER_BYTES: u64 = 12;
    // Without a capacity, qemu would open the extents that an embedded descriptor lists.
    scan.check(le(&header[12..20]) > 0, "its capacity is 0")?;
    if le(&header[56..64]) == DIRECTORY_IN_FOOTER {
        header = scan.read(scan.file.size().saturating_sub(2 * SECTOR), 2 * SECTOR)?;
        if !header.starts_with(b"KDMV") {
            bail!(scan.incomplete("its footer is missing"));
        }
    }
    scan.disk_size = le_sectors(&header[12..20]);
    let (grain, table_len) = (le_sectors(&header[20..28]), le(&header[44..48]));
    let (directory_at, overhead) = (le_sectors(&header[56..64]), le_sectors(&header[64..72]));
    let is_compressed = le(&header[77..79]) != 0;
    scan.check(grain > 0 && table_len > 0, "its header is invalid")?;
    scan.require(0, overhead)?;
    let (tables, mut last) = (scan.disk_size.div_ceil(grain).div_ceil(table_len), None);
    grains(scan, directory_at, tables, table_len, |scan, index, at| {
        last = last.max(Some(at));
        if is_compressed { Ok(()) } else { scan.require_block(index, at, grain) }
    })?;
    let Some(last) = last.filter(|_| is_compressed) else { return Ok(()) };
    // A compressed grain starts with a marker that has its length.
    let marker = scan.read(last, MARKER_BYTES)?;
    scan.require(last + MARKER_BYTES, le(&marker[8..]))
}

/// Calls `each` with the index and the offset of each stored grain.
fn grains(
    scan: &mut Scan<'_>,
    directory_at: u64,
    tables: u64,
    table_len: u64,
    mut each: impl FnMut(&mut Scan<'_>, u64, u64) -> Result<()>,
) -> Result<()> {
    // The entries 0 and 1 mean unallocated and zero.
    scan.table(directory_at, tables, 4, |scan, table, entry| {
        let sector @ 2.. = le(entry) else { return Ok(()) };
        scan.table(sector * SECTOR, table_len, 4, |scan, index, entry| {
            let sector @ 2.. = le(entry) else { return Ok(()) };
            each(scan, table.saturating_mul(table_len).saturating_add(index), sector * SECTOR)
        })
    })
}

/// Checks an SEsparse extent, which ESXi makes for snapshots. All tables lie before the grains.
fn space_efficient(scan: &mut Scan<'_>, header: &[u8]) -> Result<()> {
    const GRAIN: u64 = 4096;
    const TABLE_LEN: u64 = 4096;
    const STORED: u64 = 3;
    let [directory_at, directory_bytes, tables_at, grains_at] =
        [128, 136, 144, 192].map(|at| le_sectors(&header[at..at + 8]));
    scan.table(directory_at, directory_bytes / 8, 8, |scan, _, entry| {
        if le(entry) == 0 {
            return Ok(());
        }
        let table_at = tables_at.saturating_add(le(&entry[..4]) * TABLE_LEN * 8);
        scan.table(table_at, TABLE_LEN, 8, |scan, _, entry| {
            if le(entry) >> 60 != STORED {
                return Ok(());
            }
            let grain = (le(&entry[..6]) << 12) | (le(&entry[6..]) & 0xfff);
            scan.require(grains_at.saturating_add(grain.saturating_mul(GRAIN)), GRAIN)
        })
    })
}
