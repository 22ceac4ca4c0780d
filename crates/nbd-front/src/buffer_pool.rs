//! Reuses the buffers of large reads, which saves allocating and zeroing them.
//!
//! A reused buffer still holds an earlier read, possibly of another volume. Its user must overwrite
//! every byte before it sends any.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::limits::{SPARE_BUFFERS_MAX, SPARE_BYTES_MAX};

/// Gives all its users the same [`BufferPool`]. The pool is freed when its last user is gone.
#[derive(Debug, Default)]
pub struct SharedBufferPool(Mutex<Weak<Mutex<Spares>>>);

impl SharedBufferPool {
    /// The pool of the current users, or an empty one.
    #[must_use]
    pub fn join(&self) -> BufferPool {
        let mut current = self.0.lock();
        let spares = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&spares);
        BufferPool(spares)
    }
}

/// Keeps a bounded number of unused buffers. Clones share them.
#[derive(Debug, Clone)]
pub struct BufferPool(Arc<Mutex<Spares>>);

impl BufferPool {
    /// A buffer of `len` bytes with unspecified content.
    ///
    /// Only a buffer of exactly this length is reused. A longer one would hold more memory than the
    /// byte budget has granted.
    #[must_use]
    pub fn take(&self, len: usize) -> PooledBuffer {
        let spare = self.0.lock().take(len);
        PooledBuffer { bytes: spare.unwrap_or_else(|| vec![0; len]), pool: self.clone() }
    }
}

/// A buffer that returns to its pool when dropped.
pub struct PooledBuffer {
    bytes: Vec<u8>,
    pool: BufferPool,
}

impl PooledBuffer {
    /// Shares the buffer. It returns to its pool when the last reference is dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsMut<[u8]> for PooledBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        // Free these after the lock is released, because freeing can take a system call.
        let _evicted = self.pool.0.lock().put(std::mem::take(&mut self.bytes));
    }
}

impl fmt::Debug for PooledBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PooledBuffer({} bytes)", self.bytes.len())
    }
}

#[derive(Default)]
struct Spares {
    /// Oldest first.
    buffers: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Spares {
    /// Prefers the newest buffer, which is most likely still in the CPU cache.
    fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        let at = self.buffers.iter().rposition(|buffer| buffer.len() == len)?;
        self.bytes -= len;
        self.buffers.remove(at)
    }

    /// Returns the oldest buffers that no longer fit.
    fn put(&mut self, buffer: Vec<u8>) -> Vec<Vec<u8>> {
        self.bytes += buffer.len();
        self.buffers.push_back(buffer);
        let mut evicted = Vec::new();
        while (self.bytes > SPARE_BYTES_MAX || self.buffers.len() > SPARE_BUFFERS_MAX)
            && let Some(oldest) = self.buffers.pop_front()
        {
            self.bytes -= oldest.len();
            evicted.push(oldest);
        }
        evicted
    }
}

impl fmt::Debug for Spares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Spares({} bytes)", self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(pool: &BufferPool, len: usize) -> PooledBuffer {
        let mut buffer = pool.take(len);
        buffer.as_mut().fill(7);
        buffer
    }

    fn is_reused(pool: &BufferPool, len: usize) -> bool {
        pool.take(len).as_ref()[0] == 7
    }

    #[test]
    fn a_buffer_is_reused_after_its_last_reference_and_only_for_its_length() {
        let pool = SharedBufferPool::default().join();
        let part = filled(&pool, 1000).freeze().slice(10..20);
        assert!(!is_reused(&pool, 1000));
        drop(part);
        assert!(!is_reused(&pool, 999) && !is_reused(&pool, 1001));
        assert!(is_reused(&pool, 1000));
    }

    #[test]
    fn spare_buffers_are_bounded_in_bytes_and_in_number() {
        for (len, kept) in [(SPARE_BYTES_MAX / 4, 4), (1, SPARE_BUFFERS_MAX)] {
            let pool = SharedBufferPool::default().join();
            drop((0..2 * kept).map(|_| filled(&pool, len)).collect::<Vec<_>>());
            let spares = pool.0.lock();
            assert_eq!((spares.buffers.len(), spares.bytes), (kept, kept * len));
        }
    }

    #[test]
    fn the_pool_is_freed_with_its_last_user() {
        let shared = SharedBufferPool::default();
        let (first, second) = (shared.join(), shared.join());
        drop((filled(&first, 1000), first));
        assert!(is_reused(&second, 1000));
        drop(second);
        assert!(!is_reused(&shared.join(), 1000));
    }
}
