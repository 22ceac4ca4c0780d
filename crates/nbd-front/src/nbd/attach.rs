//! Runs the handshake of a new connection and opens its session in the shard's log.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::BytesMut;
use nbd_model::{DEFAULT_VOLUME_NAME, shard_of};
use nbd_proto::{
    ExportInfo, ExportName, ExportRefusal, HandshakeEvent, Negotiated, Purpose, ReplyStyle,
    ServerHandshake,
};
use nbd_splice::Unsent;
use nbd_store::{Labels, NewVolume, Outcome, VolumeInfo, command};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{Instrument, debug, info, info_span, warn};

use super::Front;
use super::connection::{self, Attached};
use super::splice::{self, Backend};
use crate::limits::{HANDSHAKE_DEADLINE, HANDSHAKE_MAX, INPUT_READ_BYTES, LIST_MAX, RESOLVE_MAX};
use crate::route::GroupStopped;
use crate::sessions::{BackendAddress, ForwardingMode, Meter, SessionDetails};
use crate::shard_client::{ClientAt, SessionClient, SessionEnd, ShardClient};

/// Maximum name length for automatically created volumes, as the protocol recommends to clients.
/// Existing volumes with longer names are still served.
const CREATED_NAME_BYTES_MAX: usize = 256;

/// Identifies a client's connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionOrigin {
    /// Unique within this process.
    pub(super) number: u64,
    /// The client's address.
    pub(super) peer: SocketAddr,
}

/// Serves one connection from its first byte to its last.
pub(super) async fn serve(mut stream: TcpStream, origin: ConnectionOrigin, front: &Arc<Front>) {
    let mut input = BytesMut::with_capacity(INPUT_READ_BYTES);
    let client = ClientAt::now(&origin.peer);
    let mut opened = HandshakeState { origin, client, session: None, backend: None };
    let negotiated = match negotiate(&mut stream, &mut input, front, &mut opened).await {
        Ok(negotiated) => negotiated,
        // Port checks reset their connections.
        Err(NegotiationError::Io(error)) => {
            debug!(%error, "connection lost during the handshake");
            None
        }
        Err(error) => {
            info!(%error, "handshake failed");
            None
        }
    };
    if let Some(backend) = opened.backend {
        if let Some((negotiated, meter)) = negotiated {
            let export = negotiated.export.name.as_str();
            let unsent = Unsent { up: input, ..Unsent::default() };
            let span = info_span!("session", export);
            backend.serve(stream, unsent, front, &meter, export).instrument(span).await;
        }
        return;
    }
    let Some(mut client) = opened.session else { return };
    if let Some((negotiated, meter)) = negotiated {
        let export = negotiated.export.name.to_string();
        let front = Arc::clone(front);
        let attached = Attached { stream, input, negotiated, client, meter, front };
        let span = info_span!("session", %export);
        match connection::run(attached).instrument(span).await {
            Some(ended) => client = ended,
            None => return,
        }
    }
    client.close();
}

/// The resources that a handshake has opened so far.
#[derive(Debug)]
struct HandshakeState {
    origin: ConnectionOrigin,
    client: ClientAt,
    /// Set as soon as the session may exist in the log, because it must then be closed on all
    /// paths.
    session: Option<SessionClient>,
    /// In `splice` mode, the connection to a replica's NBD server.
    backend: Option<Backend>,
}

impl HandshakeState {
    /// Registers the client in the session list. `None` if nothing was opened.
    fn meter(&self, negotiated: &Negotiated, front: &Front) -> Option<Meter> {
        let export = negotiated.export.name.as_str();
        if let Some(backend) = &self.backend {
            return Some(backend.meter(self.origin, export, front));
        }
        self.session.as_ref().map(|client| session_meter(client, self.origin, export, front))
    }
}

/// Registers a session of this process in the session list.
pub(super) fn session_meter(
    client: &SessionClient,
    origin: ConnectionOrigin,
    export: &str,
    front: &Front,
) -> Meter {
    let shard = client.shard();
    let details = SessionDetails {
        connection: origin.number,
        client: origin.peer,
        export: export.to_owned(),
        shard: shard.id(),
        volume: client.volume(),
        session: Some(client.id()),
        mode: ForwardingMode::Replay,
    };
    let at = client.status().leader().map(BackendAddress::from);
    front.sessions.add(details, at, Arc::clone(shard.metrics()))
}

/// Serves a connection whose handshake another process completed.
pub(super) async fn resume(attached: Attached) {
    let span = info_span!("session", export = %attached.negotiated.export.name);
    if let Some(ended) = connection::run(attached).instrument(span).await {
        ended.close();
    }
}

/// Why a handshake ended without a session.
#[derive(Debug, thiserror::Error)]
enum NegotiationError {
    #[error("{0}")]
    Protocol(#[from] nbd_proto::HandshakeError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the client did not send its options in time")]
    Timeout(#[from] tokio::time::error::Elapsed),
}

/// Runs the handshake. Returns `None` if the client aborts or the process shuts down.
async fn negotiate(
    stream: &mut TcpStream,
    input: &mut BytesMut,
    front: &Front,
    opened: &mut HandshakeState,
) -> Result<Option<(Negotiated, Meter)>, NegotiationError> {
    let mut handshake = ServerHandshake::new();
    let end = Instant::now() + HANDSHAKE_MAX;
    let mut deadline = Instant::now() + HANDSHAKE_DEADLINE;
    send(stream, deadline, &mut handshake).await?;
    loop {
        let options = handshake.options();
        let event = match handshake.receive(input) {
            Ok(event) => event,
            Err(error) => {
                send(stream, deadline, &mut handshake).await?;
                return Err(error.into());
            }
        };
        if handshake.options() > options {
            deadline = end.min(Instant::now() + HANDSHAKE_DEADLINE);
        }
        match event {
            None => {
                send(stream, deadline, &mut handshake).await?;
                input.reserve(INPUT_READ_BYTES);
                let received = tokio::select! {
                    received = timeout_at(deadline, stream.read_buf(input)) => received??,
                    () = front.shutdown.started() => return Ok(None),
                };
                if received == 0 {
                    debug!("the client left during the handshake");
                    return Ok(None);
                }
            }
            Some(HandshakeEvent::Aborted) => {
                send(stream, deadline, &mut handshake).await?;
                return Ok(None);
            }
            Some(HandshakeEvent::List) => {
                let (exports, is_complete) = list(front).await;
                if is_complete {
                    handshake.answer_list(exports.into_iter());
                } else {
                    let reason = ExportRefusal::Platform("exports of a shard are missing");
                    handshake.answer_incomplete_list(exports.into_iter(), reason);
                }
                // Send each list before building the next, so that replies never pile up.
                send(stream, deadline, &mut handshake).await?;
            }
            Some(HandshakeEvent::Resolve { name, purpose }) => {
                let agreement = (purpose == Purpose::Attach).then(|| handshake.agreement());
                let resolving = timeout(RESOLVE_MAX, resolve(front, &name, agreement, opened));
                let answer = tokio::select! {
                    answer = resolving => answer.unwrap_or(Err(ExportRefusal::Platform(
                        "the volume's shard does not answer: too few of its replicas are up",
                    ))),
                    () = front.shutdown.started() => Err(ExportRefusal::Shutdown),
                };
                let negotiated = handshake.answer_export(answer);
                // Register before replying, so that every attached client is in the list.
                let meter = negotiated.as_ref().map(|it| opened.meter(it, front));
                // Time spent waiting for the shard does not count against the client.
                deadline = end.min(Instant::now() + HANDSHAKE_DEADLINE);
                send(stream, deadline, &mut handshake).await?;
                if let Some(negotiated) = negotiated {
                    return Ok(meter.flatten().map(|meter| (negotiated, meter)));
                }
            }
        }
    }
}

/// Sends the handshake's pending output.
async fn send(
    stream: &mut TcpStream,
    deadline: Instant,
    handshake: &mut ServerHandshake,
) -> Result<(), NegotiationError> {
    let output = handshake.take_output();
    if !output.is_empty() {
        timeout_at(deadline, stream.write_all(&output)).await??;
    }
    Ok(())
}

/// Attaches the client if there is an `agreement`, otherwise only describes the export. `agreement`
/// holds the reply style and the id of `base:allocation`, if selected.
async fn resolve(
    front: &Front,
    name: &ExportName,
    agreement: Option<(ReplyStyle, Option<u32>)>,
    opened: &mut HandshakeState,
) -> Result<ExportInfo, ExportRefusal> {
    let Some(agreement) = agreement else { return describe(front, name).await };
    let Some(splicing) = &front.splicing else { return attach(front, name, opened).await };
    let (info, backend) = splice::attach(front, splicing, name, agreement).await?;
    opened.backend = Some(backend);
    Ok(info)
}

/// The volume name an export name stands for: the empty name is the default volume.
fn volume_name(name: &ExportName) -> &str {
    if name.as_str().is_empty() { DEFAULT_VOLUME_NAME } else { name.as_str() }
}

fn shard_client<'a>(front: &'a Front, name: &str) -> Option<&'a ShardClient> {
    front.shards.get(&shard_of(name.as_bytes(), front.shard_count))
}

/// Lists the exports of all shards that answer in time. The flag is true if the list is complete.
async fn list(front: &Front) -> (Vec<(ExportName, String)>, bool) {
    let mut requests = JoinSet::new();
    for (&id, shard) in &front.shards {
        let shard = shard.clone();
        requests.spawn(async move { (id, timeout(LIST_MAX, shard.volumes()).await) });
    }
    let (mut exports, mut is_complete) = (Vec::new(), true);
    while let Some(Ok((shard, answer))) = requests.join_next().await {
        let Ok(Ok(volumes)) = answer else {
            warn!(%shard, "shard did not list its exports");
            is_complete = false;
            continue;
        };
        exports.extend(volumes.iter().filter_map(|volume| {
            let name = ExportName::from_bytes(volume.name.as_bytes()).ok()?;
            Some((name, volume.description.to_string()))
        }));
    }
    exports.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
    (exports, is_complete)
}

pub(super) fn export_info(volume: &VolumeInfo) -> Result<ExportInfo, ExportRefusal> {
    let name =
        ExportName::from_bytes(volume.name.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    let description = volume.description.to_string();
    Ok(ExportInfo { name, description, size: volume.size, read_only: false })
}

/// Describes the export that an attach would get, without creating the volume.
async fn describe(front: &Front, name: &ExportName) -> Result<ExportInfo, ExportRefusal> {
    let name = volume_name(name);
    let shard = shard_client(front, name).ok_or(ExportRefusal::Unknown)?;
    let found = shard.describe(name).await.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    if let Some(volume) = found {
        return export_info(&volume);
    }
    if !may_create(front, name) {
        return Err(ExportRefusal::Unknown);
    }
    let name = ExportName::from_bytes(name.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    let size = front.volumes.default_size;
    Ok(ExportInfo { name, description: String::new(), size, read_only: false })
}

/// Finds or creates the volume and opens a session. Stores the session in `opened` first, so that
/// the caller closes it even if this future is cancelled.
async fn attach(
    front: &Front,
    name: &ExportName,
    opened: &mut HandshakeState,
) -> Result<ExportInfo, ExportRefusal> {
    let (shard, volume) = find_or_create(front, name).await?;
    let info = export_info(&volume)?;
    // Close a session left over from an earlier attempt on this connection.
    if let Some(before) = opened.session.take() {
        before.close();
    }
    let client = SessionClient::new(shard.clone(), volume.id, opened.client.clone());
    let client = opened.session.insert(client);
    match client.open().await {
        Ok(()) => Ok(info),
        Err(SessionEnd::Stopped(GroupStopped)) => Err(ExportRefusal::Shutdown),
        Err(SessionEnd::Ended(rejection)) => {
            opened.session = None;
            warn!(%rejection, "cannot open a session");
            Err(ExportRefusal::Policy)
        }
    }
}

/// Returns the volume and its shard's client. Creates a missing volume if the policy allows.
pub(super) async fn find_or_create<'a>(
    front: &'a Front,
    name: &ExportName,
) -> Result<(&'a ShardClient, VolumeInfo), ExportRefusal> {
    let name = volume_name(name);
    let shard = shard_client(front, name).ok_or(ExportRefusal::Unknown)?;
    match shard.describe(name).await.map_err(|GroupStopped| ExportRefusal::Shutdown)? {
        Some(volume) => Ok((shard, volume)),
        None if may_create(front, name) => Ok((shard, create(front, shard, name).await?)),
        None => Err(ExportRefusal::Unknown),
    }
}

fn may_create(front: &Front, name: &str) -> bool {
    front.volumes.auto_create
        && name.len() <= CREATED_NAME_BYTES_MAX
        && !name.chars().any(char::is_control)
}

/// Milliseconds since 1970, 0 by a clock that is set to before.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

async fn create(
    front: &Front,
    shard: &ShardClient,
    name: &str,
) -> Result<VolumeInfo, ExportRefusal> {
    let size = front.volumes.default_size;
    let (labels, now_ms) = (Labels::new(), now_ms());
    let new = NewVolume { name, size, description: "", labels: &labels, key: None, now_ms };
    let command = command::encode_new_volume(&new).map_err(|_| ExportRefusal::Unknown)?;
    match shard.run(&command).await.map_err(|GroupStopped| ExportRefusal::Shutdown)? {
        Outcome::VolumeCreated(volume) => {
            info!(volume = %volume.name, size = volume.size, "created a volume");
            Ok(volume)
        }
        Outcome::VolumeExists(volume) | Outcome::VolumeRepeated(volume) => Ok(volume),
        other => {
            warn!(outcome = ?other, "cannot create a volume");
            Err(ExportRefusal::Policy)
        }
    }
}
