//! Reads the target back and compares it with the source.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use tokio::task::JoinSet;
use xxhash_rust::xxh3::xxh3_64;

use super::endpoint::Endpoint;
use super::engine::{PIECE, Piece, Planner, Shared, Sum, lock};
use super::journal::Sample;

/// The expected content of a range of the target.
#[derive(Debug, Clone, Copy)]
enum Expected {
    Sum(u64),
    Zeroes,
    /// An earlier run copied the range, so compare with the source.
    Source,
}

/// Verifies the whole target against the checksums of this run. Ranges that earlier runs copied are
/// compared with `source`.
pub(super) async fn run(shared: &Arc<Shared>, source: Option<&Endpoint>) -> Result<()> {
    let end = shared.target.size();
    shared.progress.begin(end, 0);
    let sums = shared.sums.as_ref().map(|sums| std::mem::take(&mut *lock(sums)));
    let sums = sums.unwrap_or_default();
    let mut tasks = JoinSet::new();
    let mut at = 0;
    while at < end {
        let (to, expected) = next(&sums, at, end);
        // Split zero ranges by the target's allocation, and other ranges as they were copied.
        let (cutter, expected) = match (expected, source) {
            (Expected::Source, Some(source)) => (source.clone(), expected),
            (Expected::Source, None) => bail!("cannot verify: the source cannot be read again"),
            _ => (shared.target.clone(), expected),
        };
        let mut planner = Planner::new(cutter, at, to);
        while at < to {
            let piece = match expected {
                Expected::Sum(_) => Piece { offset: at, len: to - at, zero: false },
                _ => planner.next().await?.context("the planner ended before the range did")?,
            };
            at += piece.len;
            let expected = match expected {
                Expected::Source if piece.zero => Expected::Zeroes,
                other => other,
            };
            while let Some(ended) = tasks.try_join_next() {
                ended.context("verify")??;
            }
            let cost = if piece.zero { 64 << 10 } else { u32::try_from(2 * piece.len)? };
            let permit = shared.room(cost).await;
            let (shared, source) = (Arc::clone(shared), source.cloned());
            tasks.spawn(async move {
                check(&shared, source.as_ref(), piece, expected).await?;
                shared.progress.advance(piece.len);
                drop(permit);
                anyhow::Ok(())
            });
        }
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("verify")??;
    }
    Ok(())
}

/// Returns the end and the expected content of the range that starts at `at`.
fn next(sums: &BTreeMap<u64, Sum>, at: u64, end: u64) -> (u64, Expected) {
    match sums.range(at..).next() {
        Some((offset, sum)) if *offset == at => {
            let expected = sum.sum.map_or(Expected::Zeroes, Expected::Sum);
            ((at + sum.len).min(end), expected)
        }
        Some((offset, _)) => ((*offset).min(end), Expected::Source),
        None => (end, Expected::Source),
    }
}

async fn check(
    shared: &Shared,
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
                for stretch in shared.target.stretches(at, offset + len - at).await? {
                    if !stretch.zero {
                        check_zeroes(shared, at, stretch.len).await?;
                    }
                    at += stretch.len;
                }
            }
            Ok(())
        }
        _ if zero => bail!("verification failed: expected data at offset {offset}, found zeroes"),
        Expected::Sum(sum) => {
            let data = shared.target.read(offset, shared.buffer(len)).await?;
            let found = xxh3_64(&data);
            shared.give_back(data);
            if found != sum { differs(offset, len) } else { Ok(()) }
        }
        Expected::Source => {
            let source = source.context("the source cannot be read again")?;
            let ours = source.read(offset, shared.buffer(len)).await?;
            let theirs = shared.target.read(offset, shared.buffer(len)).await?;
            let equal = ours == theirs;
            shared.give_back(ours);
            shared.give_back(theirs);
            if equal { Ok(()) } else { differs(offset, len) }
        }
    }
}

async fn check_zeroes(shared: &Shared, offset: u64, len: u64) -> Result<()> {
    let mut at = offset;
    while at < offset + len {
        let part = (offset + len - at).min(PIECE);
        let data = shared.target.read(at, shared.buffer(part)).await?;
        let zero = data.iter().all(|byte| *byte == 0);
        shared.give_back(data);
        if !zero {
            return differs(at, part);
        }
        at += part;
    }
    Ok(())
}

/// Whether all holes of `source` below `end` are zero in `target`. Reads the ranges that the target
/// reports as allocated.
pub(super) async fn keeps_holes(source: &Endpoint, target: &Endpoint, end: u64) -> Result<bool> {
    let mut planner = Planner::new(source.clone(), 0, end);
    while let Some(hole) = planner.next().await? {
        if hole.zero && !filled(target, hole).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether all bytes in `at..end` are zero.
pub(super) async fn is_zero(target: &Endpoint, at: u64, end: u64) -> Result<bool> {
    let range = Piece { offset: at, len: end - at, zero: false };
    Ok(filled(target, range).await?.is_empty())
}

/// Returns the `(offset, length)` of each part of `range` with nonzero data. A part has at most
/// [`PIECE`] bytes.
async fn filled(target: &Endpoint, range: Piece) -> Result<Vec<(u64, u64)>> {
    let (mut at, end) = (range.offset, range.offset + range.len);
    let (mut found, mut buffer) = (Vec::new(), Vec::new());
    while at < end {
        for stretch in target.stretches(at, end - at).await? {
            let stretch_end = at + stretch.len;
            while !stretch.zero && at < stretch_end {
                buffer.resize(usize::try_from((stretch_end - at).min(PIECE))?, 0);
                buffer = target.read(at, buffer).await?;
                let len = buffer.len() as u64;
                if buffer.iter().any(|byte| *byte != 0) {
                    found.push((at, len));
                }
                at += len;
            }
            at = stretch_end;
        }
    }
    Ok(found)
}

/// Compares the target with the source below `done`, and recopies the pieces that differ. Returns
/// the number of recopied bytes.
pub(super) async fn mend(shared: &Arc<Shared>, source: &Endpoint, done: u64) -> Result<u64> {
    let mut planner = Planner::new(source.clone(), 0, done);
    let mut tasks: JoinSet<Result<u64>> = JoinSet::new();
    let mut mended = 0;
    shared.progress.begin(done, 0);
    while let Some(piece) = planner.next().await? {
        while let Some(ended) = tasks.try_join_next() {
            mended += ended.context("compare")??;
        }
        let cost = if piece.zero { 64 << 10 } else { u32::try_from(2 * piece.len)? };
        let permit = shared.room(cost).await;
        let (shared, source) = (Arc::clone(shared), source.clone());
        tasks.spawn(async move {
            let mended = mend_piece(&shared, &source, piece).await?;
            shared.progress.advance(piece.len);
            drop(permit);
            anyhow::Ok(mended)
        });
    }
    while let Some(ended) = tasks.join_next().await {
        mended += ended.context("compare")??;
    }
    Ok(mended)
}

async fn mend_piece(shared: &Shared, source: &Endpoint, piece: Piece) -> Result<u64> {
    let Piece { offset, len, zero } = piece;
    if zero {
        let mut mended = 0;
        for (at, len) in filled(&shared.target, piece).await? {
            shared.write_zeroes(at, len).await?;
            mended += len;
        }
        return Ok(mended);
    }
    let ours = source.read(offset, shared.buffer(len)).await?;
    let theirs = shared.target.read(offset, shared.buffer(len)).await?;
    let equal = ours == theirs;
    shared.give_back(theirs);
    if equal {
        shared.give_back(ours);
        return Ok(0);
    }
    shared.write(offset, ours).await?;
    Ok(len)
}

fn differs(offset: u64, len: u64) -> Result<()> {
    bail!("verification failed: the {len} bytes at offset {offset} differ from the source")
}

/// Whether the endpoint's data still matches all samples.
pub(super) async fn holds(endpoint: &Endpoint, samples: &[Sample]) -> Result<bool> {
    for Sample { offset, len, sum } in samples {
        let size = usize::try_from(*len).ok().filter(|len| *len as u64 <= PIECE);
        let end = offset.checked_add(*len).is_some_and(|end| end <= endpoint.size());
        let (Some(size), true) = (size, end) else { return Ok(false) };
        if xxh3_64(&endpoint.read(*offset, vec![0; size]).await?) != *sum {
            return Ok(false);
        }
    }
    Ok(true)
}
