//! Tells whether the peer of a socket has closed it, without reading and without waiting.

use std::io;
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;

/// Whether the runtime has seen EOF or a reset. Costs one atomic load.
#[must_use]
pub fn is_reported(stream: &TcpStream) -> bool {
    // `PRIORITY` only serves to report the peer's EOF.
    stream.try_io(Interest::PRIORITY, || Ok(())).is_ok()
}

/// Asks the kernel for EOF (`READ_CLOSED`) or a reset (`ERROR`). After a pause, the runtime can run
/// tasks and timers before it collects socket events.
///
/// # Errors
/// The kernel lacks memory.
pub fn ask_kernel(stream: &impl AsFd) -> io::Result<Ready> {
    let mut fds = [PollFd::new(stream, PollFlags::RDHUP)];
    retry_on_intr(|| poll(&mut fds, Some(&Timespec::default())))?;
    let events = fds[0].revents();
    Ok(if events.intersects(PollFlags::ERR | PollFlags::HUP) {
        Ready::ERROR
    } else if events.contains(PollFlags::RDHUP) {
        Ready::READ_CLOSED
    } else {
        Ready::EMPTY
    })
}
