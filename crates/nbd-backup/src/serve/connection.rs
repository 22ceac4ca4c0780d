//! One client: its handshake, and then its requests.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use nbd_proto::constants::ALLOCATION_CONTEXT_ID;
use nbd_proto::{
    Command, Decoded, ExportName, ExportRefusal, Extent, HandshakeEvent, NbdError, Negotiated,
    ReplyEncoder, Request, RequestDecoder, ServerHandshake,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::limits::{HANDSHAKE_TIMEOUT, REPLY_BYTES_MAX, REPLY_BYTES_MIN};
use super::overlay::Overlay;
use super::{Exports, Warn};
use crate::{Backup, Reader, Result};

const NO_SUCH_BACKUP: ExportRefusal =
    ExportRefusal::Missing("no backup has this name; `nbdinfo --list` shows the names");

/// Serves a client until it leaves or breaks the protocol.
pub(super) async fn run(
    mut stream: TcpStream,
    exports: Arc<Exports>,
    warn: Warn,
) -> io::Result<()> {
    nbd_net::set_options(&stream)?;
    let mut input = BytesMut::new();
    let (negotiated, backup) =
        timeout(HANDSHAKE_TIMEOUT, negotiate(&mut stream, &mut input, &exports)).await??;
    let (reader, _lease) = exports.open(backup).await;
    transmit(stream.into_split(), input, negotiated, reader, warn).await
}

/// Answers requests. `input` has the bytes that were received with the handshake.
pub(super) async fn transmit(
    (mut stream, output): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin + Send + 'static),
    mut input: BytesMut,
    negotiated: Negotiated,
    reader: Reader,
    warn: Warn,
) -> io::Result<()> {
    let mut decoder = RequestDecoder::new(&negotiated);
    let (encoder, output) = (ReplyEncoder::new(&negotiated), Mutex::new(output));
    let (name, overlay) = (negotiated.export.name, Overlay::default());
    let attachment = Arc::new(Attachment { name, reader, overlay, encoder, output, warn });
    let budget = Arc::new(Semaphore::new(REPLY_BYTES_MAX as usize));
    // Each request has a task, so a slow client cannot stall a download that others wait for.
    let mut requests = JoinSet::new();
    loop {
        while let Some(sent) = requests.try_join_next() {
            sent??;
        }
        match decoder.decode(&mut input).map_err(io::Error::other)? {
            Decoded::NeedMore => receive(&mut stream, &mut input).await?,
            Decoded::Disconnect => return requests.join_all().await.into_iter().collect(),
            Decoded::Refused(refused) => {
                let mut reply = BytesMut::new();
                encoder.error(&mut reply, &refused.reply_to(), refused.error, refused.message);
                attachment.send(reply, &[]).await?;
            }
            Decoded::Request(request @ Request { command: Command::Write { .. }, .. }) => {
                let len = data_bytes(&request) as usize;
                while input.len() < len {
                    receive(&mut stream, &mut input).await?;
                }
                decoder.payload_received(len);
                attachment.write(&request, &input.split_to(len)).await?;
            }
            Decoded::Request(request) => {
                let bytes = data_bytes(&request).max(REPLY_BYTES_MIN);
                let permit = Arc::clone(&budget).acquire_many_owned(bytes).await;
                let attachment = Arc::clone(&attachment);
                requests.spawn(async move {
                    let _permit = permit;
                    attachment.answer(&request).await
                });
            }
        }
    }
}

async fn negotiate<'a>(
    stream: &mut TcpStream,
    input: &mut BytesMut,
    exports: &'a Exports,
) -> io::Result<(Negotiated, &'a Backup)> {
    let mut handshake = ServerHandshake::new();
    loop {
        let event = handshake.receive(input);
        stream.write_all(&handshake.take_output()).await?;
        match event.map_err(io::Error::other)? {
            None => receive(stream, input).await?,
            Some(HandshakeEvent::List) => handshake.answer_list(exports.listing()),
            Some(HandshakeEvent::Resolve { name, .. }) => {
                let (export, backup) = exports.find(name).unzip();
                let negotiated = handshake.answer_export(export.ok_or(NO_SUCH_BACKUP));
                if let Some(attached) = negotiated.zip(backup) {
                    stream.write_all(&handshake.take_output()).await?;
                    return Ok(attached);
                }
            }
            Some(HandshakeEvent::Aborted | HandshakeEvent::StartTls) => {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
    }
}

async fn receive(stream: &mut (impl AsyncRead + Unpin), input: &mut BytesMut) -> io::Result<()> {
    input.reserve(4096);
    match stream.read_buf(input).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

fn data_bytes(request: &Request) -> u32 {
    match request.command {
        Command::Read { len, .. } | Command::Write { len, .. } => {
            u32::try_from(len).expect("the decoder refuses longer requests")
        }
        _ => 0,
    }
}

/// What the requests of one connection share.
struct Attachment<W> {
    name: ExportName,
    reader: Reader,
    overlay: Overlay,
    encoder: ReplyEncoder,
    output: Mutex<W>,
    warn: Warn,
}

impl<W: AsyncWrite + Unpin> Attachment<W> {
    async fn write(&self, request: &Request, data: &[u8]) -> io::Result<()> {
        let (mut reply, to) = (BytesMut::new(), request.reply_to());
        match self.overlay.write(request.offset, data) {
            Ok(()) => self.encoder.done(&mut reply, &to),
            Err(reason) => {
                (self.warn)(&format!("refused a write to {:?}: {reason}", self.name.as_str()));
                self.encoder.error(&mut reply, &to, NbdError::Io, reason);
            }
        }
        self.send(reply, &[]).await
    }

    async fn answer(&self, request: &Request) -> io::Result<()> {
        let mut head = BytesMut::new();
        let data = self.execute(request, &mut head).await.unwrap_or_else(|error| {
            let (name, offset) = (self.name.as_str(), request.offset);
            (self.warn)(&format!("cannot read {name:?} at byte {offset}: {error}"));
            self.encoder.error(&mut head, &request.reply_to(), NbdError::Io, &error.to_string());
            Vec::new()
        });
        self.send(head, &data).await
    }

    /// Appends the reply to `head`, and returns the data that follows it.
    async fn execute(&self, request: &Request, head: &mut BytesMut) -> Result<Vec<u8>> {
        let to = request.reply_to();
        match request.command {
            Command::Read { offset, len: len @ 1.., .. } => {
                let mut data =
                    self.reader.read(offset, vec![0; data_bytes(request) as usize]).await?;
                self.overlay.apply(offset, &mut data);
                self.encoder.read_prefix(head, &to, offset, len, true);
                return Ok(data);
            }
            Command::BlockStatus { offset, len, req_one } => {
                let regions = self.reader.regions(offset, len).await?;
                let extents: Vec<Extent> = regions
                    .iter()
                    .take(if req_one { 1 } else { regions.len() })
                    .map(|region| Extent { len: region.len, hole: region.zero, zero: region.zero })
                    .collect();
                self.encoder.block_status(head, &to, ALLOCATION_CONTEXT_ID, &extents, true);
            }
            // No client is offered trims or writes of zeroes.
            _ => self.encoder.done(head, &to),
        }
        Ok(Vec::new())
    }

    async fn send(&self, head: BytesMut, data: &[u8]) -> io::Result<()> {
        self.output.lock().await.write_all_buf(&mut Buf::chain(head, data)).await
    }
}
