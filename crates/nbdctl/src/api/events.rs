//! Watches an operation through server-sent events, and reconnects if the stream breaks.

use std::io::{self, BufRead, BufReader, Read};
use std::thread;
use std::time::{Duration, Instant};

use nbd_api::{Operation, OperationState};
use nbd_api_client::{Unreadable, requests};
use serde::de::DeserializeOwned;

use super::client::Client;
use super::explain;
use crate::failure::{Failure, UNAVAILABLE};

/// Maximum size of a line or an event. Far exceeds the JSON of an operation.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// An update on a watched operation.
#[derive(Debug)]
pub(crate) enum WatchEvent<'a> {
    /// The new state of the operation, parsed and as JSON.
    Changed(&'a Operation, &'a str),
    /// The state is temporarily unavailable.
    Unknown(&'a Failure),
}

/// Delay before a broken stream is reopened.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// Reconnecting stops this long after the last event.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Calls `each` whenever the operation changes, and returns the final state.
    ///
    /// # Errors
    /// The operation does not exist, or no event arrives for a minute.
    pub(crate) fn watch(
        &self,
        id: &str,
        each: &mut dyn FnMut(WatchEvent<'_>) -> Result<(), Failure>,
    ) -> Result<Operation, Failure> {
        let url = requests::operation_events(id);
        let mut last_event_at = Instant::now();
        let mut seen = None;
        loop {
            let failure = match self.events(&url) {
                Ok(stream) => {
                    let mut events = EventParser::new(stream);
                    while let Ok(Some(ServerEvent { kind, data })) = events.next() {
                        last_event_at = Instant::now();
                        match kind.as_str() {
                            "operation" | "message" => {}
                            // The stream stays open, because the server keeps polling.
                            "problem" => {
                                let problem = explain::problem(self.settings(), &read(&data)?);
                                let failure = Failure::from(problem);
                                if failure.code() != UNAVAILABLE {
                                    return Err(failure);
                                }
                                each(WatchEvent::Unknown(&failure))?;
                                continue;
                            }
                            // A newer server may send other kinds of event.
                            _ => continue,
                        }
                        let operation: Operation = read(&data)?;
                        if seen.as_ref() != Some(&operation) {
                            each(WatchEvent::Changed(&operation, &data))?;
                        }
                        if operation.state != OperationState::Running {
                            return Ok(operation);
                        }
                        seen = Some(operation);
                    }
                    let message = format!("cannot get the state of {id}; it may still be running");
                    Failure::new(UNAVAILABLE, message)
                }
                Err(failure) if failure.code() != UNAVAILABLE => return Err(failure),
                Err(failure) => failure,
            };
            if seen.is_none() || last_event_at.elapsed() > RECONNECT_TIMEOUT {
                return Err(failure);
            }
            thread::sleep(RETRY_WAIT);
        }
    }
}

fn read<T: DeserializeOwned>(data: &str) -> Result<T, Failure> {
    serde_json::from_str(data).map_err(|_| Unreadable.into())
}

/// A server-sent event.
#[derive(Debug, PartialEq, Eq)]
struct ServerEvent {
    /// The event type. Defaults to `message`.
    kind: String,
    data: String,
}

/// A parser of server-sent events.
struct EventParser<R> {
    lines: BufReader<R>,
}

impl<R: Read> EventParser<R> {
    fn new(stream: R) -> Self {
        Self { lines: BufReader::new(stream) }
    }

    /// Returns the next event that has data, or `None` at the end of the stream.
    fn next(&mut self) -> io::Result<Option<ServerEvent>> {
        let (mut kind, mut data) = ("message".to_owned(), None::<String>);
        loop {
            let mut line = Vec::new();
            let count = (&mut self.lines).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
            if count == 0 {
                // Discard an incomplete event.
                return Ok(None);
            }
            if line.last() != Some(&b'\n') {
                return Err(io::Error::other("event stream line is incomplete or too long"));
            }
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_end_matches(['\n', '\r']);
            if line.is_empty() {
                if let Some(data) = data {
                    return Ok(Some(ServerEvent { kind, data }));
                }
                "message".clone_into(&mut kind);
                continue;
            }
            // Ignore keep-alive comments and event ids.
            if let Some(value) = line.strip_prefix("event:") {
                value.strip_prefix(' ').unwrap_or(value).clone_into(&mut kind);
            } else if let Some(value) = line.strip_prefix("data:") {
                let value = value.strip_prefix(' ').unwrap_or(value);
                let data = data.get_or_insert_default();
                if !data.is_empty() {
                    data.push('\n');
                }
                if (data.len() + value.len()) as u64 > LINE_BYTES_MAX {
                    return Err(io::Error::other("event is too large"));
                }
                data.push_str(value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(stream: &str) -> Vec<(String, String)> {
        let mut events = EventParser::new(stream.as_bytes());
        let event = |ServerEvent { kind, data }| (kind, data);
        std::iter::from_fn(|| events.next().unwrap().map(event)).collect()
    }

    fn owned<const N: usize>(events: [(&str, &str); N]) -> [(String, String); N] {
        events.map(|(kind, data)| (kind.to_owned(), data.to_owned()))
    }

    #[test]
    fn events_come_one_by_one() {
        let stream = ": hello\n\nevent: operation\ndata: {\"a\":1}\n\ndata:x\r\ndata: y\r\n\r\n";
        let events = [("operation", "{\"a\":1}"), ("message", "x\ny")];
        assert_eq!(all(stream), owned(events));
    }

    #[test]
    fn incomplete_events_are_discarded() {
        assert_eq!(all("data: 1\n\ndata: 2\n"), owned([("message", "1")]));
        assert!(EventParser::new(&b"data: 2"[..]).next().is_err());
        assert_eq!(all(":\n\nevent: empty\n\n"), []);
    }

    #[test]
    fn line_length_is_limited() {
        let endless = BufReader::new(io::repeat(b'x'));
        assert!(EventParser::new(endless).next().is_err());
    }
}
