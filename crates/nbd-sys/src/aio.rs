//! Submits many disk writes with one system call, through Linux native AIO.
//!
//! The writes then share their context switches and interrupts. `io_uring` would do the same, but
//! Docker forbids it by default.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use libc::{c_long, c_ulong};

/// Maximum number of writes in one call. Each context takes this many from `fs.aio-max-nr`.
pub const WRITES_MAX: usize = 64;

/// `IOCB_CMD_PWRITE` in `linux/aio_abi.h`.
const PWRITE: u16 = 1;

/// `struct iocb` in `linux/aio_abi.h`.
#[derive(Default)]
#[repr(C)]
struct Request {
    /// Returned in [`Completion::data`].
    data: u64,
    key_and_write_flags: [u32; 2],
    opcode: u16,
    priority: i16,
    fd: i32,
    buffer: u64,
    bytes: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    event_fd: u32,
}

/// `struct io_event` in `linux/aio_abi.h`.
#[derive(Clone, Default)]
#[repr(C)]
struct Completion {
    data: u64,
    request: u64,
    /// The number of bytes written, or a negative error number.
    result: i64,
    secondary_result: i64,
}

const _: () = assert!(size_of::<Request>() == 64 && size_of::<Completion>() == 32);

/// An AIO context. No write is in flight between two calls.
#[derive(Debug)]
pub struct Context {
    id: c_ulong,
}

impl Context {
    /// Creates a context. Keep it, because dropping a context takes tens of milliseconds.
    ///
    /// # Errors
    /// The kernel lacks AIO, a filter forbids it, or `fs.aio-max-nr` is used up.
    pub fn new() -> io::Result<Self> {
        let mut id: c_ulong = 0;
        // SAFETY: the kernel writes only to `id`.
        check(unsafe { libc::syscall(libc::SYS_io_setup, WRITES_MAX, &raw mut id) })?;
        let context = Self { id };
        // A filter must not refuse this call for the first time while writes are in flight.
        context.wait(&mut [])?;
        Ok(context)
    }

    /// Writes each buffer at its offset, and waits for all writes. They run concurrently only if
    /// `file` was opened with `O_DIRECT`.
    ///
    /// Returns the result of each write, as `pwrite` would. A write that the kernel did not accept
    /// has the result `Ok(0)`.
    ///
    /// # Panics
    /// Panics if there are more than [`WRITES_MAX`] writes.
    pub fn write(
        &mut self,
        file: BorrowedFd<'_>,
        writes: &[(u64, &[u8])],
    ) -> Vec<io::Result<usize>> {
        assert!(writes.len() <= WRITES_MAX, "too many writes for one AIO context");
        let request = |(data, &(offset, bytes)): (u64, &(u64, &[u8]))| Request {
            data,
            opcode: PWRITE,
            fd: file.as_raw_fd(),
            buffer: bytes.as_ptr().expose_provenance() as u64,
            bytes: bytes.len() as u64,
            offset,
            ..Request::default()
        };
        let mut requests: Vec<_> = (0..).zip(writes).map(request).collect();
        let list: Vec<_> = requests.iter_mut().map(ptr::from_mut).collect();
        let mut completions = vec![Completion::default(); writes.len()];
        // SAFETY: `list` points to valid requests. Their buffers stay borrowed until `wait_for_all`
        // has seen each accepted write complete.
        let accepted =
            unsafe { libc::syscall(libc::SYS_io_submit, self.id, list.len(), list.as_ptr()) };
        completions.truncate(check(accepted).unwrap_or(0));
        self.wait_for_all(&mut completions);
        let mut results: Vec<_> = writes.iter().map(|_| Ok(0)).collect();
        for Completion { data, result, .. } in completions {
            results[data as usize] =
                usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result as i32));
        }
        results
    }

    fn wait_for_all(&self, mut completions: &mut [Completion]) {
        while !completions.is_empty() {
            match self.wait(completions) {
                Ok(count) => completions = &mut completions[count..],
                Err(error) => {
                    // Returning or unwinding would free buffers that the disk is still reading.
                    let message = format!("cannot wait for disk writes: {error}; aborting\n");
                    _ = io::Write::write_all(&mut io::stderr(), message.as_bytes());
                    std::process::abort();
                }
            }
        }
    }

    /// Waits until `completions` is full or a signal arrives. Returns the number of completions.
    fn wait(&self, completions: &mut [Completion]) -> io::Result<usize> {
        let (count, out) = (completions.len(), completions.as_mut_ptr());
        let no_timeout = ptr::null::<libc::timespec>();
        // SAFETY: the kernel writes at most `count` completions to `out`.
        let returned = unsafe {
            libc::syscall(libc::SYS_io_getevents, self.id, count, count, out, no_timeout)
        };
        match check(returned) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
            result => result,
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: this value owns the context, and no write is in flight.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.id) };
    }
}

/// Converts the return value of a system call.
fn check(returned: c_long) -> io::Result<usize> {
    usize::try_from(returned).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsFd;

    use tempfile::NamedTempFile;

    use super::*;

    fn counts(results: Vec<io::Result<usize>>) -> Vec<usize> {
        results.into_iter().map(Result::unwrap).collect()
    }

    #[test]
    fn a_context_serves_any_number_of_full_batches() {
        let (file, mut context) = (NamedTempFile::new().unwrap(), Context::new().unwrap());
        for round in 0..100_u8 {
            let bytes: Vec<_> = (round..).take(2 * WRITES_MAX).collect();
            let mut writes: Vec<_> = (0..).step_by(2).zip(bytes.chunks(2)).collect();
            writes.reverse();
            assert_eq!(counts(context.write(file.as_fd(), &writes)), [2; WRITES_MAX]);
            assert_eq!(fs::read(&file).unwrap(), bytes);
        }
    }

    #[test]
    fn writes_that_the_kernel_does_not_accept_write_nothing() {
        let (file, mut context) = (NamedTempFile::new().unwrap(), Context::new().unwrap());
        let writes: [(u64, &[u8]); 3] = [(0, b"one"), (u64::MAX, b"invalid"), (3, b"three")];
        assert_eq!(counts(context.write(file.as_fd(), &writes)), [3, 0, 0]);
        assert_eq!(counts(context.write(file.as_fd(), &writes[1..])), [0, 0]);
        assert_eq!(fs::read(&file).unwrap(), b"one");
    }

    #[test]
    fn a_failed_write_has_its_error() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let results = Context::new().unwrap().write(writer.as_fd(), &[(0, b"lost")]);
        assert_eq!(results[0].as_ref().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
