//! Checks whether a server has an export, and under which name, without attaching.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use nbd_net::Connector;
use nbd_proto::constants::option_reply;
use nbd_proto::option::InfoRequests;
use nbd_proto::{ClientEvent, ClientGoal, ClientOptions, ExportName, RemoteExport, ReplyStyle};
use nbd_tls::Tls;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::choice::Answer;
use crate::error::ConnectError;
use crate::limits::INPUT_BYTES;
use crate::negotiation::Negotiation;
use crate::start_tls::{begin_handshake, send};

/// Whether the server at `address` certainly lacks `export`: it lists neither this name nor an
/// empty one. A server that lists an empty name may also serve names that it does not list.
/// Attaches nothing, so that no server creates anything.
///
/// # Errors
/// The server does not answer within `max`, or refuses to list its exports.
pub async fn lacks_export(
    address: &str,
    tls: Option<&Tls>,
    export: &ExportName,
    max: Duration,
) -> Result<bool, ConnectError> {
    let timed_out = |_| ConnectError::TimedOut(max);
    timeout(max, query(address, tls, export)).await.map_err(timed_out)?
}

/// The name that the server at `address` reports for `export`, if it reports one. Attaches nothing.
///
/// # Errors
/// The server does not answer within `max`, or refuses the export.
pub async fn canonical_name(
    address: &str,
    tls: Option<&Tls>,
    export: &ExportName,
    max: Duration,
) -> Result<Option<ExportName>, ConnectError> {
    Ok(describe(address, tls, export, max).await?.name)
}

/// What the server at `address` reports about `export`. Attaches nothing.
///
/// # Errors
/// The server does not answer within `max`, or refuses the export.
pub async fn describe(
    address: &str,
    tls: Option<&Tls>,
    export: &ExportName,
    max: Duration,
) -> Result<RemoteExport, ConnectError> {
    Ok(locate(address, tls, export, max).await?.value)
}

/// Like [`describe`], for a client that compares servers.
///
/// # Errors
/// The server does not answer within `max`, or refuses the export.
pub async fn locate(
    address: &str,
    tls: Option<&Tls>,
    export: &ExportName,
    max: Duration,
) -> Result<Answer<RemoteExport>, ConnectError> {
    let connect = |address: SocketAddr| async move {
        let started_at = Instant::now();
        TcpStream::connect(address).await.map(|tcp| (tcp, started_at.elapsed()))
    };
    let describe = async {
        let (tcp, round_trip) = Connector::fresh_only().reach(address, connect).await?;
        tcp.set_nodelay(true)?;
        let mut negotiation = Negotiation::new(tcp, address, tls.cloned());
        let described = negotiation.describe(export).await;
        negotiation.abort().await;
        described.map(|value| Answer { locality: value.locality, value, round_trip })
    };
    timeout(max, describe).await.map_err(|_| ConnectError::TimedOut(max))?
}

async fn query(
    address: &str,
    tls: Option<&Tls>,
    export: &ExportName,
) -> Result<bool, ConnectError> {
    let tcp = Connector::fresh_only().connect(address).await?;
    let mut input = BytesMut::with_capacity(INPUT_BYTES);
    let options = ClientOptions {
        export: export.clone(),
        // The list omits shards without a leader. Send `NBD_OPT_INFO` first, because a cluster
        // answers it only once the export's shard has a leader.
        goal: ClientGoal::Info,
        replies: ReplyStyle::Simple,
        allocation_context: false,
        info: InfoRequests::default(),
    };
    let (mut stream, mut handshake) = begin_handshake(tcp, address, tls, options).await?;
    let (mut described, mut may_have) = (false, false);
    loop {
        let event = handshake.receive(&mut input)?;
        send(&mut stream, &mut handshake).await?;
        match event {
            Some(ClientEvent::Listed { name, .. }) => {
                may_have |= name == *export || name.is_empty();
            }
            Some(ClientEvent::ListEnd) => {
                // The abort is a courtesy, so errors do not matter.
                handshake.abort();
                let _ = send(&mut stream, &mut handshake).await;
                return Ok(!may_have);
            }
            Some(ClientEvent::Refused { error: option_reply::ERR_UNKNOWN, .. }) if !described => {
                return Ok(true);
            }
            Some(ClientEvent::Refused { error, message, .. }) if described => {
                return Err(ConnectError::Refused { error, message });
            }
            Some(ClientEvent::Described(_) | ClientEvent::Refused { .. }) => {
                described = true;
                handshake.ask(ClientGoal::List, export.clone());
            }
            Some(_) => return Err(ConnectError::UnexpectedReply),
            None => {
                if stream.read_buf(&mut input).await? == 0 {
                    return Err(ConnectError::Closed);
                }
            }
        }
    }
}
