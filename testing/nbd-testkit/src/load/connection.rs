//! The connection of a thread, as its owner can close it from outside.

use std::net::{Shutdown, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// One thread's connection. Its thread may be waiting for an answer.
#[derive(Debug, Default)]
pub(super) struct Line(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// `None` while there is no connection.
    stream: Option<TcpStream>,
    closed: bool,
}

impl Line {
    /// The thread is attached over this connection.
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

    /// Whether the connection was closed from here.
    pub(super) fn is_closed(&self) -> bool {
        self.state().closed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
