//! `splice` mode: after the handshake, bytes pass unchanged between the client and a replica.
//!
//! ```text
//!           handshake as the server          handshake as a client, same options
//!  client ◀──────────────────────▶ attach ◀──────────────────────▶ NBD server of a replica
//!
//!  client ══ socket ▶ pipe ▶ socket ══▶ replica     the kernel moves pages from one to the
//!         ◀══ socket ◀ pipe ◀ socket ══             other; no byte passes through this process
//! ```
//!
//! The client's handshake completes only after a replica has agreed to identical parameters. That
//! replica then owns the session and forwards requests to the leader. This process keeps nothing
//! that it could resend. If the replica is lost, the client is disconnected and must reconnect.
//! Another process can take over both sockets (`handover`).
//!
//! Readers and single writers are never spliced.
//!
//! [`backend`] selects the replica. [`nbd_net::splice`] forwards the bytes.

mod backend;

use std::net::Shutdown;
use std::sync::Arc;

use nbd_model::{ShardId, VolumeId};
use nbd_net::splice::{ByteCounters, Unsent, forward_until};
use nbd_proto::{ExportInfo, ExportRefusal, ReplyStyle};
use socket2::SockRef;
use tokio::net::TcpStream;
use tracing::info;

use self::backend::ExportParameters;
use super::Front;
use super::connection_limit::ConnectionOrigin;
use super::handover::hand_off::{HandOff, HandOffResult};
use super::handover::spliced::SplicedSnapshot;
use crate::finder::Finder;
use crate::metrics::ShardMetrics;
use crate::route::NbdAddress;
use crate::sessions::{BackendAddress, ForwardingMode, Meter, SessionDetails};
use crate::shard_client::ShardClient;

/// A replica that has agreed to serve a client.
#[derive(Debug)]
pub(super) struct Backend {
    stream: TcpStream,
    at: NbdAddress,
    shard: ShardId,
    volume: VolumeId,
    metrics: Arc<ShardMetrics>,
}

/// Connects to a replica that accepts `agreement`: the reply style and the id of `base:allocation`,
/// if selected.
pub(super) async fn attach(
    finder: &Finder,
    client: &ShardClient,
    volume: VolumeId,
    export: &ExportInfo,
    agreement: (ReplyStyle, Option<u32>),
) -> Result<Backend, ExportRefusal> {
    let shard = client.id();
    let servers = finder.servers(shard).ok_or(ExportRefusal::Unknown)?;
    let (replies, allocation_context) = agreement;
    let wanted = ExportParameters { export, replies, allocation_context };
    let (stream, at) = backend::find(servers, &wanted).await?;
    Ok(Backend { stream, at, shard, volume, metrics: Arc::clone(client.metrics()) })
}

impl Backend {
    /// Registers the client in the session list.
    pub(super) fn meter(&self, origin: ConnectionOrigin, export: &str, front: &Front) -> Meter {
        let details = SessionDetails {
            connection: origin.number,
            client: origin.peer,
            certificate: None,
            export: export.to_owned(),
            shard: self.shard,
            volume: self.volume,
            session: None,
            mode: ForwardingMode::Splice,
        };
        let at = BackendAddress { node: self.at.node.clone(), address: self.at.nbd.clone() };
        front.sessions.add(details, Some(at), Arc::clone(&self.metrics))
    }

    /// Forwards bytes until the connection ends or is handed off. `unsent` holds bytes received but
    /// not yet forwarded. On shutdown, requests that were already received are still answered.
    pub(super) async fn serve(
        self,
        client: TcpStream,
        mut unsent: Unsent,
        front: &Front,
        meter: &Meter,
        export: &str,
    ) {
        let (node, at) = (&self.at.node, &self.at.nbd);
        info!(%node, at, volume = self.volume.0, "attached");
        let (mut hand_off, stop) = (HandOff::new(front), front.shutdown.token());
        loop {
            let moved =
                ByteCounters { up: |bytes| meter.received(bytes), down: |bytes| meter.sent(bytes) };
            let due = hand_off.due();
            let (server, pipes) = (&self.stream, &front.pipes);
            unsent = match forward_until(&client, server, unsent, pipes, &stop, moved, due).await {
                Ok(None) => return info!("detached"),
                Ok(Some(unsent)) => unsent,
                Err(error) => {
                    // A frozen process may still hold copies of both sockets. Disconnect them, so
                    // that no request takes effect after its client has left.
                    let _ = rustix::net::connect_unspec(server);
                    let _ = SockRef::from(&client).shutdown(Shutdown::Both);
                    return info!(reason = %error, "connection ended");
                }
            };
            let Some(snapshot) = SplicedSnapshot::encode(self.volume, export, &self.at, &unsent)
            else {
                hand_off.postpone();
                continue;
            };
            if hand_off.offer_spliced(&client, server, snapshot).await == HandOffResult::Gone {
                return info!("handed over to another process");
            }
        }
    }

    /// Wraps a replica connection that was taken over from another process.
    pub(super) fn taken_over(
        stream: TcpStream,
        at: NbdAddress,
        volume: VolumeId,
        shard: &ShardClient,
    ) -> Self {
        Self { stream, at, shard: shard.id(), volume, metrics: Arc::clone(shard.metrics()) }
    }
}
