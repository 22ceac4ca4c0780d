//! Lets a load close the connection of one of its threads.

use std::net::{Shutdown, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A second handle to a thread's socket. Works even while the thread is blocked on a reply.
#[derive(Debug, Default)]
pub(super) struct ConnectionHandle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// `None` while there is no connection.
    stream: Option<TcpStream>,
    closed: bool,
}

impl ConnectionHandle {
    /// Registers the thread's new connection.
    pub(super) fn open(&self, stream: Option<TcpStream>) {
        *self.state() = State { stream, closed: false };
    }

    /// Closes the connection, if there is one: the thread's next step fails.
    pub(super) fn close(&self) {
        let mut state = self.state();
        if let Some(stream) = state.stream.take() {
            state.closed = true;
            // The other end may have closed it.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Whether [`Self::close`] closed the connection.
    pub(super) fn is_closed(&self) -> bool {
        self.state().closed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
