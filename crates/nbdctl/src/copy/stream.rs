//! Copies raw images through standard input and output, in one sequential pass.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinHandle, JoinSet};

use super::endpoint::Endpoint;
use super::engine::{PIECE, Piece, Planner, Shared};
use super::format::{self, Kind, TAIL};

/// Number of pieces that an export reads ahead.
const AHEAD: usize = 16;

/// The buffer from which holes are written.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// A piece of the input, with its offset in the target.
struct Part {
    offset: u64,
    data: Vec<u8>,
    room: OwnedSemaphorePermit,
}

/// Copies `input` to the target, zeroes the rest of the target, and returns the size of the image.
/// `is_raw` disables the detection of footers.
pub(super) async fn import(
    shared: &Arc<Shared>,
    mut input: impl AsyncRead + Unpin,
    name: &str,
    is_raw: bool,
) -> Result<u64> {
    let size = shared.target.size();
    shared.progress.begin(0, 0);
    let mut tasks: JoinSet<Result<()>> = JoinSet::new();
    let mut at = 0;
    let mut begin = |part: Part| -> Result<()> {
        let Part { offset, data, room } = part;
        let len = data.len() as u64;
        if offset + len > size {
            bail!("standard input is larger than volume {name}, which has {size} bytes");
        }
        while let Some(ended) = tasks.try_join_next() {
            ended.context("copy")??;
        }
        let shared = Arc::clone(shared);
        tasks.spawn(async move {
            shared.write(offset, data).await?;
            shared.progress.advance(len);
            drop(room);
            anyhow::Ok(())
        });
        Ok(())
    };
    // Hold back the last piece, because some formats are identified only by their footer.
    let mut held: Option<Part> = None;
    loop {
        let room = shared.room(u32::try_from(PIECE)?).await;
        let mut data = shared.buffer(PIECE);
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
        let part = Part { offset: at, data, room };
        at += have as u64;
        if let Some(part) = held.replace(part) {
            begin(part)?;
        }
    }
    if let Some(mut last) = held {
        match format::by_tail(&last.data).filter(|_| !is_raw) {
            None => {}
            // A fixed VHD is a raw image followed by a footer.
            Some(Kind::Disk("vpc")) => {
                last.data.truncate(last.data.len().saturating_sub(TAIL));
                at = last.offset + last.data.len() as u64;
                shared.progress.say("reading standard input as a VHD image");
            }
            Some(kind) => return Err(format::refuse_stream(kind).into()),
        }
        begin(last)?;
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("copy")??;
    }
    if at < size {
        shared.write_zeroes(at, size - at).await?;
    }
    shared.target.sync().await?;
    Ok(at)
}

/// Writes all of `source` to `output`, in order.
pub(super) async fn export(
    shared: &Arc<Shared>,
    source: &Endpoint,
    mut output: impl AsyncWrite + Unpin,
) -> Result<()> {
    let size = source.size();
    shared.progress.begin(size, 0);
    let mut planner = Planner::new(source.clone(), 0, size);
    let mut ahead: VecDeque<(Piece, Reading)> = VecDeque::new();
    let mut more = true;
    loop {
        while more && ahead.len() < AHEAD {
            let Some(piece) = planner.next().await? else {
                more = false;
                break;
            };
            let reading = (!piece.zero).then(|| {
                let (source, buffer) = (source.clone(), shared.buffer(piece.len));
                tokio::spawn(async move { source.read(piece.offset, buffer).await })
            });
            ahead.push_back((piece, Reading(reading)));
        }
        let Some((piece, mut reading)) = ahead.pop_front() else { break };
        match reading.0.take() {
            Some(reading) => {
                let data = reading.await.context("copy")??;
                output.write_all(&data).await.context("write to standard output")?;
                shared.progress.carry(piece.len);
                shared.give_back(data);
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
        shared.progress.advance(piece.len);
    }
    output.flush().await.context("write to standard output")
}

/// An in-flight read that is aborted on drop.
struct Reading(Option<JoinHandle<Result<Vec<u8>>>>);

impl Drop for Reading {
    fn drop(&mut self) {
        if let Some(reading) = &self.0 {
            reading.abort();
        }
    }
}
