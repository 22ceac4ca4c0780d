//! The leader of the bare model: an NBD server that replicates payloads and counts their copies.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use nbd_log::io::DiskFile;
use nbd_log::limits::{BATCH_BYTES_MAX, BLOCK_BYTES};
use nbd_model::limits::to_usize;
use nbd_proto::{
    Command, Decoded, ExportInfo, ExportRefusal, HandshakeEvent, Negotiated, ReplyEncoder, ReplyTo,
    RequestDecoder, ServerHandshake,
};
use parking_lot::Mutex;

use super::log::Log;
use super::{RECEIVE_BYTES, connection};
use crate::server::VOLUME_BYTES;

/// The largest request of the jobs.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// Messages by which the leader's log may lag. TCP limits the lag of the followers.
const QUEUE_MAX: usize = 64;

/// The writes that wait for their copies. Positions count the bytes of all payloads.
#[derive(Default)]
struct Quorum {
    /// The position up to which each replica's log is durable.
    stored: [usize; 3],
    /// Each unanswered write, with the end of its payload.
    waiting: VecDeque<(usize, ReplyTo)>,
}

impl Quorum {
    /// Records that a replica has stored `len` more bytes. Returns the writes with a second copy.
    fn advance(&mut self, replica: usize, len: usize) -> impl Iterator<Item = ReplyTo> {
        self.stored[replica] += len;
        let mut sorted = self.stored;
        sorted.sort_unstable();
        let count = self.waiting.partition_point(|(end, _)| *end <= sorted[1]);
        self.waiting.drain(..count).map(|(_, to)| to)
    }
}

struct Leader<'a> {
    client: &'a TcpStream,
    negotiated: Negotiated,
    followers: [TcpStream; 2],
    file: Arc<dyn DiskFile>,
    /// The lock also keeps the replies of different threads apart.
    quorum: Mutex<Quorum>,
}

/// Serves a client until it leaves.
pub(super) fn serve(client: &TcpStream, [own, first, second]: &mut [Log; 3]) -> Result<()> {
    let Some(negotiated) = attach(client)? else { return Ok(()) };
    let ((to_first, at_first), (to_second, at_second)) = (connection()?, connection()?);
    let (followers, file) = ([to_first, to_second], Arc::clone(&own.file));
    let leader = &Leader { client, negotiated, followers, file, quorum: Mutex::default() };
    let (to_log, queue) = sync_channel(QUEUE_MAX);
    // A run must not continue with fewer copies.
    let check =
        |stored: io::Result<()>| stored.inspect_err(|_| _ = client.shutdown(Shutdown::Both));
    thread::scope(|scope| {
        let logs = [
            scope.spawn(move || check(leader.store(own, &queue))),
            scope.spawn(move || check(first.follow(at_first))),
            scope.spawn(move || check(second.follow(at_second))),
        ];
        scope.spawn(|| leader.receive_acks(0));
        scope.spawn(|| leader.receive_acks(1));
        let served = leader.receive_requests(&to_log);
        drop(to_log);
        leader.followers.iter().for_each(|follower| _ = follower.shutdown(Shutdown::Write));
        logs.into_iter().try_for_each(|log| log.join().expect("a log does not panic"))?;
        served
    })
}

/// Returns `None` if the client leaves during the handshake.
fn attach(mut client: &TcpStream) -> Result<Option<Negotiated>> {
    let (mut handshake, mut input) = (ServerHandshake::new(), BytesMut::new());
    loop {
        let event = handshake.receive(&mut input)?;
        let (needs_input, mut negotiated) = (event.is_none(), None);
        if let Some(HandshakeEvent::Resolve { name, .. }) = event {
            let description = String::new();
            let info = ExportInfo { name, description, size: VOLUME_BYTES, read_only: false };
            negotiated = handshake.answer_export(Ok::<_, ExportRefusal>(info));
        }
        client.write_all(&handshake.take_output())?;
        if negotiated.is_some() || needs_input && !receive(client, &mut [0; 512], &mut input)? {
            return Ok(negotiated);
        }
    }
}

/// Appends the next bytes to `input`. Returns `false` at the end of the stream.
fn receive(mut from: &TcpStream, scratch: &mut [u8], input: &mut BytesMut) -> io::Result<bool> {
    let len = from.read(scratch)?;
    input.extend_from_slice(&scratch[..len]);
    Ok(len > 0)
}

impl Leader<'_> {
    /// Sends all writes that arrive together in one message, and answers such reads together.
    fn receive_requests(&self, to_log: &SyncSender<Bytes>) -> Result<()> {
        let (mut client, mut decoder) = (self.client, RequestDecoder::new(&self.negotiated));
        let (mut input, mut payloads) = (BytesMut::new(), BytesMut::new());
        let (mut scratch, mut reads, mut position) = (vec![0; RECEIVE_BYTES], Vec::new(), 0);
        let mut data = vec![0; RECEIVE_BYTES + to_usize(REQUEST_BYTES_MAX)];
        while receive(client, &mut scratch, &mut input)? {
            loop {
                let request = match decoder.decode(&mut input)? {
                    Decoded::NeedMore => break,
                    Decoded::Disconnect => return Ok(()),
                    Decoded::Refused(refused) => bail!("invalid request: {refused:?}"),
                    Decoded::Request(request) => request,
                };
                match request.command {
                    Command::Read { len: len @ 1..=REQUEST_BYTES_MAX, .. } => {
                        reads.push((request.reply_to(), to_usize(len)));
                    }
                    Command::Write { len: len @ 1..=REQUEST_BYTES_MAX, .. }
                        if len.is_multiple_of(BLOCK_BYTES as u64) =>
                    {
                        let start = payloads.len();
                        payloads.resize(start + to_usize(len), 0);
                        let taken = decoder.take_payload(&mut input, &mut payloads[start..]);
                        client.read_exact(&mut payloads[start + taken..])?;
                        decoder.payload_received(to_usize(len) - taken);
                        position += to_usize(len);
                        self.quorum.lock().waiting.push_back((position, request.reply_to()));
                    }
                    other => bail!("unsupported request: {other:?}"),
                }
            }
            if !payloads.is_empty() {
                let message = payloads.split().freeze();
                to_log.send(message.clone())?;
                self.followers.iter().try_for_each(|mut follower| follower.write_all(&message))?;
            }
            self.answer_reads(&reads, &mut data)?;
            reads.clear();
        }
        Ok(())
    }

    /// Assembles replies in `out`, and sends them whenever `out` is full.
    fn answer_reads(&self, reads: &[(ReplyTo, usize)], out: &mut [u8]) -> io::Result<()> {
        let (mut header, mut end) = (BytesMut::new(), 0);
        for (nth, (to, len)) in reads.iter().enumerate() {
            header.clear();
            self.encoder().read_prefix(&mut header, to, to.offset, *len as u64, true);
            out[end..][..header.len()].copy_from_slice(&header);
            self.file.read_exact_at(&mut out[end + header.len()..][..*len], to.offset)?;
            end += header.len() + len;
            if end >= RECEIVE_BYTES / 4 || nth + 1 == reads.len() {
                let (_replying, mut client) = (self.quorum.lock(), self.client);
                client.write_all(&out[..std::mem::take(&mut end)])?;
            }
        }
        Ok(())
    }

    /// Writes the leader's own log.
    fn store(&self, log: &mut Log, queue: &Receiver<Bytes>) -> io::Result<()> {
        while let Ok(first) = queue.recv() {
            log.batch.clear();
            log.batch.extend_from_slice(&first);
            while log.batch.len() < BATCH_BYTES_MAX / 2
                && let Ok(next) = queue.try_recv()
            {
                log.batch.extend_from_slice(&next);
            }
            log.commit(log.batch.len())?;
            self.answer_writes(self.followers.len(), log.batch.len());
        }
        Ok(())
    }

    fn receive_acks(&self, follower: usize) {
        let mut len = [0; size_of::<usize>()];
        while (&self.followers[follower]).read_exact(&mut len).is_ok() {
            self.answer_writes(follower, usize::from_ne_bytes(len));
        }
    }

    fn answer_writes(&self, replica: usize, len: usize) {
        let (mut quorum, mut client, mut out) = (self.quorum.lock(), self.client, BytesMut::new());
        quorum.advance(replica, len).for_each(|to| self.encoder().done(&mut out, &to));
        // The thread that receives requests notices a lost client.
        _ = client.write_all(&out);
    }

    fn encoder(&self) -> ReplyEncoder {
        ReplyEncoder::new(&self.negotiated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_answered_once_when_two_whole_copies_are_durable() {
        let to = ReplyTo { cookie: 1, offset: 0 };
        let mut quorum = Quorum { stored: [0; 3], waiting: [(8192, to)].into() };
        let stored = [(2, 8192), (0, 4096), (1, 4096), (0, 4096), (1, 4096)];
        let answers = stored.map(|(replica, len)| quorum.advance(replica, len).count());
        assert_eq!(answers, [0, 0, 0, 1, 0]);
    }
}
