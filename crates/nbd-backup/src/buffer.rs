//! Memory for downloads that returns to the system when it is dropped.
//!
//! The allocator keeps freed memory for each thread. With many threads that may block, that would
//! double the memory of a restore.

use bytes::Bytes;
use memmap2::MmapMut;

use crate::limits::MAPPING_BYTES_MIN;

/// Lets `fill` write into `len` zeroes. Returns the bytes, and the result of `fill`.
pub(crate) fn filled<T>(len: usize, fill: impl FnOnce(&mut [u8]) -> T) -> (Bytes, T) {
    if len >= MAPPING_BYTES_MIN
        && let Ok(mut mapping) = MmapMut::map_anon(len)
    {
        let result = fill(&mut mapping);
        return (Bytes::from_owner(mapping), result);
    }
    let mut bytes = vec![0; len];
    let result = fill(&mut bytes);
    (bytes.into(), result)
}
