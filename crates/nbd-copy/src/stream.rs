//! Copies raw images through standard input and output, in one sequential pass.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinHandle, JoinSet};

use super::endpoint::Endpoint;
use super::engine::{CopyState, PIECE, Piece, Planner};
use super::format::{self, ImageKind, TAIL};
use super::{hints, layout};
use crate::human;

/// Number of pieces that an export reads ahead.
const READ_AHEAD: usize = 16;

/// The buffer from which holes are written.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// A piece of the input, with its offset in the target.
struct InputPiece {
    offset: u64,
    data: Vec<u8>,
    permit: OwnedSemaphorePermit,
}

/// Copies `input` to the target, zeroes the rest of the target, and returns the size of the image.
/// `is_raw` disables the detection of footers.
pub(super) async fn import(
    copy_state: &Arc<CopyState>,
    mut input: impl AsyncRead + Unpin,
    name: &str,
    is_raw: bool,
    command_line: &[String],
) -> Result<u64> {
    let size = copy_state.target.size();
    copy_state.progress.begin(0, 0);
    let mut tasks: JoinSet<Result<()>> = JoinSet::new();
    let mut at = 0;
    let mut begin = |part: InputPiece| -> Result<()> {
        let InputPiece { offset, data, permit } = part;
        let len = data.len() as u64;
        if offset + len > size {
            let size = human::exact_size(size);
            bail!("standard input is larger than volume {name}, which has {size}");
        }
        while let Some(result) = tasks.try_join_next() {
            result.context("copy")??;
        }
        let copy_state = Arc::clone(copy_state);
        tasks.spawn(async move {
            copy_state.write(offset, data).await?;
            copy_state.progress.advance(len);
            drop(permit);
            anyhow::Ok(())
        });
        Ok(())
    };
    // Hold back the last piece, because some formats are identified only by their footer.
    let mut held: Option<InputPiece> = None;
    loop {
        let permit = copy_state.reserve(u32::try_from(PIECE)?).await;
        let mut data = copy_state.buffer(PIECE);
        let mut have = 0;
        while have < data.len() {
            match input.read(&mut data[have..]).await.context("read standard input")? {
                0 => break,
                count => have += count,
            }
        }
        data.truncate(have);
        if have == 0 {
            break;
        }
        let mut part = InputPiece { offset: at, data, permit };
        at += have as u64;
        if let Some(previous) = held.as_mut().filter(|_| have < TAIL) {
            // A footer would begin in the previous piece, so move the end of that piece here.
            let moved = previous.data.split_off(previous.data.len().saturating_sub(TAIL));
            part.offset -= moved.len() as u64;
            part.data = [moved, part.data].concat();
        }
        if let Some(part) = held.replace(part) {
            begin(part)?;
        }
    }
    if let Some(mut last) = held {
        match format::by_tail(&last.data).filter(|_| !is_raw) {
            None => {}
            // A fixed VHD is a raw image followed by a footer.
            Some(ImageKind::Disk("vpc")) => {
                let footer = format::vhd_footer_len(&last.data).unwrap_or(TAIL);
                let footer = last.data.split_off(last.data.len() - footer);
                at = last.offset + last.data.len() as u64;
                layout::check_vhd_stream(&footer, at)?;
                copy_state.progress.info("reading standard input as a VHD image");
            }
            Some(kind) => return Err(hints::refuse_stream(command_line, kind).into()),
        }
        begin(last)?;
    }
    while let Some(result) = tasks.join_next().await {
        result.context("copy")??;
    }
    if at < size {
        copy_state.write_zeroes(at, size - at).await?;
    }
    copy_state.target.sync().await?;
    Ok(at)
}

/// Writes all of `source` to `output`, in order.
pub(super) async fn export(
    copy_state: &Arc<CopyState>,
    source: &Endpoint,
    mut output: impl AsyncWrite + Unpin,
) -> Result<()> {
    let size = source.size();
    copy_state.progress.begin(size, 0);
    let mut planner = Planner::new(source.clone(), 0, size);
    let mut ahead: VecDeque<(Piece, PendingRead)> = VecDeque::new();
    let mut more = true;
    loop {
        while more && ahead.len() < READ_AHEAD {
            let Some(piece) = planner.next().await? else {
                more = false;
                break;
            };
            let reading = (!piece.zero).then(|| {
                let (source, buffer) = (source.clone(), copy_state.buffer(piece.len));
                tokio::spawn(async move { source.read(piece.offset, buffer).await })
            });
            ahead.push_back((piece, PendingRead(reading)));
        }
        let Some((piece, mut reading)) = ahead.pop_front() else { break };
        match reading.0.take() {
            Some(reading) => {
                let data = reading.await.context("copy")??;
                output.write_all(&data).await.context("write to standard output")?;
                copy_state.progress.add_transferred(piece.len);
                copy_state.recycle(data);
            }
            None => {
                let mut left = piece.len;
                while left > 0 {
                    let part = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROES.len());
                    let written = output.write_all(&ZEROES[..part]).await;
                    written.context("write to standard output")?;
                    left -= part as u64;
                }
            }
        }
        copy_state.progress.advance(piece.len);
    }
    output.flush().await.context("write to standard output")
}

/// An in-flight read that is aborted on drop.
struct PendingRead(Option<JoinHandle<Result<Vec<u8>>>>);

impl Drop for PendingRead {
    fn drop(&mut self) {
        if let Some(reading) = &self.0 {
            reading.abort();
        }
    }
}
