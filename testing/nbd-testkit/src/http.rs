//! A minimal HTTP client for probes, metrics and the control API.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Socket timeout. Longer than every deadline of the servers under test.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// Header names in lower case, with their values.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    /// The value of a header. `name` must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// The body as JSON.
    ///
    /// # Panics
    /// If the body is not valid JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{self:?} is not JSON: {e}"))
    }
}

/// Gets `path` from the server at `address`, over a new connection.
///
/// # Errors
/// If the connection fails, the server is silent for 30 s, or the response is not HTTP.
pub fn get(address: impl ToSocketAddrs, path: &str) -> io::Result<Response> {
    get_within(TIMEOUT, address, path)
}

/// Like [`get`], for a server that may be stalled. `timeout` applies to each socket operation.
///
/// # Errors
/// As [`get`].
pub fn get_within(
    timeout: Duration,
    address: impl ToSocketAddrs,
    path: &str,
) -> io::Result<Response> {
    request_within(timeout, address, "GET", path, &[], b"")
}

/// Sends a request to the server at `address`, over a new connection. Adds `Content-Length` if the
/// body is not empty.
///
/// # Errors
/// As [`get`].
pub fn request(
    address: impl ToSocketAddrs,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    request_within(TIMEOUT, address, method, path, headers, body)
}

fn request_within(
    timeout: Duration,
    address: impl ToSocketAddrs,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    exchange(stream, method, path, headers, body)
}

/// Like [`request`], over an open connection.
///
/// # Errors
/// As [`get`].
pub fn exchange(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    // HTTP/1.0 has no chunked encoding, so the body ends when the connection closes.
    let mut head = format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\n");
    for (name, value) in headers {
        let _ = write!(head, "{name}: {value}\r\n");
    }
    if !body.is_empty() {
        let _ = write!(head, "Content-Length: {}\r\n", body.len());
    }
    stream.write_all((head + "\r\n").as_bytes())?;
    // A server that rejects the request may reply and close before it has read the body.
    let sent = stream.write_all(body);
    let mut answer = String::new();
    match stream.read_to_string(&mut answer) {
        Err(error) if answer.is_empty() => return sent.and(Err(error)),
        _ => {}
    }
    parse(&answer).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, answer))
}

fn parse(answer: &str) -> Option<Response> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.to_ascii_lowercase(), value.trim().to_owned()))
    };
    let headers = head.lines().skip(1).filter_map(header).collect();
    Some(Response { status, headers, body: body.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let answer = "HTTP/1.0 503 Service Unavailable\r\ncontent-length: 9\r\n\r\n{\"a\": 1}\n";
        let response = parse(answer).unwrap();
        assert_eq!(response.status, 503);
        assert_eq!(response.header("content-length"), Some("9"));
        assert_eq!(response.json()["a"], 1);
        assert_eq!(parse("NBDMAGIC"), None);
    }
}
