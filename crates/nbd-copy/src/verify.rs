//! Reads the target back and compares it with the source.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use nbd_client::content;
use tokio::task::JoinSet;

use super::endpoint::Endpoint;
use super::engine::{Checksum, CopyState, PIECE, Piece, Planner, lock};
use super::journal::Sample;
use super::progress::Progress;
use super::remote::if_readable;
use crate::human;

/// The expected content of a range of the target.
#[derive(Debug, Clone, Copy)]
enum Expected {
    Checksum(u64),
    Zeroes,
    /// An earlier run copied the range, so compare with the source.
    Source,
}

/// The failure of a comparison whose reads have succeeded.
#[derive(Debug)]
struct Difference(String);

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether two endpoints of one size have the same content. Stops at the first difference.
pub(super) async fn is_equal(
    source: &Endpoint,
    target: &Endpoint,
    progress: &Arc<Progress>,
) -> Result<bool> {
    let copy_state = Arc::new(CopyState::new(target.clone(), Arc::clone(progress), false));
    match run(&copy_state, Some(source)).await {
        Err(error) if error.is::<Difference>() => Ok(false),
        compared => compared.map(|()| true),
    }
}

/// Fails unless two endpoints of one size have the same content.
pub(super) async fn require_equal(
    source: &Endpoint,
    target: &Endpoint,
    progress: &Arc<Progress>,
) -> Result<()> {
    progress.info("verifying");
    run(&Arc::new(CopyState::new(target.clone(), Arc::clone(progress), false)), Some(source)).await
}

/// Verifies the whole target against the checksums of this run. Ranges that earlier runs copied are
/// compared with `source`.
pub(super) async fn run(copy_state: &Arc<CopyState>, source: Option<&Endpoint>) -> Result<()> {
    let end = copy_state.target.size();
    copy_state.progress.begin(end, 0);
    let sums = copy_state.sums.as_ref().map(|sums| std::mem::take(&mut *lock(sums)));
    let sums = sums.unwrap_or_default();
    let mut tasks = JoinSet::new();
    let mut at = 0;
    while at < end {
        let (to, expected) = next(&sums, at, end);
        // Split ranges of earlier runs at the source's holes, and zero ranges at the target's
        // holes. A range with a checksum stays whole.
        let (layout, expected) = match (expected, source) {
            (Expected::Source, Some(source)) => (source.clone(), expected),
            (Expected::Source, None) => bail!("cannot verify: the source cannot be read again"),
            _ => (copy_state.target.clone(), expected),
        };
        let mut planner = Planner::new(layout, at, to);
        while at < to {
            let piece = match expected {
                Expected::Checksum(_) => Piece { offset: at, len: to - at, zero: false },
                _ => planner
                    .next()
                    .await?
                    .context("cannot verify: the extents end before the end of the range")?,
            };
            at += piece.len;
            let expected = match expected {
                Expected::Source if piece.zero => Expected::Zeroes,
                other => other,
            };
            while let Some(result) = tasks.try_join_next() {
                result.context("verify")??;
            }
            let cost = if piece.zero { 64 << 10 } else { u32::try_from(2 * piece.len)? };
            let permit = copy_state.reserve(cost).await;
            let (copy_state, source) = (Arc::clone(copy_state), source.cloned());
            tasks.spawn(async move {
                check(&copy_state, source.as_ref(), piece, expected).await?;
                copy_state.progress.advance(piece.len);
                drop(permit);
                anyhow::Ok(())
            });
        }
    }
    while let Some(result) = tasks.join_next().await {
        result.context("verify")??;
    }
    Ok(())
}

/// Returns the end and the expected content of the range that starts at `at`.
fn next(sums: &BTreeMap<u64, Checksum>, at: u64, end: u64) -> (u64, Expected) {
    match sums.range(at..).next() {
        Some((offset, sum)) if *offset == at => {
            let expected = sum.sum.map_or(Expected::Zeroes, Expected::Checksum);
            ((at + sum.len).min(end), expected)
        }
        Some((offset, _)) => ((*offset).min(end), Expected::Source),
        None => (end, Expected::Source),
    }
}

async fn check(
    copy_state: &CopyState,
    source: Option<&Endpoint>,
    piece: Piece,
    expected: Expected,
) -> Result<()> {
    let Piece { offset, len, zero } = piece;
    match expected {
        Expected::Zeroes => {
            // Read only the regions that the target does not report as zero.
            let mut at = offset;
            while at < offset + len {
                for region in copy_state.target.regions(at, offset + len - at).await? {
                    if !region.zero {
                        check_zeroes(copy_state, at, region.len).await?;
                    }
                    at += region.len;
                }
            }
            Ok(())
        }
        _ if zero => bail!("verification failed: expected data at offset {offset}, found zeroes"),
        Expected::Checksum(sum) => {
            let data = copy_state.target.read(offset, copy_state.buffer(len)).await?;
            let found = content::checksum(&data);
            copy_state.recycle(data);
            if found != sum { differs(offset, len) } else { Ok(()) }
        }
        Expected::Source => {
            let source = source.context("the source cannot be read again")?;
            let source_data = source.read(offset, copy_state.buffer(len)).await?;
            let target_data = copy_state.target.read(offset, copy_state.buffer(len)).await?;
            let equal = source_data == target_data;
            copy_state.recycle(source_data);
            copy_state.recycle(target_data);
            if equal { Ok(()) } else { differs(offset, len) }
        }
    }
}

async fn check_zeroes(copy_state: &CopyState, offset: u64, len: u64) -> Result<()> {
    let mut at = offset;
    while at < offset + len {
        let part = (offset + len - at).min(PIECE);
        let data = copy_state.target.read(at, copy_state.buffer(part)).await?;
        let zero = content::is_zero(&data);
        copy_state.recycle(data);
        if !zero {
            return differs(at, part);
        }
        at += part;
    }
    Ok(())
}

/// Whether all holes of `source` below `end` are zero in `target`. Reads the ranges that the target
/// reports as allocated.
pub(super) async fn holes_are_zero(source: &Endpoint, target: &Endpoint, end: u64) -> Result<bool> {
    let mut planner = Planner::new(source.clone(), 0, end);
    while let Some(hole) = planner.next().await? {
        if hole.zero && !nonzero_ranges(target, hole).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether all bytes in `at..end` are zero.
pub(super) async fn is_zero(target: &Endpoint, at: u64, end: u64) -> Result<bool> {
    let range = Piece { offset: at, len: end - at, zero: false };
    Ok(nonzero_ranges(target, range).await?.is_empty())
}

/// Returns the `(offset, length)` of each part of `range` with nonzero or unreadable data. A part
/// has at most [`PIECE`] bytes.
pub(super) async fn nonzero_ranges(target: &Endpoint, range: Piece) -> Result<Vec<(u64, u64)>> {
    let (mut at, end) = (range.offset, range.offset + range.len);
    let (mut found, mut buffer) = (Vec::new(), Vec::new());
    while at < end {
        for region in target.regions(at, end - at).await? {
            let region_end = at + region.len;
            while !region.zero && at < region_end {
                content::resize(&mut buffer, usize::try_from((region_end - at).min(PIECE))?);
                let len = buffer.len() as u64;
                let data = if_readable(target.read(at, buffer).await)?;
                if !data.as_deref().is_some_and(content::is_zero) {
                    found.push((at, len));
                }
                buffer = data.unwrap_or_default();
                at += len;
            }
            at = region_end;
        }
    }
    Ok(found)
}

fn differs(offset: u64, len: u64) -> Result<()> {
    let (len, offset) = (human::size(len), human::exact_size(offset));
    let text = format!("verification failed: the {len} at offset {offset} differ from the source");
    bail!(Difference(text))
}

/// Whether the endpoint's data still matches all samples.
pub(super) async fn samples_match(endpoint: &Endpoint, samples: &[Sample]) -> Result<bool> {
    for Sample { offset, len, sum } in samples {
        let size = usize::try_from(*len).ok().filter(|len| *len as u64 <= PIECE);
        let end = offset.checked_add(*len).is_some_and(|end| end <= endpoint.size());
        let (Some(size), true) = (size, end) else { return Ok(false) };
        if content::checksum(&endpoint.read(*offset, vec![0; size]).await?) != *sum {
            return Ok(false);
        }
    }
    Ok(true)
}
