//! The bytes that have arrived from a socket, and those that wait for it.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::buf::Limit;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::limits::{INPUT_BYTES, WRITE_SLICES_MAX};

/// Each payload gets a buffer of its own size, so that it keeps no other bytes in memory.
#[derive(Debug, Default)]
pub(crate) struct Input {
    pub(crate) buffer: BytesMut,
    /// A payload that lacks bytes, and its full length.
    payload: Option<(BytesMut, usize)>,
}

/// Buffers in the order of their sending. Each has an amount that its end releases.
#[derive(Debug, Default)]
pub(crate) struct Output(VecDeque<(Bytes, u64)>);

impl Input {
    pub(crate) fn starting_with(buffer: BytesMut) -> Self {
        Self { buffer, payload: None }
    }

    /// Where the next read goes. Never empty.
    pub(crate) fn space(&mut self) -> Limit<&mut BytesMut> {
        match &mut self.payload {
            Some((payload, len)) if payload.len() < *len && self.buffer.is_empty() => {
                let missing = *len - payload.len();
                payload.limit(missing)
            }
            _ => {
                self.buffer.reserve(INPUT_BYTES);
                (&mut self.buffer).limit(INPUT_BYTES)
            }
        }
    }

    /// The next `len` bytes, once all have arrived. The caller has checked `len` against a limit,
    /// and repeats the call until it succeeds.
    pub(crate) fn take(&mut self, len: usize) -> Option<Bytes> {
        let (payload, _) = self.payload.get_or_insert_with(|| (BytesMut::with_capacity(len), len));
        let count = self.buffer.len().min(len - payload.len());
        payload.extend_from_slice(&self.buffer[..count]);
        self.buffer.advance(count);
        self.payload.take_if(|(payload, _)| payload.len() == len).map(|it| it.0.freeze())
    }
}

impl Output {
    pub(crate) fn push(&mut self, bytes: Bytes, releases: u64) {
        if !bytes.is_empty() {
            self.0.push_back((bytes, releases));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes until the socket is full. Returns the sum that the written buffers release.
    pub(crate) fn write(
        &mut self,
        try_write: impl Fn(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<u64> {
        let mut released = 0;
        while !self.0.is_empty() {
            let mut slices = [IoSlice::new(&[]); WRITE_SLICES_MAX];
            let buffers = slices.iter_mut().zip(&self.0);
            let count = buffers.map(|(slice, (bytes, _))| *slice = IoSlice::new(bytes)).count();
            let mut written = match try_write(&slices[..count]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                written => written?,
            };
            while let Some((bytes, releases)) = self.0.pop_front_if(|it| it.0.len() <= written) {
                written -= bytes.len();
                released += releases;
            }
            self.0.iter_mut().take(1).for_each(|(bytes, _)| bytes.advance(written));
        }
        Ok(released)
    }
}
