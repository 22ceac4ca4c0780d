//! Runs the handshake of a new connection and opens its session in the shard's log.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use nbd_access::Principal;
use nbd_model::{Access, WriterId, WriterMode};
use nbd_net::socket_end;
use nbd_net::splice::Unsent;
use nbd_proto::{
    ExportInfo, ExportName, ExportRefusal, HandshakeEvent, Negotiated, ResolvePurpose,
    ServerHandshake,
};
use nbd_tls::{Identity, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{Instrument, debug, info, info_span};

use super::Front;
use super::connection::{self, Attached};
use super::connection_limit::ConnectionOrigin;
use super::exports::{self, check_shard_count, export_info, list};
use super::open::{self, OpenRequest, Standing};
use super::splice::{self, Backend};
use super::{rules, start_tls};
use crate::limits::{HANDSHAKE_DEADLINE, HANDSHAKE_MAX, INPUT_READ_BYTES, RESOLVE_MAX};
use crate::sessions::{BackendAddress, ForwardingMode, Meter, SessionDetails};
use crate::shard_client::{ClientInfo, SessionClient};

/// Serves one connection from its first byte to its last.
pub(super) async fn serve(stream: TcpStream, origin: ConnectionOrigin, front: &Arc<Front>) {
    let mut input = BytesMut::with_capacity(INPUT_READ_BYTES);
    let mut opened = HandshakeState::new(origin, ClientInfo::now(&origin.peer));
    let mut handshake = ServerHandshake::with_tls(start_tls::offer(front));
    let negotiating = negotiate_all(stream.into(), &mut input, front, &mut handshake, &mut opened);
    let negotiated = match negotiating.await {
        Ok(negotiated) => negotiated,
        // Log at debug level only, because TCP health checks routinely reset their connections.
        Err(NegotiationError::Io(error)) => {
            debug!(%error, "connection lost during the handshake");
            None
        }
        Err(error) => {
            info!(%error, "handshake failed");
            None
        }
    };
    if handshake.has_refused_plain() {
        info!("plain client refused: the policy requires TLS");
    }
    if let Some(backend) = opened.backend {
        if let Some((stream, negotiated, meter)) = negotiated
            && let Ok(stream) = stream.into_plain()
        {
            let export = negotiated.export.name.as_str();
            let unsent = Unsent { up: input, ..Unsent::default() };
            let span = info_span!("session", export);
            backend.serve(stream, unsent, front, &meter, export).instrument(span).await;
        }
        return;
    }
    let Some(mut client) = opened.session else { return };
    if let Some((stream, negotiated, meter)) = negotiated {
        let export = negotiated.export.name.to_string();
        // Only this product's clients ask for the locality, and they reload their certificates.
        if let Some(tls) = front.tls.as_ref().filter(|_| !handshake.has_asked_for_locality()) {
            tls.watch_kept_certificate(&stream, &export);
        }
        let front = Arc::clone(front);
        let attached = Attached { stream, input, negotiated, client, meter, front };
        let certificate = opened.client.certificate.as_ref().map(Principal::to_string);
        let span = info_span!("session", %export, certificate);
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
    client: ClientInfo,
    who: Principal,
    /// Set as soon as the session may exist in the log, because it must then be closed on all
    /// paths.
    session: Option<SessionClient>,
    /// In `splice` mode, the connection to a replica's NBD server.
    backend: Option<Backend>,
    /// The volume that a single writer has asked about, its ID, its mode, and what it replaces.
    described: Option<(String, Option<WriterId>, WriterMode, Standing)>,
}

impl HandshakeState {
    fn new(origin: ConnectionOrigin, client: ClientInfo) -> Self {
        let who = Principal::default();
        Self { origin, client, who, session: None, backend: None, described: None }
    }

    /// Forgets what plain options have opened, and records the owner of the client's certificate.
    fn secured(&mut self, stream: &Stream) {
        if let Some(session) = self.session.take() {
            session.close();
        }
        let who = stream.peer().map(Identity::principal);
        let certificate = who.clone();
        *self = Self::new(self.origin, ClientInfo { certificate, ..self.client.clone() });
        self.who = who.unwrap_or_default();
    }

    /// Logs an attach or a refusal. A plain client has no name, and no rule applies to it.
    fn audit(
        &self,
        name: &ExportName,
        purpose: ResolvePurpose,
        answer: &Result<ExportInfo, ExportRefusal>,
    ) {
        let Some(who) = &self.client.certificate else { return };
        let (who, client, export) = (who.to_string(), self.origin.peer, name.as_str());
        match answer {
            Ok(_) if purpose == ResolvePurpose::Describe => {}
            Ok(ExportInfo { read_only, .. }) => {
                info!(target: "audit", who, %client, export, read_only, outcome = "attached");
            }
            Err(reason) => {
                info!(target: "audit", who, %client, export, ?reason, outcome = "refused")
            }
        }
    }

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
        certificate: client.info().certificate.clone(),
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

/// How the options on one stream have ended.
enum OptionsEnd {
    Attached(Negotiated, Meter),
    /// The client must complete the TLS handshake by this time.
    StartTls(Instant),
    /// The client has aborted or left, or the process shuts down.
    Closed,
}

/// Runs the handshake, in plain text and then perhaps through TLS. Returns `None` if the client
/// aborts or is refused, or if the process shuts down.
async fn negotiate_all(
    mut stream: Stream,
    input: &mut BytesMut,
    front: &Front,
    handshake: &mut ServerHandshake,
    opened: &mut HandshakeState,
) -> Result<Option<(Stream, Negotiated, Meter)>, NegotiationError> {
    let end = Instant::now() + HANDSHAKE_MAX;
    loop {
        let deadline = match negotiate(&mut stream, input, front, handshake, opened, end).await? {
            OptionsEnd::Attached(negotiated, meter) => {
                return Ok(Some((stream, negotiated, meter)));
            }
            OptionsEnd::Closed => return Ok(None),
            OptionsEnd::StartTls(deadline) => deadline,
        };
        let Some(secured) = start_tls::accept(stream, front, deadline).await else {
            return Ok(None);
        };
        stream = secured;
        handshake.secured();
        opened.secured(&stream);
    }
}

/// Answers options until one of them ends the use of `stream`, at the latest until `end`.
async fn negotiate(
    stream: &mut Stream,
    input: &mut BytesMut,
    front: &Front,
    handshake: &mut ServerHandshake,
    opened: &mut HandshakeState,
    end: Instant,
) -> Result<OptionsEnd, NegotiationError> {
    let mut deadline = end.min(Instant::now() + HANDSHAKE_DEADLINE);
    send(stream, deadline, handshake).await?;
    loop {
        let options = handshake.options();
        let event = match handshake.receive(input) {
            Ok(event) => event,
            Err(error) => {
                send(stream, deadline, handshake).await?;
                return Err(error.into());
            }
        };
        if handshake.options() > options {
            deadline = end.min(Instant::now() + HANDSHAKE_DEADLINE);
        }
        match event {
            None => {
                send(stream, deadline, handshake).await?;
                input.reserve(INPUT_READ_BYTES);
                let received = tokio::select! {
                    received = timeout_at(deadline, stream.read_buf(input)) => received??,
                    () = front.shutdown.started() => return Ok(OptionsEnd::Closed),
                };
                if received == 0 {
                    debug!("the client left during the handshake");
                    return Ok(OptionsEnd::Closed);
                }
            }
            Some(HandshakeEvent::Aborted) => {
                send(stream, deadline, handshake).await?;
                return Ok(OptionsEnd::Closed);
            }
            Some(HandshakeEvent::StartTls) => {
                send(stream, deadline, handshake).await?;
                return Ok(OptionsEnd::StartTls(deadline));
            }
            Some(HandshakeEvent::List) => {
                let (exports, refusal) = list(front, &opened.who).await;
                match refusal {
                    None => handshake.answer_list(exports.into_iter()),
                    Some(reason) => handshake.answer_incomplete_list(exports.into_iter(), &reason),
                }
                // Send each list before building the next, so that replies never pile up.
                send(stream, deadline, handshake).await?;
            }
            Some(HandshakeEvent::Resolve { name, purpose }) => {
                let resolving = resolve(front, (&name, purpose), stream.tcp(), handshake, opened);
                let resolving = timeout(RESOLVE_MAX, resolving);
                let answer = tokio::select! {
                    answer = resolving => answer.unwrap_or(Err(ExportRefusal::Platform(
                        "the volume's shard does not answer: too few of its replicas are up",
                    ))),
                    () = front.shutdown.started() => Err(ExportRefusal::Shutdown),
                };
                opened.audit(&name, purpose, &answer);
                let negotiated = handshake.answer_export(answer);
                // Register before replying, so that every attached client is in the list.
                let meter = negotiated.as_ref().map(|it| opened.meter(it, front));
                // Time spent waiting for the shard does not count against the client.
                deadline = end.min(Instant::now() + HANDSHAKE_DEADLINE);
                send(stream, deadline, handshake).await?;
                if let Some(negotiated) = negotiated {
                    let attached = |meter| OptionsEnd::Attached(negotiated, meter);
                    return Ok(meter.flatten().map_or(OptionsEnd::Closed, attached));
                }
            }
        }
    }
}

/// Sends the handshake's pending output.
async fn send(
    stream: &mut Stream,
    deadline: Instant,
    handshake: &mut ServerHandshake,
) -> Result<(), NegotiationError> {
    let output = handshake.take_output();
    if !output.is_empty() {
        timeout_at(deadline, stream.write_all(&output)).await??;
        timeout_at(deadline, stream.flush()).await??;
    }
    Ok(())
}

/// Attaches the client or only describes the export, as `purpose` demands.
async fn resolve(
    front: &Front,
    (name, purpose): (&ExportName, ResolvePurpose),
    socket: &TcpStream,
    handshake: &mut ServerHandshake,
    opened: &mut HandshakeState,
) -> Result<ExportInfo, ExportRefusal> {
    check_shard_count(front)?;
    let mut target = exports::target(front, &opened.who, name).await?;
    let (shard, mut found) = exports::find(front, &opened.who, &target).await?;
    let mut is_round = false;
    if let Some(export) = &mut found {
        let wanted = if export.is_snapshot { Access::ReadOnly } else { target.access };
        target.access = rules::allowed_access(export.permission(&opened.who), wanted)?;
        is_round = target.access == Access::ReadOnly && export.select_round(target.wants_branch);
    }
    // Two connections could get different rounds of a standby.
    handshake.offer_multi_conn(!target.is_single() && !is_round);
    handshake.offer_locality(found.is_some().then(|| front.shards.locality(&shard)));
    let id = found.as_ref().map(|export| export.id);
    let mut standing = open::standing(&shard, &target, id).await?;
    if target.mode == WriterMode::Place {
        if purpose != ResolvePurpose::Describe {
            return Err(open::ONLY_DESCRIBED);
        }
        let description = standing.place.as_str().to_owned();
        return Ok(ExportInfo { description, ..export_info(front, &target, found.as_ref())? });
    }
    if let Some((volume, writer, mode, earlier)) = opened.described.take()
        && mode.migrates() == target.mode.migrates()
        && volume == target.volume
        && (writer == target.writer() || !standing.is_waiting)
    {
        // The name has moved to another shard, whose leader may be too old to refuse this claim.
        if earlier.counts_claims && !standing.counts_claims && target.is_single() {
            return Err(open::RIGHT_CHANGED);
        }
        standing.replaces = earlier.replaces;
    }
    if purpose == ResolvePurpose::Describe {
        let described = (target.volume.to_owned(), target.writer(), target.mode, standing);
        opened.described = target.is_single().then_some(described);
        return export_info(front, &target, found.as_ref());
    }
    if target.is_single() && !socket_end::ask_kernel(socket).is_ok_and(|end| end.is_empty()) {
        return Err(ExportRefusal::Platform("the client has closed the connection"));
    }
    let (shard, export) = match found {
        Some(export) => (shard, export),
        None => exports::create(front, &shard, target.volume).await?,
    };
    let shard = &shard;
    let mut info = export_info(front, &target, Some(&export))?;
    let wants_branch = target.wants_branch && !export.is_snapshot;
    // Close a session left over from an earlier attempt on this connection.
    if let Some(before) = opened.session.take() {
        before.close();
    }
    let volume = export.id;
    // Only this process sees the client's handshake and machine, on which a writer's right depends.
    // Its own open also explains why a filled volume is refused.
    if let (Some(finder), Access::Shared, None) = (&front.splicing, target.access, &export.fill) {
        let agreement = handshake.agreement();
        opened.backend = Some(splice::attach(finder, shard, volume, &info, agreement).await?);
    } else {
        let request = OpenRequest { shard, volume, target, client: &opened.client, standing };
        match open::open(&request, &mut opened.session).await {
            Err(ExportRefusal::Unknown) if is_round => return Err(open::ROUND_CHANGED),
            opened => opened?,
        }
    }
    if let Err(refusal) = rules::confirm(shard, &opened.who, &export, target.access).await {
        if let Some(mut session) = opened.session.take() {
            // A refused single writer must not keep others out.
            session.note_disconnect();
            session.close();
        }
        return Err(refusal);
    }
    // Ask only now, because a rollback ends the session from now on.
    if wants_branch {
        info.description = exports::describe_branch(shard, volume).await?;
    }
    Ok(info)
}
