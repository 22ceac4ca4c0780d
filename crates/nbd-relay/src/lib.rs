//! The relay protocol: the data path of one session, from a front end to the shard's leader.
//!
//! A relay is a TCP connection to a node's gRPC port. The first byte distinguishes the protocols:
//! `P` for HTTP/2's preface, `C` for [`PREAMBLE`]. Reads and writes avoid gRPC, because its framing
//! and task switches cost more than reading a 4 KiB block (docs/internals/REQUESTS.md). All other
//! traffic between processes uses gRPC.
//!
//! ```text
//!  caller ──▶ preamble, Hello, then mutations and queries, in any order
//!  leader ──▶ AttachReply;  if attached, an answer to each, in any order;  End, and closes
//! ```
//!
//! While requests are outstanding, the leader sends [`Alive`](Kind::Alive) every
//! [`ALIVE_INTERVAL`]. After several silent intervals, the caller assumes that the leader is
//! partitioned or frozen.
//!
//! Every message is one [`Frame`]. All integers are little-endian.
//!
//! ```text
//!  0      1      2            4             8                16         20           24
//!  +------+------+------------+-------------+----------------+----------+------------+------+
//!  | kind | code | reserved 0 | body length | id             | body CRC | header CRC | body |
//!  +------+------+------------+-------------+----------------+----------+------------+------+
//! ```
//!
//! | kind | code | id | body |
//! | --- | --- | --- | --- |
//! | 1 Hello | 1: forward to the leader | highest format level of the caller; 0 means 1 | shard u32, epoch u32, session u128, volume u64, owner: node u64, incarnation u64, client connected since (ms) u64, lengths of three texts u16 each: name of the cluster, name of the calling process, address of the client, then ` tls=` and the name in its certificate if it uses TLS |
//! | 2 Mutation | | seq | the command, as it is logged |
//! | 3 Read | 1: holes allowed | query | offset u64, length u64 |
//! | 4 Status | | query | offset u64, length u64, maximum extents u32 |
//! | 5 Trace | | seq or query | id of the trace u128, id of the parent span u64 |
//! | 6 `AskCredit` | | | requests u64, bytes u64 |
//! | 7 Follow | | as in Hello | as in Hello |
//! | 8 `LocalRead` | see [`local_reads`] | | |
//! | 16 `AttachReply` | see [`AttachReply`] | | after a split: the new shard, as an encoded `ShardOrigin` |
//! | 17 Applied | 0, or the [rejection](nbd_model::Rejection) | seq | |
//! | 18 Refused | [`RequestFailure`] | seq | |
//! | 19 Bytes | 1: in runs | query | bytes; in runs: count u32, that many u32 (top bit: zeroes, not sent), bytes |
//! | 20 Extents | | query | per extent: length u64, status u32 (1: hole, 2: zero) |
//! | 21 Failed | [`RequestFailure`] | query | |
//! | 22 End | | | reason, as text |
//! | 23 Alive | | | |
//! | 24 Ended | | | |
//! | 25 Sample | | requests | |
//! | 26 Granted | | wait in microseconds, below 2^32 | requests u64, bytes u64 |
//! | 27 Revoked | | | |
//! | 28 Lease | see [`local_reads`] | | |
//!
//! All checksums are CRC32C. A mutation's body CRC excludes the payload, but covers the payload's
//! block checksums. The front end computes these, and they stay with the data down to the disk.
//!
//! `Ended` reports that an operator ended the session or that its volume was deleted. The leader
//! sends it unsolicited, followed by `End`. `Ended` is final, whereas after `End` alone the caller
//! resumes at the next leader.
//!
//! `Trace` directly precedes a traced request and names the parent of the leader's spans. Trace and
//! span ids are never 0. `Sample` passes on an operator's request to trace the caller's next
//! requests. Neither has a reply, and only traces depend on them.
//!
//! A session begins with unlimited [`Credit`]. The leader sends `Revoked` if the volume has limits,
//! and whenever they change. The caller then asks for the credit that its next request lacks, one
//! question at a time. Only callers that support format level 6 get `Revoked`.
//!
//! A caller that cannot reach the leader asks another replica to forward the relay. That replica
//! sends the same `Hello` without the flag, and then copies bytes. Earlier releases ignore the
//! flag.
//!
//! Version 2 added `Ended` and the client details in `Hello`. Version 3 added `Trace` and `Sample`.
//! Version 3 belongs to format level 1. A release that adds a version must keep accepting version
//! 3, and fall back to it when a node closes the connection.
//!
//! The decoder does not trust lengths from the peer. It validates each header before waiting for
//! the body, which is limited to [`BODY_BYTES_MAX`].
//!
//! - [`frame`]: [`Frame`], [`Decoder`] and frame encoding.
//! - [`message`]: the messages of both directions.

#![warn(missing_docs)]

pub mod frame;
pub mod local_reads;
pub mod message;

pub use frame::{BODY_BYTES_MAX, Decoder, Frame, FrameError, HEADER_BYTES, Kind, PREAMBLE};
pub use local_reads::{LeaseNotice, LocalReadRequest, ReadReport};
pub use message::{
    ALIVE_INTERVAL, AttachReply, Caller, Credit, FromCaller, FromLeader, Grant,
    HELLO_TEXT_BYTES_MAX, Hello, MalformedMessage, PIECE_BYTES_MAX, REASON_BYTES_MAX,
    RequestFailure, Run, put_bytes, put_bytes_prefix, put_mutation,
};
