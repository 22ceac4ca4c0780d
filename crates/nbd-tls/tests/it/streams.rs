//! The calls of a stream, plain and with TLS.

use std::io::{self, IoSlice, Read as _, Write as _};

use bytes::BytesMut;
use nbd_ca::BALANCER;
use nbd_tls::{Port, Protocol, Reason, Refusal, Stream};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::time::timeout;

use crate::support::{Ca, DEADLINE, pair, sockets};

async fn secured() -> (Stream, Stream) {
    let ca = Ca::new();
    pair(&ca.process(BALANCER), &ca.client("alice")).await
}

async fn both_kinds() -> [(Stream, Stream); 2] {
    let (near, far) = sockets().await;
    [(near.into(), far.into()), secured().await]
}

fn pattern() -> Vec<u8> {
    (0..=250).cycle().take(3 << 20).collect()
}

/// The count of a call, or 0 if the call would block.
fn done(result: io::Result<usize>) -> usize {
    result.unwrap_or_else(|error| {
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        0
    })
}

// Goal: no byte is lost or repeated, and neither side waits for bytes that the stream holds.
// Method: a small socket blocks the writer often. Nothing is flushed, and the socket stays open.
#[tokio::test]
async fn readiness_calls_carry_slices_of_any_size() {
    for (writer, reader) in both_kinds().await {
        SockRef::from(&writer).set_send_buffer_size(64 << 10).unwrap();
        let bytes = pattern();
        let write = async {
            let (mut rest, mut sizes) = (&bytes[..], [1, 16, 5003, 70_000].into_iter().cycle());
            while !rest.is_empty() {
                let size = sizes.next().unwrap();
                let slices: Vec<_> = rest.chunks(size).take(64).map(IoSlice::new).collect();
                writer.ready(Interest::WRITABLE).await.unwrap();
                rest = &rest[done(writer.try_write_vectored(&slices))..];
            }
        };
        let read = async {
            let (mut found, mut limits) = (BytesMut::new(), [1, 28, 300_000].into_iter().cycle());
            while found.len() < bytes.len() {
                reader.ready(Interest::READABLE).await.unwrap();
                let limit = limits.next().unwrap();
                assert!(done(reader.receive(&mut found, limit)) <= limit);
                let mut direct = [0; 4096];
                let count = done(reader.try_read(&mut direct));
                found.extend_from_slice(&direct[..count]);
            }
            found
        };
        let ((), found) = timeout(DEADLINE, async { tokio::join!(write, read) }).await.unwrap();
        assert!(found == bytes);
    }
}

#[tokio::test]
async fn async_calls_carry_all_bytes_and_the_end() {
    for (mut writer, mut reader) in both_kinds().await {
        SockRef::from(&writer).set_send_buffer_size(64 << 10).unwrap();
        let (bytes, mut found) = (pattern(), Vec::new());
        let write = async {
            writer.write_all(&bytes).await?;
            writer.shutdown().await
        };
        tokio::try_join!(write, reader.read_to_end(&mut found)).unwrap();
        assert!(found == bytes);
        // The other direction stays open.
        reader.write_all(b"last").await.unwrap();
        reader.finish().unwrap();
        let mut last = Vec::new();
        writer.read_to_end(&mut last).await.unwrap();
        assert_eq!(last, b"last");
    }
}

#[tokio::test]
async fn small_slices_share_one_record() {
    let (writer, reader) = secured().await;
    assert_eq!(writer.try_write_vectored(&[IoSlice::new(&[1; 16]); 64]).unwrap(), 1024);
    let on_wire = reader.tcp().peek(&mut [0; 4096]).await.unwrap();
    assert_eq!(on_wire, 1024 + 22, "one header and one tag");
}

#[tokio::test]
async fn a_message_of_a_known_length_takes_one_read() {
    let (mut writer, reader) = secured().await;
    let message = [1; 20_000];
    writer.write_all(&message).await.unwrap();
    writer.flush().await.unwrap();
    let mut on_wire = vec![0; message.len() + 2 * 22];
    while reader.tcp().peek(&mut on_wire).await.unwrap() < on_wire.len() {}
    assert_eq!(reader.receive(&mut BytesMut::new(), message.len()).unwrap(), message.len());
}

#[tokio::test]
async fn only_a_short_read_ends_the_readiness_and_the_end_is_still_seen() {
    for (near, mut far) in both_kinds().await {
        let mut input = BytesMut::new();
        let is_readable = async || {
            tokio::select! {
                biased;
                _ = near.ready(Interest::READABLE) => true,
                () = std::future::ready(()) => false,
            }
        };
        far.write_all(b"abcde").await.unwrap();
        near.ready(Interest::READABLE).await.unwrap();
        assert_eq!((near.receive(&mut input, 3).unwrap(), is_readable().await), (3, true));
        assert_eq!((near.receive(&mut input, 3).unwrap(), is_readable().await), (2, false));
        far.write_all(b"f").await.unwrap();
        drop(far);
        near.ready(Interest::PRIORITY).await.unwrap();
        assert_eq!(near.receive(&mut input, 3).unwrap(), 1);
        assert_eq!(near.receive(&mut input, 3).unwrap(), 0);
        assert_eq!(input, b"abcdef"[..]);
    }
}

#[tokio::test]
async fn a_damaged_record_ends_the_stream_after_the_intact_ones() {
    let (mut server, mut client) = secured().await;
    client.write_all(b"good").await.unwrap();
    client.tcp().try_write(&[&[0x17, 3, 3, 0, 32][..], &[0; 32]].concat()).unwrap();
    client.write_all(b"late").await.unwrap();
    let mut found = Vec::new();
    let error = server.read_to_end(&mut found).await.unwrap_err();
    assert_eq!((&found[..], Refusal::of(&error).unwrap().reason), (&b"good"[..], Reason::Protocol));
}

#[tokio::test]
async fn a_blocking_client_talks_to_a_stream() {
    let ca = Ca::new();
    let (client, (near, far)) = (ca.client("alice"), sockets().await);
    let echoed = tokio::task::spawn_blocking(move || {
        let tcp = far.into_std()?;
        tcp.set_nonblocking(false)?;
        let mut stream = client.connect_blocking(tcp, "localhost", Protocol::Nbd)?;
        stream.write_all(&pattern())?;
        stream.finish()?;
        let mut found = Vec::new();
        stream.read_to_end(&mut found).map(|_| found)
    });
    let mut server = ca.process(BALANCER).accept(near, Port::Nbd).await.unwrap();
    let mut bytes = Vec::new();
    server.read_to_end(&mut bytes).await.unwrap();
    server.write_all(&bytes).await.unwrap();
    server.shutdown().await.unwrap();
    assert!(echoed.await.unwrap().unwrap() == pattern());
}
