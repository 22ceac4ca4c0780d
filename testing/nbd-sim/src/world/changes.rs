//! Checks the changed ranges of a replica's snapshots against the ledger.

use nbd_model::limits::to_usize;
use nbd_model::{ChunkIndex, VolumeId};
use nbd_store::{ChangedRange, ShardReader};

use crate::failure::FailureKind;
use crate::history::{SECTOR_BYTES, Value};

/// So small that most comparisons have several pages.
const PAGE_BUDGET: u64 = 6;

/// A volume or snapshot, with the value of each sector.
type Content = (VolumeId, Vec<Value>);

/// Compares each snapshot in `contents` with each one, and with an empty volume.
pub(super) fn check(
    node: usize,
    reader: &ShardReader,
    contents: &[Content],
) -> Result<(), FailureKind> {
    let snapshots = contents.iter().filter(|(id, _)| reader.volume_snapshot(*id).is_some());
    for source in snapshots.clone() {
        for base in snapshots.clone().map(Some).chain([None]) {
            check_copy(node, reader, source, base)?;
        }
    }
    Ok(())
}

/// Makes an incremental copy, as a backup does. It must equal its source.
fn check_copy(
    node: usize,
    reader: &ShardReader,
    (snapshot, source): &Content,
    base: Option<&Content>,
) -> Result<(), FailureKind> {
    let (snapshot, since) = (*snapshot, base.map(|(id, _)| *id));
    let mut copy = base.map(|(_, values)| values.clone()).unwrap_or_default();
    copy.resize(source.len(), Value::ZERO);
    let mut next = Some(ChunkIndex(0));
    while let Some(from) = next {
        let page =
            reader.stored().changes(snapshot, since, from, PAGE_BUDGET).map_err(|error| {
                FailureKind::Unreadable {
                    node,
                    reason: format!("cannot compare {snapshot}: {error}"),
                }
            })?;
        for ChangedRange { bytes, is_zero } in page.ranges {
            for sector in (bytes.start / SECTOR_BYTES..bytes.end / SECTOR_BYTES).map(to_usize) {
                copy[sector] = if is_zero { Value::ZERO } else { source[sector] };
            }
        }
        next = page.next;
    }
    match copy.iter().zip(source).position(|(found, expected)| found != expected) {
        None => Ok(()),
        Some(sector) => Err(FailureKind::ChangeMissed { node, snapshot, since, sector }),
    }
}
