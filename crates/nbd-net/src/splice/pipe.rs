//! Pipes, by which the kernel moves bytes from one socket to another.
//!
//! A direction holds a pipe only while it has bytes to forward. Idle clients thus do not use up the
//! per-user limit on pipe memory (16,384 pages for unprivileged processes).

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::net::TcpStream;

/// Requested pipe capacity, which bounds the bytes buffered per direction outside the sockets. If
/// the kernel refuses, the pipe keeps its default size.
pub(super) const PIPE_BYTES: usize = 256 << 10;

/// Maximum empty pipes kept for reuse. Each costs two descriptors and a few KiB. Creating one takes
/// about 10 us.
const IDLE_MAX: usize = 64;

const FLAGS: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);

/// A pool of empty pipes for all connections. Clones share the pool.
#[derive(Debug, Clone, Default)]
pub struct Pipes {
    idle: Arc<Mutex<Vec<Pipe>>>,
}

/// A pipe that is filled only when empty. `WouldBlock` then always means that the source has no
/// data, never that the pipe is full.
#[derive(Debug)]
pub(super) struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    /// Bytes currently in the pipe.
    held: usize,
}

impl Pipes {
    /// Takes an empty pipe from the pool, or creates one.
    pub(super) fn take(&self) -> io::Result<Pipe> {
        match self.idle.lock().pop() {
            Some(pipe) => Ok(pipe),
            None => Pipe::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn idle_count(&self) -> usize {
        self.idle.lock().len()
    }

    /// Returns a pipe to the pool. Closes a non-empty pipe, so that its bytes reach no other
    /// client.
    pub(super) fn release(&self, pipe: Pipe) {
        let mut idle = self.idle.lock();
        if pipe.is_empty() && idle.len() < IDLE_MAX {
            idle.push(pipe);
        }
    }
}

impl Pipe {
    fn new() -> io::Result<Self> {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        // A smaller pipe works as well, with more calls.
        let _ = fcntl_setpipe_size(&write, PIPE_BYTES);
        Ok(Self { read, write, held: 0 })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.held == 0
    }

    /// Splices as many bytes as fit from `from` into the pipe. Returns 0 at EOF.
    ///
    /// # Errors
    /// `WouldBlock`: nothing was received.
    ///
    /// # Panics
    /// If the pipe is not empty.
    pub(super) fn fill(&mut self, from: &TcpStream) -> io::Result<usize> {
        assert!(self.is_empty(), "a pipe is emptied before it is filled again");
        self.held = splice(from, None, &self.write, None, PIPE_BYTES, FLAGS)?;
        Ok(self.held)
    }

    /// Splices as many bytes from the pipe as `to` accepts.
    ///
    /// # Errors
    /// `WouldBlock`: the send buffer is full.
    ///
    /// # Panics
    /// If the pipe is empty.
    pub(super) fn drain(&mut self, to: &TcpStream) -> io::Result<usize> {
        assert!(!self.is_empty(), "cannot drain an empty pipe");
        let moved = splice(&self.read, None, to, None, self.held, FLAGS)?;
        if moved == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.held -= moved;
        Ok(moved)
    }

    /// Empties the pipe and appends its bytes to `into`.
    pub(super) fn read_out(&mut self, into: &mut BytesMut) -> io::Result<()> {
        let before = into.len();
        into.resize(before + self.held, 0);
        let mut at = before;
        while self.held > 0 {
            let read = rustix::io::read(&self.read, &mut into[at..])?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            at += read;
            self.held -= read;
        }
        Ok(())
    }
}
