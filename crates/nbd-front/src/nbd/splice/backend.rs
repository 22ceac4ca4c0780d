//! Finds a replica that serves a volume with exactly the parameters negotiated with the client.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use nbd_model::writer::WriterRefusal;
use nbd_net::{Connector, set_options};
use nbd_proto::limits::{BLOCK_BYTES_MIN, BLOCK_BYTES_PREFERRED, REQUEST_PAYLOAD_BYTES_MAX};
use nbd_proto::option::InfoRequests;
use nbd_proto::{
    Attached, BlockSize, ClientEvent, ClientGoal, ClientHandshake, ClientHandshakeError,
    ClientOptions, ExportInfo, ExportRefusal, ReplyStyle,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::limits::RESOLVE_MAX;
use crate::route::NbdAddress;

/// Timeout for finding a replica, after which the client gets an error.
const FIND_MAX: Duration = Duration::from_secs(7);

/// Timeout for connecting to a replica. A dead machine does not respond at all.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// Timeout for the handshake, which a frozen replica never completes. Opening the session may have
/// to wait for an election or two.
const AGREE_MAX: Duration = Duration::from_secs(2);

/// Delay before all servers are retried, unless the list changes first.
const RETRY: Duration = Duration::from_millis(100);

const _: () = assert!(FIND_MAX.as_secs() < RESOLVE_MAX.as_secs(), "the search must end first");

const NO_REPLICA: ExportRefusal =
    ExportRefusal::Platform("no replica of the volume's shard can be attached to");

/// The parameters that the client will get, and that the replica must match.
#[derive(Debug)]
pub(super) struct ExportParameters<'a> {
    pub(super) export: &'a ExportInfo,
    pub(super) replies: ReplyStyle,
    /// Id of `base:allocation`, if the client has selected it.
    pub(super) allocation_context: Option<u32>,
}

/// Why a replica does not serve a client.
#[derive(Debug, thiserror::Error)]
enum BackendError {
    #[error("the replica did not respond in time")]
    Timeout,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the replica closed the connection")]
    Closed,
    #[error(transparent)]
    Protocol(#[from] ClientHandshakeError),
    #[error("the replica refused option {option} with error {error:#x}")]
    Refused { option: u32, error: u32 },
    #[error("the volume has a single writer")]
    SingleWriter(String),
    #[error("the replica sent an unexpected reply")]
    UnexpectedReply,
    /// The replica's parameters differ from those that the client would get.
    #[error("the replica and this process disagree on the export's {0}")]
    Differs(&'static str),
}

/// Attaches to the first of `servers` that agrees, and returns the unused connection. Retries the
/// servers in order, for at most [`FIND_MAX`].
pub(super) async fn find(
    mut servers: watch::Receiver<Vec<NbdAddress>>,
    wanted: &ExportParameters<'_>,
) -> Result<(TcpStream, NbdAddress), ExportRefusal> {
    // NBD does not identify the peer, and a stale address may belong to another cluster's node.
    let connector = Connector::fresh_only();
    let search = async {
        loop {
            let known = servers.borrow_and_update().clone();
            for at in known {
                match attach(&connector, &at, wanted).await {
                    Ok(stream) => return Ok((stream, at)),
                    // The log has decided, so every other replica would refuse too.
                    Err(BackendError::SingleWriter(text)) => return Err(ExportRefusal::Held(text)),
                    Err(error @ BackendError::Differs(_)) => {
                        warn!(node = %at.node, at = at.nbd, %error, "replica skipped");
                    }
                    Err(error) => {
                        debug!(node = %at.node, at = at.nbd, %error, "replica skipped");
                    }
                }
            }
            tokio::select! {
                changed = servers.changed() => changed.map_err(|_| NO_REPLICA)?,
                () = tokio::time::sleep(RETRY) => {}
            }
        }
    };
    timeout(FIND_MAX, search).await.unwrap_or(Err(NO_REPLICA))
}

async fn attach(
    connector: &Connector,
    at: &NbdAddress,
    wanted: &ExportParameters<'_>,
) -> Result<TcpStream, BackendError> {
    let connect = timeout(CONNECT_MAX, connector.connect(&at.nbd));
    let mut stream = connect.await.map_err(|_| BackendError::Timeout)??;
    set_options(&stream)?;
    let agreed = timeout(AGREE_MAX, negotiate(&mut stream, wanted));
    let attached = agreed.await.map_err(|_| BackendError::Timeout)??;
    match difference(&attached, wanted) {
        None => Ok(stream),
        Some(what) => Err(BackendError::Differs(what)),
    }
}

/// Runs the client side of the handshake, requesting exactly `wanted`.
async fn negotiate(
    stream: &mut TcpStream,
    wanted: &ExportParameters<'_>,
) -> Result<Attached, BackendError> {
    let mut handshake = ClientHandshake::new(ClientOptions {
        export: wanted.export.name.clone(),
        goal: ClientGoal::Go,
        replies: wanted.replies,
        allocation_context: wanted.allocation_context.is_some(),
        info: InfoRequests { name: false, description: false, block_size: true, locality: false },
    });
    let mut input = BytesMut::new();
    loop {
        let event = handshake.receive(&mut input)?;
        stream.write_all(&handshake.take_output()).await?;
        match event {
            // A server must send nothing more before the first request.
            Some(ClientEvent::Attached(attached)) if input.is_empty() => return Ok(attached),
            Some(ClientEvent::Refused { message, .. })
                if matches!(
                    WriterRefusal::of(&message),
                    Some(WriterRefusal::OtherWriter { .. })
                ) =>
            {
                return Err(BackendError::SingleWriter(message));
            }
            Some(ClientEvent::Refused { option, error, .. }) => {
                return Err(BackendError::Refused { option, error });
            }
            Some(_) => return Err(BackendError::UnexpectedReply),
            None => {
                if stream.read_buf(&mut input).await? == 0 {
                    return Err(BackendError::Closed);
                }
            }
        }
    }
}

/// Names the first parameter in which the replica differs from `wanted`.
fn difference(attached: &Attached, wanted: &ExportParameters<'_>) -> Option<&'static str> {
    let payload_max = u32::try_from(REQUEST_PAYLOAD_BYTES_MAX).unwrap_or(u32::MAX);
    let sizes =
        BlockSize { minimum: BLOCK_BYTES_MIN, preferred: BLOCK_BYTES_PREFERRED, payload_max };
    let export = &attached.export;
    if export.size != wanted.export.size {
        Some("size")
    } else if export.flags != wanted.export.transmission_flags(wanted.replies) {
        Some("transmission flags")
    } else if export.block_size != Some(sizes) {
        Some("block sizes")
    } else if attached.replies != wanted.replies {
        Some("replies")
    } else if attached.allocation_context != wanted.allocation_context {
        Some("allocation context")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use nbd_proto::constants::{ALLOCATION_CONTEXT_ID, TransmissionFlags};
    use nbd_proto::{HandshakeEvent, RemoteExport, ServerHandshake};
    use nbd_testkit::SilentAddress;
    use tokio::net::TcpListener;

    use super::*;

    fn export() -> ExportInfo {
        let description = "a volume".to_owned();
        let name = "vol1".parse().unwrap();
        ExportInfo { name, description, size: 1 << 20, read_only: false }
    }

    const STYLES: [(ReplyStyle, Option<u32>); 5] = [
        (ReplyStyle::Simple, None),
        (ReplyStyle::Structured, None),
        (ReplyStyle::Structured, Some(ALLOCATION_CONTEXT_ID)),
        (ReplyStyle::Extended, None),
        (ReplyStyle::Extended, Some(ALLOCATION_CONTEXT_ID)),
    ];

    /// Starts a server that offers `export`, if any, and keeps its connections open.
    async fn server(export: Option<ExportInfo>) -> NbdAddress {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nbd = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut open = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut handshake = ServerHandshake::new();
                let mut input = BytesMut::new();
                loop {
                    let event = handshake.receive(&mut input).unwrap();
                    let mut attached = false;
                    if let Some(HandshakeEvent::Resolve { .. }) = event {
                        let found = export.clone().ok_or(ExportRefusal::Unknown);
                        attached = handshake.answer_export(found).is_some();
                    }
                    stream.write_all(&handshake.take_output()).await.unwrap();
                    if attached || event.is_none() && stream.read_buf(&mut input).await.is_err() {
                        break;
                    }
                }
                open.push(stream);
            }
        });
        NbdAddress { node: "n1".parse().unwrap(), nbd }
    }

    #[tokio::test]
    async fn every_reply_style_can_be_negotiated() {
        let (export, at) = (export(), server(Some(export())).await);
        for (replies, allocation_context) in STYLES {
            let wanted = ExportParameters { export: &export, replies, allocation_context };
            attach(&Connector::default(), &at, &wanted).await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_first_that_agrees_is_taken() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let refuses = NbdAddress { node: "n0".parse().unwrap(), nbd: closed.to_string() };
        let smaller = server(Some(ExportInfo { size: 4096, ..export() })).await;
        let fits = server(Some(export())).await;
        let (export, replies) = (export(), ReplyStyle::Structured);
        let wanted = ExportParameters { export: &export, replies, allocation_context: None };
        let known = vec![refuses, smaller.clone(), server(None).await, fits.clone()];
        let (_sender, servers) = watch::channel(known);
        let (_, at) = find(servers, &wanted).await.unwrap();
        assert_eq!(at, fits);
        let error = attach(&Connector::default(), &smaller, &wanted).await.unwrap_err();
        assert!(matches!(error, BackendError::Differs("size")), "{error}");
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_is_passed_over() {
        let (export, at) = (export(), server(Some(export())).await);
        let silent = SilentAddress::new();
        let found = vec![silent.address, at.nbd.parse().unwrap()];
        let connector = Connector::new(move |_| std::future::ready(Ok(found.clone())));
        let wanted = ExportParameters {
            export: &export,
            replies: ReplyStyle::Structured,
            allocation_context: None,
        };
        let at = NbdAddress { nbd: "node.test:10809".to_owned(), ..at };
        attach(&connector, &at, &wanted).await.unwrap();
    }

    #[tokio::test]
    async fn a_server_discovered_later_is_used() {
        let (sender, servers) = watch::channel(Vec::new());
        let (export, at) = (export(), server(Some(export())).await);
        let publish = async {
            tokio::task::yield_now().await;
            sender.send_replace(vec![at.clone()]);
        };
        let replies = ReplyStyle::Simple;
        let wanted = ExportParameters { export: &export, replies, allocation_context: None };
        let (found, ()) = tokio::join!(find(servers, &wanted), publish);
        assert_eq!(found.unwrap().1, at);
    }

    #[test]
    fn any_difference_counts() {
        let export = export();
        for (replies, allocation_context) in STYLES {
            let wanted = ExportParameters { export: &export, replies, allocation_context };
            let block_size = BlockSize { minimum: 1, preferred: 4096, payload_max: 32 << 20 };
            let equal = Attached {
                export: RemoteExport {
                    size: export.size,
                    flags: export.transmission_flags(replies),
                    name: None,
                    description: None,
                    block_size: Some(block_size),
                    locality: None,
                },
                replies,
                allocation_context,
            };
            assert_eq!(difference(&equal, &wanted), None);
            let other = |change: fn(&mut Attached)| {
                let mut attached = equal.clone();
                change(&mut attached);
                difference(&attached, &wanted)
            };
            assert_eq!(other(|it| it.export.size += 512), Some("size"));
            let fewer = other(|it| it.export.flags = TransmissionFlags::HAS_FLAGS);
            assert_eq!(fewer, Some("transmission flags"));
            assert_eq!(other(|it| it.export.block_size = None), Some("block sizes"));
            assert_eq!(other(|it| it.allocation_context = Some(99)), Some("allocation context"));
        }
    }
}
