//! An HTTP server with prepared replies, also such as only a proxy or a crash would cause.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::{Value, json};

use crate::free_port;

/// The whole answer to one request. An empty text only closes the connection.
#[derive(Debug, Clone, Default)]
pub struct ScriptedReply(pub String);

/// Gives each request the next reply, and refuses connections after the last one.
#[derive(Debug)]
pub struct ScriptedServer {
    pub url: String,
    requests: Receiver<String>,
}

impl ScriptedReply {
    pub fn new(status: u16, body: &str) -> Self {
        let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
        Self(format!("HTTP/1.1 {status} Scripted\r\n{headers}\r\n\r\n{body}"))
    }

    pub fn ok(body: &Value) -> Self {
        Self::new(200, &body.to_string())
    }

    /// An error of the control API, such as `problem(404, "not-found")`. Its detail is `kind`.
    pub fn problem(status: u16, kind: &str) -> Self {
        let path = format!("/problems/{kind}");
        let body = json!({"type": path, "title": "Problem", "status": status, "detail": kind});
        Self::new(status, &body.to_string())
    }
}

impl ScriptedServer {
    /// # Panics
    /// If the system refuses a socket.
    pub fn start(replies: impl IntoIterator<Item = ScriptedReply>) -> Self {
        let port = free_port();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("listen");
        let replies = Vec::from_iter(replies);
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || -> io::Result<()> {
            for reply in replies {
                let (mut stream, _) = listener.accept()?;
                // The test may have ended.
                let _ = sender.send(read_request(&stream)?);
                stream.write_all(reply.0.as_bytes())?;
            }
            Ok(())
        });
        Self { url: format!("http://127.0.0.1:{port}"), requests }
    }

    /// The text of each request since the previous call, with its headers and body.
    pub fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn read_request(stream: &TcpStream) -> io::Result<String> {
    let mut reader = BufReader::new(stream);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && reader.read_line(&mut request)? > 0 {}
    let length = |line: &str| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok();
    let body_bytes = request.lines().find_map(length).unwrap_or(0);
    reader.take(body_bytes).read_to_string(&mut request)?;
    Ok(request)
}
