//! A connection: its handle, and the task that owns the socket.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use nbd_net::Connector;
use nbd_proto::constants::TransmissionFlags;
use nbd_proto::option::InfoRequests;
use nbd_proto::{
    Attached, ClientEvent, ClientGoal, ClientHandshake, ClientOptions, Command, Exchange,
    ExchangeEvent, ExportName, Extent, ReplyStyle, SuccessReply, encode_disconnect,
};
use nbd_tls::Tls;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::address::Address;
use crate::error::{ConnectError, ConnectionLost, Error};
use crate::limits::{
    CLOSE_TIMEOUT, CONNECT_TIMEOUT, INPUT_BYTES, REQUESTS_WAITING_MAX, WRITE_SLICES_MAX,
};
use crate::start_tls::{begin_handshake, send};

/// Handshake options and timeouts of a connection.
#[derive(Debug, Clone)]
pub struct Options {
    /// The reply style to request. The server may grant a simpler one. Default: extended.
    pub replies: ReplyStyle,
    /// Timeout for connecting and attaching the export. Default: [`CONNECT_TIMEOUT`].
    pub connect_timeout: Duration,
    /// The connection fails if no in-flight request makes progress for this long. The default of 30
    /// s exceeds a leader election, even under load.
    pub stall_timeout: Duration,
    /// The certificates for TLS. The connection then fails unless it is encrypted. Default: none.
    pub tls: Option<Tls>,
}

/// A connection to an export. Clones share the connection, which closes once the last clone is
/// dropped and all requests are answered.
#[derive(Debug, Clone)]
pub struct Connection {
    requests: mpsc::Sender<Request>,
    attached: Arc<Attached>,
    close_reason: Arc<OnceLock<Arc<ConnectionLost>>>,
}

#[derive(Debug)]
struct Request {
    command: Command,
    payload: Bytes,
    buffer: Vec<u8>,
    answer: Waiter,
}

type Waiter = oneshot::Sender<Result<SuccessReply, Error>>;

impl Default for Options {
    fn default() -> Self {
        Self {
            replies: ReplyStyle::Extended,
            connect_timeout: CONNECT_TIMEOUT,
            stall_timeout: Duration::from_secs(30),
            tls: None,
        }
    }
}

impl Connection {
    /// Connects, attaches `export`, and starts the connection's task on the runtime of the caller.
    ///
    /// # Errors
    /// The connection fails or times out, or the server refuses or violates the protocol.
    #[must_use]
    pub fn open<'a>(
        address: &'a Address,
        export: &'a ExportName,
        options: &'a Options,
    ) -> Pin<Box<dyn Future<Output = Result<Self, ConnectError>> + Send + 'a>> {
        // The box makes this crate compile the connection's task, at its own optimization level.
        Box::pin(Self::connect(address, export, options))
    }

    async fn connect(
        address: &Address,
        export: &ExportName,
        options: &Options,
    ) -> Result<Self, ConnectError> {
        let wanted = ClientOptions {
            export: export.clone(),
            goal: ClientGoal::Go,
            replies: options.replies,
            allocation_context: true,
            // A client that requests the block size must obey it, so do not request it.
            // The request for the locality tells the server that the client renews its certificate.
            info: InfoRequests { locality: true, ..InfoRequests::default() },
        };
        let open = async {
            match address {
                Address::Tcp(address) => {
                    // A cached IP address may now belong to another cluster, and NBD cannot detect
                    // that.
                    let tcp = Connector::fresh_only().connect(address).await?;
                    tcp.set_nodelay(true)?;
                    let (stream, handshake) =
                        begin_handshake(tcp, address, options.tls.as_ref(), wanted).await?;
                    match stream.into_plain() {
                        Ok(tcp) => Self::attach(tcp.into_split(), handshake, options).await,
                        Err(tls) => Self::attach(tokio::io::split(tls), handshake, options).await,
                    }
                }
                Address::Unix(_) if options.tls.is_some() => Err(ConnectError::TlsNeedsTcp),
                Address::Unix(path) => {
                    let halves = UnixStream::connect(path).await?.into_split();
                    Self::attach(halves, ClientHandshake::new(wanted), options).await
                }
            }
        };
        let timed_out = |_| ConnectError::TimedOut(options.connect_timeout);
        timeout(options.connect_timeout, open).await.map_err(timed_out)?
    }

    async fn attach(
        (mut reader, mut writer): (
            impl AsyncRead + Unpin + Send + 'static,
            impl AsyncWrite + Unpin + Send + 'static,
        ),
        handshake: ClientHandshake,
        options: &Options,
    ) -> Result<Self, ConnectError> {
        let mut input = BytesMut::with_capacity(INPUT_BYTES);
        let attached = finish_handshake(&mut reader, &mut writer, &mut input, handshake).await?;
        Ok(Self::start(reader, writer, input, attached, options))
    }

    /// Starts the task of an attached connection. `input` has the bytes behind the handshake.
    fn start(
        reader: impl AsyncRead + Unpin + Send + 'static,
        writer: impl AsyncWrite + Unpin + Send + 'static,
        input: BytesMut,
        attached: Attached,
        options: &Options,
    ) -> Self {
        let (requests, incoming) = mpsc::channel(REQUESTS_WAITING_MAX);
        let close_reason = Arc::new(OnceLock::new());
        let task = ConnectionTask {
            exchange: Exchange::new(&attached),
            replies: attached.replies,
            incoming,
            stall_timeout: options.stall_timeout,
            input,
            outgoing: VecDeque::new(),
            waiters: HashMap::new(),
            disconnecting: false,
            is_buffered: options.tls.is_some(),
        };
        tokio::spawn(task.run(reader, writer, Arc::clone(&close_reason)));
        Self { requests, attached: Arc::new(attached), close_reason }
    }

    /// The parameters negotiated in the handshake.
    pub fn attached(&self) -> &Attached {
        &self.attached
    }

    /// The size of the export in bytes.
    pub fn size(&self) -> u64 {
        self.attached.export.size
    }

    /// Whether the server advertises `flag`.
    pub fn supports(&self, flag: TransmissionFlags) -> bool {
        self.attached.export.flags.contains(flag)
    }

    /// Whether the connection is closed, so that all further requests fail.
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Whether both handles refer to the same connection.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.close_reason, &other.close_reason)
    }

    /// Sends a request and waits for the reply. `payload` is the data of a write. A read overwrites
    /// `buffer`, which grows as needed.
    ///
    /// # Errors
    /// The server replies with an error, or the connection is lost.
    pub async fn request(
        &self,
        command: Command,
        payload: Bytes,
        buffer: Vec<u8>,
    ) -> Result<SuccessReply, Error> {
        let (answer, answered) = oneshot::channel();
        let request = Request { command, payload, buffer, answer };
        if self.requests.send(request).await.is_err() {
            return Err(self.lost_error());
        }
        answered.await.unwrap_or_else(|_| Err(self.lost_error()))
    }

    /// Reads `len` bytes at `offset`.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
        let command = Command::Read { offset, len, dont_fragment: false };
        match self.request(command, Bytes::new(), Vec::new()).await? {
            SuccessReply::Data(data) => Ok(data),
            SuccessReply::Done | SuccessReply::Extents(_) => {
                unreachable!("a read is answered with content")
            }
        }
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), Error> {
        let command = Command::Write { offset, len: data.len() as u64 };
        self.request(command, data, Vec::new()).await.map(drop)
    }

    /// Zeroes a range. The server may deallocate it.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), Error> {
        let command = Command::WriteZeroes { offset, len, no_hole: false };
        self.request(command, Bytes::new(), Vec::new()).await.map(drop)
    }

    /// Makes every answered write durable.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn flush(&self) -> Result<(), Error> {
        self.request(Command::Flush, Bytes::new(), Vec::new()).await.map(drop)
    }

    /// Returns the extents from `offset` on: at least one, covering at most `len` bytes. Requires
    /// an [`Attached::allocation_context`].
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn block_status(&self, offset: u64, len: u64) -> Result<Vec<Extent>, Error> {
        let command = Command::BlockStatus { offset, len, req_one: false };
        match self.request(command, Bytes::new(), Vec::new()).await? {
            SuccessReply::Extents(extents) => Ok(extents),
            SuccessReply::Done | SuccessReply::Data(_) => {
                unreachable!("status is answered with extents")
            }
        }
    }

    fn lost_error(&self) -> Error {
        // The task stores the reason before it drops the requests. There is no reason if the
        // runtime aborted the task.
        let close_reason = self.close_reason.get().cloned();
        Error::Lost(close_reason.unwrap_or_else(|| Arc::new(ConnectionLost::Closed)))
    }
}

async fn finish_handshake(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    input: &mut BytesMut,
    mut handshake: ClientHandshake,
) -> Result<Attached, ConnectError> {
    loop {
        let event = handshake.receive(input)?;
        send(writer, &mut handshake).await?;
        match event {
            Some(ClientEvent::Attached(attached)) => return Ok(attached),
            Some(ClientEvent::Refused { error, message, .. }) => {
                handshake.abort();
                // Report the refusal even if the server does not wait for the abort.
                let _ = send(writer, &mut handshake).await;
                return Err(ConnectError::Refused { error, message });
            }
            Some(_) => return Err(ConnectError::UnexpectedReply),
            None => {
                if reader.read_buf(input).await? == 0 {
                    return Err(ConnectError::Closed);
                }
            }
        }
    }
}

/// Owns all state of one connection.
struct ConnectionTask {
    exchange: Exchange,
    replies: ReplyStyle,
    incoming: mpsc::Receiver<Request>,
    stall_timeout: Duration,
    input: BytesMut,
    outgoing: VecDeque<Bytes>,
    waiters: HashMap<u64, Waiter>,
    /// All handles are dropped, and the disconnect request is queued.
    disconnecting: bool,
    /// The writer may keep bytes until it is flushed, as TLS does.
    is_buffered: bool,
}

impl ConnectionTask {
    async fn run(
        mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        close_reason: Arc<OnceLock<Arc<ConnectionLost>>>,
    ) {
        let lost = match self.serve(&mut reader, &mut writer).await {
            Ok(()) => ConnectionLost::Closed,
            Err(lost) => lost,
        };
        // Callers read the reason as soon as their request is dropped, so store it first.
        let _ = close_reason.set(Arc::new(lost));
        // Errors do not matter: dropping the socket closes the connection anyway.
        let _ = timeout(CLOSE_TIMEOUT, writer.shutdown()).await;
        // Dropping the receiver would miss a request that another thread is sending right now, and
        // its caller would wait forever. After `close`, `recv` waits for such requests.
        self.incoming.close();
        while self.incoming.recv().await.is_some() {}
    }

    /// Runs until the last handle is dropped and all requests are answered.
    async fn serve(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), ConnectionLost> {
        let (mut last_progress, mut needs_flush) = (Instant::now(), false);
        loop {
            if self.disconnecting && self.outgoing.is_empty() {
                return Ok(());
            }
            let busy = self.exchange.in_flight() > 0;
            // Backpressure: while the socket is congested, requests stay in the bounded channel.
            let has_capacity = !self.disconnecting && self.outgoing.len() < 2 * WRITE_SLICES_MAX;
            let slices = slices(&self.outgoing);
            tokio::select! {
                request = self.incoming.recv(), if has_capacity => {
                    if !busy {
                        last_progress = Instant::now();
                    }
                    self.take(request);
                }
                written = write(writer, &slices), if !slices.is_empty() || needs_flush => {
                    let written = written?;
                    needs_flush = self.is_buffered && written.is_some();
                    written.map_or(Ok(()), |count| self.written(count))?;
                }
                read = read(reader, &mut self.input, &mut self.exchange) => {
                    read?;
                    if self.receive()? {
                        last_progress = Instant::now();
                    }
                }
                () = sleep_until(last_progress + self.stall_timeout), if busy => {
                    return Err(ConnectionLost::TimedOut(self.stall_timeout));
                }
            }
        }
    }

    fn take(&mut self, request: Option<Request>) {
        let mut header = BytesMut::new();
        let Some(Request { command, payload, buffer, answer }) = request else {
            // No caller is waiting, because each waiting caller holds a handle.
            self.disconnecting = true;
            encode_disconnect(&mut header, self.replies);
            self.outgoing.push_back(header.freeze());
            return;
        };
        match self.exchange.begin(&mut header, command, buffer) {
            Ok(cookie) => {
                self.waiters.insert(cookie, answer);
                self.outgoing.push_back(header.freeze());
                if !payload.is_empty() {
                    self.outgoing.push_back(payload);
                }
            }
            // The caller may have stopped waiting.
            Err(error) => drop(answer.send(Err(error.into()))),
        }
    }

    fn written(&mut self, mut count: usize) -> Result<(), ConnectionLost> {
        if count == 0 {
            return Err(ConnectionLost::Io(io::ErrorKind::WriteZero.into()));
        }
        while let Some(first) = self.outgoing.front_mut() {
            let part = count.min(first.len());
            first.advance(part);
            count -= part;
            if !first.is_empty() {
                break;
            }
            self.outgoing.pop_front();
        }
        Ok(())
    }

    /// Delivers all complete replies, and returns whether any request made progress. Reply chunks
    /// that neither carry data nor complete a request do not count.
    fn receive(&mut self) -> Result<bool, ConnectionLost> {
        let mut progressed = false;
        while self.exchange.content().is_empty() {
            match self.exchange.receive(&mut self.input)? {
                ExchangeEvent::NeedMore => return Ok(progressed),
                ExchangeEvent::Content => progressed = true,
                ExchangeEvent::Answered { cookie, outcome } => {
                    progressed = true;
                    if let Some(waiter) = self.waiters.remove(&cookie) {
                        // The caller may have stopped waiting.
                        drop(waiter.send(outcome.map_err(Error::from)));
                    }
                }
            }
        }
        // Read data counts as progress: a read is bounded, and no byte arrives twice.
        Ok(true)
    }
}

/// The buffers for the next vectored write.
fn slices(outgoing: &VecDeque<Bytes>) -> Vec<IoSlice<'_>> {
    outgoing.iter().take(WRITE_SLICES_MAX).map(|bytes| IoSlice::new(bytes)).collect()
}

/// Writes some of `slices`, and returns the number of bytes. Without slices, flushes. Cancel safe.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    slices: &[IoSlice<'_>],
) -> io::Result<Option<usize>> {
    if slices.is_empty() {
        return writer.flush().await.map(|()| None);
    }
    writer.write_vectored(slices).await.map(Some)
}

/// Receives read data directly into the caller's buffer, and everything else into `input`. Cancel
/// safe.
async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    exchange: &mut Exchange,
) -> Result<(), ConnectionLost> {
    let content = exchange.content();
    let count = if content.is_empty() {
        input.reserve(INPUT_BYTES / 4);
        reader.read_buf(input).await?
    } else {
        let count = reader.read(content).await?;
        exchange.content_received(count);
        count
    };
    if count == 0 { Err(ConnectionLost::Closed) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use nbd_proto::RemoteExport;

    use super::*;

    // Goal: a request fails, and does not wait forever, if the connection closes during its send.
    // Method: split the send into its two steps, and close the connection between them.
    #[tokio::test(start_paused = true)]
    async fn a_request_that_races_with_the_close_fails() {
        let (client, server) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(client);
        let flags = TransmissionFlags::SEND_FLUSH;
        let export = RemoteExport {
            size: 4096,
            flags,
            name: None,
            description: None,
            block_size: None,
            locality: None,
        };
        let attached = Attached { export, replies: ReplyStyle::Simple, allocation_context: None };
        let connection =
            Connection::start(reader, writer, BytesMut::new(), attached, &Options::default());

        let permit = connection.requests.reserve().await.unwrap();
        drop(server);
        connection.requests.closed().await;
        let (answer, answered) = oneshot::channel();
        let (command, payload) = (Command::Flush, Bytes::new());
        permit.send(Request { command, payload, buffer: Vec::new(), answer });

        let answer = timeout(Duration::from_secs(3600), answered).await;
        assert!(answer.expect("the request was forgotten").is_err());
        assert!(connection.flush().await.unwrap_err().is_transient());
    }
}
