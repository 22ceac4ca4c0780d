//! A gRPC client that only puts small values, over one connection.
//!
//! fio has no engine for etcd, and etcd's JSON gateway would cost the server more CPU time than
//! gRPC does. This client writes the HTTP/2 frames itself (RFC 9113), so it compiles quickly.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use crate::fio::{Job, Transferred};
use crate::server::VOLUME_BYTES;

const VALUE_BYTES: usize = 4096;

/// Longer than etcd's own timeout for a request.
const TIMEOUT: Duration = Duration::from_secs(30);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The initial flow-control window of a connection.
const WINDOW_BYTES: usize = 65_535;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// Frame flags.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

struct Connection {
    socket: BufReader<TcpStream>,
    /// Frames that have not been sent yet.
    output: Vec<u8>,
    /// Bytes of DATA frames that the server still accepts.
    window: usize,
    /// The start of each put that has no response yet, by stream.
    in_flight: HashMap<u32, Instant>,
    latencies: Vec<Duration>,
}

/// Keeps `job.depth` puts in flight for `job.seconds`. The keys are the blocks of one volume.
pub(super) fn put_randomly(port: u16, job: &Job) -> Result<Transferred> {
    let mut connection = Connection::open(port)?;
    let (headers, keys) = (headers(), RandomState::new());
    let (started, mut stream) = (Instant::now(), 1);
    let has_time = || started.elapsed().as_secs() < job.seconds.into();
    while has_time() || !connection.in_flight.is_empty() {
        while has_time() && connection.in_flight.len() < job.depth as usize {
            let request = put_request(keys.hash_one(stream) % (VOLUME_BYTES / VALUE_BYTES as u64));
            let Some(window) = connection.window.checked_sub(request.len()) else { break };
            connection.window = window;
            connection.queue(HEADERS, END_HEADERS, stream, &headers)?;
            connection.queue(DATA, END_STREAM, stream, &request)?;
            connection.in_flight.insert(stream, Instant::now());
            stream += 2;
        }
        if !has_time() && connection.in_flight.is_empty() {
            break;
        }
        connection.exchange()?;
    }
    let (seconds, mut latencies) = (started.elapsed().as_secs_f64(), connection.latencies);
    ensure!(!latencies.is_empty(), "no put was answered");
    latencies.sort_unstable();
    let ms = |permille: usize| latencies[latencies.len() * permille / 1000].as_secs_f64() * 1e3;
    let bytes = (latencies.len() * VALUE_BYTES) as f64;
    Ok(Transferred { bytes, bytes_per_second: bytes / seconds, p50_ms: ms(500), p999_ms: ms(999) })
}

impl Connection {
    fn open(port: u16) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let mut connection = Self {
            socket: BufReader::new(socket),
            output: PREFACE.to_vec(),
            window: WINDOW_BYTES,
            in_flight: HashMap::new(),
            latencies: Vec::new(),
        };
        connection.queue(SETTINGS, 0, 0, &[])?;
        // This window is enough for 20 million responses.
        connection.queue(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes())?;
        Ok(connection)
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Result<()> {
        self.output.extend_from_slice(&u32::try_from(payload.len())?.to_be_bytes()[1..]);
        self.output.extend_from_slice(&[kind, flags]);
        self.output.extend_from_slice(&stream.to_be_bytes());
        self.output.extend_from_slice(payload);
        Ok(())
    }

    /// Sends the queued frames. Then handles the frames that have arrived, and at least one.
    fn exchange(&mut self) -> Result<()> {
        self.socket.get_mut().write_all(&self.output)?;
        self.output.clear();
        self.receive()?;
        while !self.socket.buffer().is_empty() {
            self.receive()?;
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<()> {
        let mut header = [0; 9];
        self.socket.read_exact(&mut header).context("read a frame")?;
        let [l0, l1, l2, kind, flags, stream @ ..] = header;
        let stream = u32::from_be_bytes(stream);
        let mut payload = vec![0; u32::from_be_bytes([0, l0, l1, l2]) as usize];
        self.socket.read_exact(&mut payload).context("read a frame")?;
        match kind {
            // Only a successful call has a response message. A failed call has only headers.
            DATA => self.latencies.extend(self.in_flight.remove(&stream).map(|at| at.elapsed())),
            HEADERS | RST_STREAM if kind == RST_STREAM || flags & END_STREAM != 0 => {
                ensure!(!self.in_flight.contains_key(&stream), "the server refused a put");
            }
            SETTINGS if flags & ACK == 0 => self.queue(SETTINGS, ACK, 0, &[])?,
            PING if flags & ACK == 0 => self.queue(PING, ACK, 0, &payload)?,
            WINDOW_UPDATE if stream == 0 => {
                self.window += u32::from_be_bytes(payload[..].try_into()?) as usize;
            }
            GOAWAY => bail!("the server closed the connection"),
            _ => {}
        }
        Ok(())
    }
}

/// The headers of a put, as HPACK literals without compression.
fn headers() -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/etcdserverpb.KV/Put"),
        (":authority", "127.0.0.1"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            // A length below 127 takes one byte.
            block.push(text.len().to_le_bytes()[0]);
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}

/// A `PutRequest` with the prefix of a gRPC message.
fn put_request(key: u64) -> Vec<u8> {
    // The message is not compressed, and has 0x100d bytes. Its field 1 has 8 bytes.
    let before_key = [0, 0, 0, 0x10, 0x0d, 0x0a, 8];
    // Field 2 has 4096 bytes.
    let before_value = [0x12, 0x80, 0x20];
    [&before_key[..], &key.to_be_bytes(), &before_value, &[0xa5; VALUE_BYTES]].concat()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    #[test]
    fn a_refused_put_is_an_error_and_not_a_fast_write() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            socket.write_all(&[0, 0, 0, HEADERS, END_HEADERS | END_STREAM, 0, 0, 0, 1]).unwrap();
            socket.read_to_end(&mut Vec::new()).unwrap();
        });
        let job = Job { name: "", rw: "randwrite", block_kib: 4, depth: 1, seconds: 60 };
        assert_eq!(put_randomly(port, &job).unwrap_err().to_string(), "the server refused a put");
        server.join().unwrap();
    }
}
