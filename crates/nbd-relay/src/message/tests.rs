use nbd_model::{ShardId, encode_add_counter, encode_trim, encode_write};
use proptest::prelude::*;

use super::*;
use crate::frame::Decoder;

fn frame(wire: &[u8]) -> Frame {
    Decoder::default().decode(&mut BytesMut::from(wire)).unwrap().unwrap()
}

/// Returns all encoded bytes of a message.
fn wire(put: impl FnOnce(&mut BytesMut) -> Option<Bytes>) -> Vec<u8> {
    let mut out = BytesMut::new();
    let tail = put(&mut out);
    [&out[..], tail.as_deref().unwrap_or_default()].concat()
}

fn split_of_shard_1(new: u32) -> ShardOrigin {
    ShardOrigin {
        shard: ShardId(new),
        parent: ShardId(1),
        root: ShardId(0),
        first_hash: 1 << 63,
        last_hash: u64::MAX,
    }
}

#[test]
fn a_move_that_could_send_the_caller_in_a_circle_is_refused() {
    let reply = FromLeader::AttachReply(AttachReply::Moved(split_of_shard_1(1)));
    FromLeader::decode(frame(&wire(|out| reply.put(out)))).unwrap_err();
}

const ENTRY: nbd_model::EntryId =
    nbd_model::EntryId { index: nbd_model::LogIndex(7), term: nbd_model::Term(2) };

fn owner() -> Owner {
    Owner { node: 5, incarnation: 6 }
}

#[test]
fn front_end_messages_round_trip() {
    let hello = Hello {
        cluster: "demo".to_owned(),
        shard: 3,
        session: SessionId(u128::MAX - 7),
        epoch: Epoch(2),
        volume: VolumeId(9),
        owner: owner(),
        caller: Caller {
            level_max: FormatLevel::TRIAL,
            client: "10.0.0.9:4711".to_owned(),
            certificate: Some("alice tls=x".to_owned()),
            via: "lb-1".to_owned(),
            since_ms: 1_700_000_000_123,
        },
        forward: true,
    };
    let read = Query::Read { offset: 7, len: 64 << 20, holes: true };
    let status = Query::BlockStatus { offset: 1, len: 1 << 40, extents_max: 4 };
    for message in [
        FromCaller::Follow(Hello { forward: false, ..hello.clone() }),
        FromCaller::Hello(hello),
        FromCaller::LocalRead(LocalReadRequest::Lease(QueryId(3))),
        FromCaller::LocalRead(LocalReadRequest::Require(ENTRY)),
        FromCaller::LocalRead(LocalReadRequest::Report(crate::ReadReport {
            reads: 1,
            bytes: 2,
            total_ns: 4,
            longest_ns: 3,
        })),
        FromCaller::Query { id: QueryId(8), query: read },
        FromCaller::Query { id: QueryId(u64::MAX), query: status },
        FromCaller::Trace { id: 7, trace_id: u128::MAX - 1, span_id: 1 << 63 },
        FromCaller::AskCredit(Credit { requests: 1, bytes: 4096 }),
    ] {
        let wire = wire(|out| message.clone().put(out));
        assert_eq!(FromCaller::decode(frame(&wire)), Ok(message));
    }
    let (id, epoch, volume) = (SessionId(9), Epoch(1), VolumeId(1));
    for len in [1, 5000, 1 << 20] {
        let command = encode_write(id, epoch, 4, volume, 4095, &vec![3; len]);
        let wire = wire(|out| put_mutation(out, command.clone()));
        let Ok(FromCaller::Mutation { header, command: found }) = FromCaller::decode(frame(&wire))
        else {
            panic!("{len} bytes")
        };
        assert_eq!((header.seq, header.length), (4, len as u64));
        assert!(found == command);
    }
}

// Operators see the strings of a hello, so only short, printable text may pass.
#[test]
fn a_hello_with_texts_out_of_bounds_is_refused() {
    let hello = |cluster: &str, via: &str, client: &str| {
        let caller = Caller {
            client: client.to_owned(),
            via: via.to_owned(),
            since_ms: 1,
            ..Caller::default()
        };
        let (session, epoch, volume) = (SessionId(1), Epoch(1), VolumeId(1));
        let cluster = cluster.to_owned();
        Hello { cluster, shard: 0, session, epoch, volume, owner: owner(), caller, forward: false }
    };
    let decoded = |hello: Hello| {
        let wire = wire(|out| FromCaller::Hello(hello).put(out));
        FromCaller::decode(frame(&wire))
    };
    let (fits, long) = ("x".repeat(255), "x".repeat(256));
    assert!(decoded(hello(&fits, &fits, &fits)).is_ok());
    assert!(decoded(hello("", "", "")).is_ok());
    let texts = [(&long[..], "", ""), ("", &long, ""), ("", "", &long), ("", "a\nb", "")];
    for (cluster, via, client) in texts {
        let hello = hello(cluster, via, client);
        assert!(decoded(hello.clone()).is_err(), "{hello:?}");
        let bounded = Hello { caller: hello.caller.bounded(), ..hello };
        assert_eq!(decoded(bounded).is_ok(), cluster.is_empty());
    }
    // The name of a certificate shares the text of the address.
    let mut secured = hello("", "", &long);
    secured.caller = Caller { certificate: Some("é".repeat(200)), ..secured.caller }.bounded();
    assert_eq!(decoded(secured.clone()), Ok(FromCaller::Hello(secured)));
    // The body is truncated or has trailing bytes.
    let whole = hello("demo", "n1", "c").body();
    for body in [&whole[..whole.len() - 1], &[&whole[..], b"x"].concat(), &whole[..60]] {
        let wire = wire(|out| {
            put(out, Kind::Hello, 0, 0, body);
            None
        });
        assert!(FromCaller::decode(frame(&wire)).is_err(), "{} bytes", body.len());
    }
}

#[test]
fn a_hello_of_an_earlier_release_has_the_first_format_level() {
    let (session, volume, owner) = (SessionId(9), VolumeId(1), Owner { node: 1, incarnation: 1 });
    let (cluster, caller) = ("demo".to_owned(), Caller::default());
    let (epoch, forward) = (Epoch(1), false);
    let body = Hello { cluster, shard: 0, session, epoch, volume, owner, caller, forward }.body();
    let decode = |level_max| {
        FromCaller::decode(frame(&wire(|out| {
            put(out, Kind::Hello, 0, level_max, &body);
            None
        })))
    };
    let Ok(FromCaller::Hello(earlier)) = decode(0) else { panic!("the hello is refused") };
    assert_eq!(earlier.caller.level_max, FormatLevel::FIRST);
    assert!(decode(1 << 32).is_err());
}

#[test]
fn only_whole_and_undamaged_mutations_pass() {
    let (id, epoch, volume) = (SessionId(9), Epoch(1), VolumeId(1));
    let write = encode_write(id, epoch, 1, volume, 5000, &[3; 10_000]);
    let good = wire(|out| put_mutation(out, write.clone()));
    for at in 24..good.len() {
        if at > 200 && at % 997 != 0 {
            continue;
        }
        let mut damaged = good.clone();
        damaged[at] ^= 1;
        assert!(FromCaller::decode(frame(&damaged)).is_err(), "byte {at}");
    }
    let trim = encode_trim(id, epoch, 2, volume, 0, 4096);
    let as_mutation = |seq, body: &[u8]| {
        wire(|out| {
            put(out, Kind::Mutation, 0, seq, body);
            None
        })
    };
    assert!(FromCaller::decode(frame(&as_mutation(2, &trim))).is_ok());
    let two = [&trim[..], &trim[..]].concat();
    for (seq, bad) in
        [(2, &two[..]), (3, &trim), (0, &encode_add_counter(1)), (1, &write[..100]), (0, b"")]
    {
        assert!(FromCaller::decode(frame(&as_mutation(seq, bad))).is_err());
    }
}

#[test]
fn invalid_requests_are_refused() {
    let read = |offset: u64, len: u64| [offset.to_le_bytes(), len.to_le_bytes()].concat();
    for bad in [read(0, 0), read(0, READ_BYTES_MAX + 1), read(u64::MAX, 1), vec![1; 15]] {
        let wire = wire(|out| {
            put(out, Kind::Read, 0, 1, &bad);
            None
        });
        assert!(FromCaller::decode(frame(&wire)).is_err(), "{bad:?}");
    }
    for (trace_id, span_id) in [(0, 1), (1, 0)] {
        let wire = wire(|out| FromCaller::Trace { id: 1, trace_id, span_id }.put(out));
        assert!(FromCaller::decode(frame(&wire)).is_err(), "{trace_id} {span_id}");
    }
    let answer = wire(|out| FromLeader::AttachReply(AttachReply::Attached).put(out));
    assert!(FromCaller::decode(frame(&answer)).is_err(), "only leaders send this message");
}

#[test]
fn leader_messages_round_trip() {
    let status = BlockStatus { hole: true, zero: true };
    let bytes = |len: usize| Bytes::from(vec![7; len]);
    for message in [
        FromLeader::AttachReply(AttachReply::Attached),
        FromLeader::AttachReply(AttachReply::NotLeader),
        FromLeader::AttachReply(AttachReply::Lost),
        FromLeader::AttachReply(AttachReply::Moved(split_of_shard_1(4))),
        FromLeader::AttachReply(AttachReply::Rejected(Rejection::StaleEpoch)),
        FromLeader::Applied { seq: 1, result: Ok(()) },
        FromLeader::Applied { seq: 2, result: Err(Rejection::PastEnd) },
        FromLeader::Refused { seq: 3, failed: RequestFailure::NoSpace },
        FromLeader::Failed { id: QueryId(4), failed: RequestFailure::Io },
        FromLeader::Bytes { id: QueryId(5), bytes: bytes(1), runs: vec![Run::data(0..1)] },
        FromLeader::Bytes {
            id: QueryId(6),
            bytes: bytes(1 << 20),
            runs: vec![Run::data(0..1 << 20)],
        },
        FromLeader::Extents { id: QueryId(7), extents: vec![Extent { len: 9, status }] },
        FromLeader::End { reason: "why not".to_owned() },
        FromLeader::Alive,
        FromLeader::Ended,
        FromLeader::Sample { requests: u32::MAX },
        FromLeader::Granted(Grant {
            credit: Credit { requests: 7, bytes: u64::MAX },
            wait: Duration::from_micros(1500),
        }),
        FromLeader::Revoked,
        FromLeader::Lease(LeaseNotice::Offer),
        FromLeader::Lease(LeaseNotice::Position(ENTRY.index)),
        FromLeader::Lease(LeaseNotice::Answer(QueryId(3), None)),
        FromLeader::Lease(LeaseNotice::Answer(
            QueryId(3),
            Some(nbd_model::ReadLease { time: Duration::from_millis(9), changed: ENTRY }),
        )),
    ] {
        let wire = wire(|out| message.clone().put(out));
        assert!(FromLeader::decode(frame(&wire)) == Ok(message));
    }
    let long = FromLeader::End { reason: "\u{e4}".repeat(REASON_BYTES_MAX) };
    let wire = wire(|out| long.put(out));
    assert!(matches!(FromLeader::decode(frame(&wire)), Ok(FromLeader::End { .. })));
}

#[test]
fn zero_runs_are_omitted_and_restored() {
    let mut bytes = vec![7; 3000];
    bytes[1000..2000].fill(0);
    let runs = vec![Run::data(0..1000), Run::zeroes(1000..2000), Run::data(2000..3000)];
    let message = FromLeader::Bytes { id: QueryId(5), bytes: bytes.into(), runs };
    let sent = wire(|out| message.clone().put(out));
    assert!(sent.len() < 2100, "{} bytes", sent.len());
    assert!(FromLeader::decode(frame(&sent)) == Ok(message));
    let zeroes = vec![Run::zeroes(0..1 << 20)];
    let hole = FromLeader::Bytes { id: QueryId(1), bytes: vec![0; 1 << 20].into(), runs: zeroes };
    let sent = wire(|out| hole.clone().put(out));
    assert!(sent.len() < 100);
    assert!(FromLeader::decode(frame(&sent)) == Ok(hole));
}

// Earlier releases compute the checksum in one pass over the finished body.
#[test]
fn a_combined_checksum_leaves_the_frame_unchanged() {
    let runs = [Run::data(0..2), Run::zeroes(2..5), Run::data(5..6)];
    let (mut found, mut expected) = (BytesMut::new(), BytesMut::new());
    put_bytes(&mut found, QueryId(5), b"ab\0\0\0c", &runs, crc32c(b"abc"));
    put(&mut expected, Kind::Bytes, 1, 5, b"\x03\0\0\0\x02\0\0\0\x03\0\0\x80\x01\0\0\0abc");
    put_bytes(&mut found, QueryId(6), b"ab", &runs[..1], crc32c(b"ab"));
    put(&mut expected, Kind::Bytes, 0, 6, b"ab");
    assert_eq!(found, expected);
}

proptest! {
    #[test]
    fn pieces_of_any_form_are_taken_without_panic(
        code in 0..3_u8,
        body in proptest::collection::vec(any::<u8>(), 0..64),
        count in 0..5_u32,
    ) {
        let body = [&count.to_le_bytes()[..], &body[..]].concat();
        let wire = wire(|out| {
            put(out, Kind::Bytes, code, 1, &body);
            None
        });
        if let Ok(FromLeader::Bytes { bytes, runs, .. }) = FromLeader::decode(frame(&wire)) {
            prop_assert!(!bytes.is_empty() && bytes.len() <= PIECE_BYTES_MAX);
            let covered: usize = runs.iter().map(|run| run.range.len()).sum();
            prop_assert_eq!(covered, bytes.len());
        }
    }
}
