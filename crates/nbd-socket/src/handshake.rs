//! Answers the options of a client with the answers of a server.

use std::io;

use bytes::BytesMut;
use nbd_attach::limits::{LONG_RETRY_DELAY, RETRY_DELAY};
use nbd_client::Features;
use nbd_net::{Backoff, socket_end};
use nbd_proto::constants::TransmissionFlags;
use nbd_proto::{
    ExportInfo, ExportName, HandshakeError, HandshakeEvent, Negotiated, RemoteExport,
    ResolvePurpose, ServerHandshake,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::forwarder::{Forwarder, Presence};
use crate::limits::OPTION_TIMEOUT;
use crate::resume::{self, Resume};
use crate::servers::{Attachment, Refusal};

/// A client that has attached an export.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) name: ExportName,
    pub(crate) negotiated: Negotiated,
    pub(crate) features: Features,
    /// The bytes behind the handshake.
    pub(crate) input: BytesMut,
    pub(crate) attachment: Attachment,
    pub(crate) resume: Option<Resume>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] HandshakeError),
}

/// Returns `None` if the client leaves without an export.
pub(crate) async fn run(
    forwarder: &Forwarder,
    socket: &mut UnixStream,
    presence: &mut Presence,
) -> Result<Option<Accepted>, Failure> {
    let (mut handshake, mut input) = (ServerHandshake::new(), BytesMut::new());
    loop {
        let event = handshake.receive(&mut input);
        socket.write_all(&handshake.take_output()).await?;
        let (name, purpose) = match event? {
            Some(HandshakeEvent::Resolve { name, purpose }) => (name, purpose),
            Some(HandshakeEvent::List) => {
                match forwarder.servers.list().await {
                    (exports, None) => handshake.answer_list(exports.into_iter()),
                    (exports, Some(refusal)) => {
                        handshake.answer_incomplete_list(exports.into_iter(), &refusal.into());
                    }
                }
                continue;
            }
            Some(HandshakeEvent::Aborted | HandshakeEvent::StartTls) => return Ok(None),
            None => match timeout(OPTION_TIMEOUT, socket.read_buf(&mut input)).await {
                Ok(Ok(0)) => return Ok(None),
                read => {
                    read.map_err(io::Error::from)??;
                    continue;
                }
            },
        };
        let question = Question { forwarder, socket, name: &name };
        let mut attached = None;
        let answer = async {
            if purpose == ResolvePurpose::Describe {
                return question.describe().await;
            }
            let (replies, context) = handshake.agreement();
            let features = Features { replies, allocation_context: context.is_some() };
            presence.replace_earlier_client(&name).await;
            let (attachment, described) = question.attach(features).await?;
            attached = Some((attachment, features));
            Ok(described)
        };
        let answer = tokio::select! {
            biased;
            // This interest reports only the end of the input.
            _ = socket.ready(Interest::PRIORITY) => return Ok(None),
            answer = answer => answer,
        };
        let answer = match answer {
            Ok(export) => Ok(info(&mut handshake, export)),
            Err(refusal) => {
                warn!(export = ?name.as_str(), reason = %refusal, "export refused");
                Err(refusal.into())
            }
        };
        if let Some((negotiated, (attachment, features))) =
            handshake.answer_export(answer).zip(attached)
        {
            socket.write_all(&handshake.take_output()).await?;
            let resume = Resume::of(&name, &attachment.export);
            return Ok(Some(Accepted { name, negotiated, features, input, attachment, resume }));
        }
    }
}

/// What a client has asked for.
struct Question<'a> {
    forwarder: &'a Forwarder,
    socket: &'a UnixStream,
    name: &'a ExportName,
}

impl Question<'_> {
    async fn describe(&self) -> Result<RemoteExport, Refusal> {
        let mut patience = Patience::new(self.forwarder);
        loop {
            match self.forwarder.servers.offer(self.name, Features::default(), None).await {
                Ok(offer) => return Ok(offer.into_export().await),
                Err(refusal) => patience.pause_after(refusal).await?,
            }
        }
    }

    /// Also returns the export as the client must see it.
    async fn attach(&self, features: Features) -> Result<(Attachment, RemoteExport), Refusal> {
        let (mut patience, mut avoid) = (Patience::new(self.forwarder), None);
        loop {
            match self.try_attach(features, &mut avoid).await {
                Ok(attached) => return Ok(attached),
                Err(refusal) => patience.pause_after(refusal).await?,
            }
        }
    }

    async fn try_attach(
        &self,
        features: Features,
        avoid: &mut Option<String>,
    ) -> Result<(Attachment, RemoteExport), Refusal> {
        let offer = self.forwarder.servers.offer(self.name, features, avoid.as_deref()).await?;
        // A server may describe the volume, but reach no leader. It would win each attempt.
        *avoid = Some(offer.server.clone());
        if !socket_end::ask_kernel(self.socket)?.is_empty() {
            return Err(Refusal::Temporary("the client has closed its socket".to_owned()));
        }
        let with_branch = resume::with_branch(self.name, &offer.export);
        let description = offer.export.description.clone();
        let attachment = offer.attach(with_branch.as_ref().unwrap_or(self.name)).await?;
        let mut export = attachment.export.clone();
        if with_branch.is_some_and(|name| name != *self.name) {
            export.description = description;
        }
        Ok((attachment, export))
    }
}

/// How long a handshake still waits for the cluster.
struct Patience {
    until: Instant,
    backoff: Backoff,
}

impl Patience {
    fn new(forwarder: &Forwarder) -> Self {
        let until = Instant::now() + forwarder.handshake_wait;
        Self { until, backoff: Backoff::new(RETRY_DELAY, LONG_RETRY_DELAY) }
    }

    /// Returns the refusal if no further attempt follows.
    async fn pause_after(&mut self, refusal: Refusal) -> Result<(), Refusal> {
        if matches!(refusal, Refusal::Final(..)) || Instant::now() >= self.until {
            return Err(refusal);
        }
        sleep(self.backoff.next_delay()).await;
        Ok(())
    }
}

fn info(handshake: &mut ServerHandshake, export: RemoteExport) -> ExportInfo {
    handshake.offer_multi_conn(export.flags.contains(TransmissionFlags::CAN_MULTI_CONN));
    handshake.offer_locality(export.locality);
    ExportInfo {
        name: export.name.unwrap_or_default(),
        description: export.description.unwrap_or_default(),
        size: export.size,
        read_only: export.flags.contains(TransmissionFlags::READ_ONLY),
    }
}
