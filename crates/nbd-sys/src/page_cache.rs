//! Tells whether a range of a file is in the page cache, and starts no I/O.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// `cachestat` has this number on all architectures. The crate `libc` lacks it on most.
const SYS_CACHESTAT: libc::c_long = 451;

/// Whether the page cache has all pages of the range. A page that is still being read counts too.
///
/// # Errors
/// The kernel is older than 6.5, or a seccomp filter forbids the call.
pub fn holds(file: &File, offset: u64, len: u64) -> io::Result<bool> {
    // To the kernel, a length of zero means the rest of the file.
    let range: [u64; 2] = [offset, len.max(1)];
    let mut counts = [0_u64; 5];
    // SAFETY: The arrays have the layouts of `cachestat_range` and `cachestat`, and outlive the
    // call.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: This call has no preconditions.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let page = u64::try_from(page).map_err(io::Error::other)?;
    let [cached, ..] = counts;
    Ok(cached >= offset.saturating_add(range[1]).div_ceil(page) - offset / page)
}
