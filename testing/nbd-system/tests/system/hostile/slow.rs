//! Many slow clients at once, driven by one thread.

use std::io::{ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::read_some;

/// The expected final state of a slow client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedState {
    /// Disconnected at the handshake timeout, and no earlier.
    Dropped,
    /// Attached and still connected.
    Attached,
    /// Disconnected at any time.
    Closed,
}

#[derive(Debug)]
struct SlowClient {
    stream: TcpStream,
    /// The bytes left to send, in reverse order.
    script: Vec<u8>,
    received: usize,
    expected: ExpectedState,
    /// When the server closed the connection, relative to the start.
    closed: Option<Duration>,
}

/// Slow clients, connected at about the same time.
#[derive(Debug)]
pub(crate) struct SlowClients {
    address: (&'static str, u16),
    started: Instant,
    clients: Vec<SlowClient>,
}

impl SlowClients {
    pub(crate) fn new(address: (&'static str, u16)) -> Self {
        Self { address, started: Instant::now(), clients: Vec::new() }
    }

    /// Adds clients that will send `script` a byte at a time, and then nothing.
    pub(crate) fn join(&mut self, count: usize, script: &[u8], expected: ExpectedState) {
        for _ in 0..count {
            let stream = TcpStream::connect(self.address).expect("the server accepts connections");
            stream.set_nodelay(true).expect("set TCP_NODELAY");
            stream.set_nonblocking(true).expect("make a socket non-blocking");
            let script = script.iter().rev().copied().collect();
            self.clients.push(SlowClient { stream, script, received: 0, expected, closed: None });
        }
    }

    /// Adds clients that immediately shut down their sending side.
    pub(crate) fn half_close(&mut self, count: usize) {
        let start = self.clients.len();
        self.join(count, &[], ExpectedState::Closed);
        for client in &self.clients[start..] {
            client.stream.shutdown(Shutdown::Write).expect("shut down one direction");
        }
    }

    /// Sends one byte per `pace` from every client, then checks their final states. Timeouts must
    /// occur at `deadline`, within a margin for a busy machine.
    pub(crate) fn run(&mut self, pace: Duration, deadline: Duration) {
        let (early, late) = (deadline - deadline / 10, deadline + deadline / 2);
        while self.started.elapsed() < late {
            let started = self.started;
            self.clients.iter_mut().for_each(|client| client.step(started));
            if self.clients.iter().all(|client| client.is_done(early, started)) {
                break;
            }
            thread::sleep(pace);
        }
        for client in &self.clients {
            match client.expected {
                ExpectedState::Attached => {
                    assert_eq!(client.closed, None, "a slow but timely client was dropped");
                    // The greeting and the answer to NBD_OPT_EXPORT_NAME.
                    assert_eq!(
                        client.received,
                        18 + 10,
                        "a slow but timely client was not attached"
                    );
                }
                ExpectedState::Closed => {
                    assert!(client.closed.is_some(), "a half-closed client was kept")
                }
                ExpectedState::Dropped => {
                    let closed =
                        client.closed.unwrap_or_else(|| panic!("never dropped: {client:?}"));
                    assert!(closed >= early && closed < late, "dropped after {closed:?}");
                }
            }
        }
    }
}

impl SlowClient {
    fn is_done(&self, early: Duration, started: Instant) -> bool {
        match self.expected {
            ExpectedState::Attached => started.elapsed() > early,
            ExpectedState::Dropped | ExpectedState::Closed => self.closed.is_some(),
        }
    }

    fn step(&mut self, started: Instant) {
        if self.closed.is_some() {
            return;
        }
        let sent = match self.script.pop() {
            Some(byte) => self.stream.write_all(&[byte]),
            None => Ok(()),
        };
        let mut buffer = [0; 1024];
        match read_some(&mut self.stream, &mut buffer) {
            Ok(0) => self.closed = Some(started.elapsed()),
            Ok(count) => self.received += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock && sent.is_ok() => {}
            Err(_) => self.closed = Some(started.elapsed()),
        }
    }
}
