//! Finds a server that can serve the volume, and opens the device's session there.
//!
//! Several servers may answer `NBD_OPT_INFO`, which changes nothing. Only the chosen one gets
//! `NBD_OPT_GO`, because each new session of a writer ends the one before.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nbd_ca::Addresses;
use nbd_client::{Answer, Candidate, ConnectError, Negotiation, Preference, Turn};
use nbd_model::writer::{Place, WriterMode, WriterRefusal};
use nbd_net::Connector;
use nbd_proto::constants::option_reply::{ERR_INVALID, ERR_POLICY, ERR_UNKNOWN, ERR_UNSUP};
use nbd_proto::{ExportName, RemoteExport, ReplyStyle, encode_disconnect};
use nbd_tls::{Stream, Tls};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};

use crate::limits::{ATTACH_TIMEOUT, DESCRIBE_TIMEOUT, STALL_TIMEOUT};
use crate::record::Link;
use crate::tcp::{self, SocketId};
use crate::writer_id::WriterId;

/// A volume, and how a device reaches it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub volume: String,
    /// A read-only device names this ID only to the kernel.
    pub writer_id: WriterId,
    pub read_only: bool,
    /// For a snapshot, the description of its export. A later snapshot with the same name has
    /// another description, and must not appear below the device's cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Each server as `host:port`. Names are resolved for every connection.
    pub servers: Vec<String>,
    /// The addresses that the TLS directory has learnt from the cluster replace `servers`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_cluster: bool,
    /// The TLS directory, as an absolute path. It is read for every connection.
    pub tls: Option<PathBuf>,
    /// Only the first session names it. A resumed writer keeps its place and its permission.
    #[serde(default)]
    pub migration: Migration,
    /// How each connection chooses among the servers.
    #[serde(default)]
    pub preference: Preference,
}

/// The part that a writer has in a live migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Migration {
    /// The writer keeps all others out.
    #[default]
    Off,
    /// Another writer may follow this one.
    Migratable,
    /// The writer reads at once, and takes the volume with its first write. Others may follow it.
    Incoming,
}

impl Migration {
    /// What follows the writer ID in the export name.
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::Off => WriterMode::Plain.suffix(),
            Self::Migratable => WriterMode::Migratable.suffix(),
            Self::Incoming => WriterMode::Incoming.suffix(),
        }
    }
}

/// Why a device got no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Another writer has the volume, or had it since this device last wrote.
    #[error("the volume is refused: {0}")]
    Refused(String),
    #[error("the volume does not exist")]
    NoVolume,
    /// The server or the shard's format level is too old for writer IDs.
    #[error("{0}")]
    Unsupported(String),
    /// The volume name, a setting or the TLS directory is not usable.
    #[error("{0}")]
    Invalid(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// As `Unavailable`, but a server has answered.
    #[error("{0}")]
    NotReady(String),
}

/// The right that a new session claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The device is new, so it has cached nothing.
    First,
    /// The device may have cached data. No other writer may have had the volume in between.
    Resume,
    /// No session follows. The server only describes the writer's place in the queue.
    Place,
}

/// A connection that has attached the volume.
#[derive(Debug)]
pub struct Session {
    pub(crate) stream: Stream,
    pub(crate) export: RemoteExport,
    pub(crate) link: Link,
    /// Changes when the volume is replaced or rolled back. Only read-only devices learn it, and
    /// only from servers that are new enough.
    pub(crate) branch: Option<String>,
}

/// A connection on which the server has described the volume.
#[derive(Debug)]
struct Offer {
    negotiation: Negotiation,
    export: RemoteExport,
    link: Link,
    /// The name under which this server also reports the volume's branch.
    with_branch: Option<ExportName>,
}

/// What all attempts of one race share.
#[derive(Debug)]
struct Race {
    target: Target,
    claim: Claim,
    tls: Option<Tls>,
    socket_timeout: Duration,
}

impl Target {
    /// The servers for the next connection. Those of `servers` keep their order, and come first.
    pub fn current_servers(&self) -> Vec<String> {
        current_servers(&self.servers, self.tls.as_deref().filter(|_| self.follows_cluster))
    }

    /// Whether both describe the same device. The cluster's addresses may have changed in between.
    pub(crate) fn is_same(&self, mut other: Self) -> bool {
        if self.follows_cluster {
            other.servers.clone_from(&self.servers);
        }
        other.preference.clone_from(&self.preference);
        *self == other
    }

    /// Opens a session at the nearest server. `avoid` is asked only while no other answers.
    pub(crate) async fn dial(
        &self,
        claim: Claim,
        avoid: Option<&str>,
        socket_timeout: Duration,
    ) -> Result<Session, DialError> {
        let offer = self.race(claim, &self.preference, avoid, socket_timeout).await?;
        let server = offer.link.server.clone();
        let error = match self.open(claim, offer).await {
            Err(error) if error.is_unavailable() => error,
            opened => return opened,
        };
        // A server may describe the volume, but reach no leader. It would win each attempt.
        match self.race(claim, &self.preference, Some(server.as_str()), socket_timeout).await {
            Ok(other) if other.link.server != server => self.open(claim, other).await,
            _ => Err(error),
        }
    }

    async fn open(&self, claim: Claim, offer: Offer) -> Result<Session, DialError> {
        let Offer { negotiation, link, with_branch, .. } = offer;
        let has_branch = with_branch.is_some();
        let name = with_branch.map_or_else(|| self.export(claim), Ok)?;
        let attached = timeout(ATTACH_TIMEOUT, negotiation.attach(&name)).await;
        let attached = attached.unwrap_or(Err(ConnectError::TimedOut(ATTACH_TIMEOUT)));
        let (stream, export) = attached.map_err(|error| self.classify(error).at(&link.server))?;
        let branch = export.description.clone().filter(|text| has_branch && !text.is_empty());
        let session = Session { stream, export, link, branch };
        if self.snapshot.is_some() && session.export.description != self.snapshot {
            session.close().await;
            return Err(DialError::NoVolume);
        }
        Ok(session)
    }

    /// Asks for the volume's size, without a session.
    ///
    /// # Errors
    /// No server describes the volume.
    pub async fn size(&self) -> Result<u64, DialError> {
        let offer = self.race(Claim::Resume, &Preference::IN_ORDER, None, STALL_TIMEOUT).await?;
        offer.negotiation.abort().await;
        Ok(offer.export.size)
    }

    /// Asks whether this writer holds or awaits the volume, with no other writer behind it.
    ///
    /// # Errors
    /// No server describes the volume.
    pub async fn is_last_writer(&self) -> Result<bool, DialError> {
        Ok(self.place().await? == Place::Last)
    }

    /// Asks where this writer stands among the volume's writers, without a session.
    ///
    /// # Errors
    /// No server describes the volume.
    pub async fn place(&self) -> Result<Place, DialError> {
        let offer = self.race(Claim::Place, &Preference::IN_ORDER, None, STALL_TIMEOUT).await?;
        offer.negotiation.abort().await;
        let text = offer.export.description.as_deref();
        let known = [Place::Last, Place::Followed, Place::Released, Place::TakenOver];
        Ok(known.into_iter().find(|it| text == Some(it.as_str())).unwrap_or(Place::None))
    }

    fn classify(&self, error: ConnectError) -> DialError {
        let reason = match &error {
            _ if self.migration == Migration::Off => None,
            // An older server takes the suffix for a part of the writer ID.
            ConnectError::Refused { error: ERR_INVALID, .. } => {
                Some("the server is too old for live migration")
            }
            ConnectError::Refused { error: ERR_UNSUP, .. } => {
                Some("the format level is too low for live migration: run `nbdctl cluster upgrade`")
            }
            _ => None,
        };
        reason.map_or_else(|| classify(error), |reason| DialError::Unsupported(reason.to_owned()))
    }

    async fn race(
        &self,
        claim: Claim,
        preference: &Preference,
        avoid: Option<&str>,
        socket_timeout: Duration,
    ) -> Result<Offer, DialError> {
        let tls = self.tls.as_deref().map(Tls::open_client).transpose();
        let tls = tls.map_err(|error| DialError::Invalid(error.to_string()))?;
        let race = Arc::new(Race { target: self.clone(), claim, tls, socket_timeout });
        let candidate = |address: String| Candidate {
            turn: if Some(address.as_str()) == avoid { Turn::Fallback } else { Turn::Normal },
            address,
        };
        let local = preference.local_server.clone().filter(|it| Some(it.as_str()) != avoid);
        let local = local.map(|address| Candidate { address, turn: Turn::Optional });
        let servers = self.current_servers().into_iter().map(candidate).chain(local).collect();
        let ask = |server: String| Arc::clone(&race).ask_server(server);
        preference.choose(servers, ask, DialError::is_refusal).await.map_err(DialError::of_race)
    }

    fn export(&self, claim: Claim) -> Result<ExportName, DialError> {
        let Self { volume, writer_id, .. } = self;
        export_name(&match claim {
            _ if self.read_only => format!("{volume}@ro"),
            Claim::First => format!("{volume}@single:{writer_id}{}", self.migration.suffix()),
            Claim::Resume => format!("{volume}@single:{writer_id},resume"),
            Claim::Place => format!("{volume}@single:{writer_id}{}", WriterMode::Place.suffix()),
        })
    }
}

impl Race {
    async fn ask_server(self: Arc<Self>, server: String) -> Result<Answer<Offer>, DialError> {
        // A stale address may belong to another cluster, and NBD cannot detect that.
        let connector = Connector::fresh_only();
        let ask = |address| Arc::clone(&self).ask_address(server.clone(), address);
        let answer = timeout(DESCRIBE_TIMEOUT, connector.reach(&server, ask)).await;
        let timed_out = |_| Err(classify(ConnectError::TimedOut(DESCRIBE_TIMEOUT)));
        answer.unwrap_or_else(timed_out).map_err(|error| error.at(&server))
    }

    async fn ask_address(
        self: Arc<Self>,
        server: String,
        address: SocketAddr,
    ) -> Result<Answer<Offer>, DialError> {
        let started_at = Instant::now();
        let stream = tcp::connect(address, self.tls.as_ref(), self.socket_timeout).await?;
        let round_trip = started_at.elapsed();
        let socket = SocketId::of(&stream)?;
        let mut negotiation = Negotiation::new(stream, &server, self.tls.clone());
        match self.describe(&mut negotiation, &self.target.export(self.claim)?).await {
            Ok(export) => {
                let with_branch = self.export_with_branch(&mut negotiation).await?;
                let (link, locality) = (Link { server, socket }, export.locality);
                let value = Offer { negotiation, export, link, with_branch };
                Ok(Answer { value, locality, round_trip })
            }
            Err(DialError::NoVolume) => Err(self.why_unknown(&mut negotiation).await),
            Err(error) => Err(error),
        }
    }

    /// `None` if the device needs no branch, or the server is too old to report it. A writer learns
    /// of a change because it cannot resume.
    async fn export_with_branch(
        &self,
        at: &mut Negotiation,
    ) -> Result<Option<ExportName>, DialError> {
        let Target { volume, read_only: true, snapshot: None, .. } = &self.target else {
            return Ok(None);
        };
        let Ok(export) = export_name(&format!("{volume}@ro,branch")) else { return Ok(None) };
        match self.describe(at, &export).await {
            Ok(_) => Ok(Some(export)),
            Err(DialError::NoVolume | DialError::Unsupported(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// An older server takes the whole export name for the name of a new volume.
    async fn describe(
        &self,
        at: &mut Negotiation,
        export: &ExportName,
    ) -> Result<RemoteExport, DialError> {
        let found = at.describe(export).await.map_err(|error| self.target.classify(error))?;
        let is_canonical =
            found.name.as_ref().is_some_and(|name| name.as_str() == self.target.volume);
        is_canonical.then_some(found).ok_or_else(too_old)
    }

    /// Tells a missing volume from an older server, which knows the volume but no suffix.
    async fn why_unknown(&self, at: &mut Negotiation) -> DialError {
        let Target { volume, writer_id, .. } = &self.target;
        let compare = async {
            // A server that creates volumes describes a missing one under both of these names.
            match self.describe(at, &export_name(&format!("{volume}@single:{writer_id}"))?).await {
                Ok(_) => Ok(DialError::NoVolume),
                Err(DialError::NoVolume) => {
                    self.describe(at, &export_name(volume)?).await.map(|_| too_old())
                }
                Err(error) => Err(error),
            }
        };
        compare.await.unwrap_or_else(|error| error)
    }
}

impl Session {
    /// The socket, if the kernel can use it directly.
    pub(crate) fn plain_socket(&self) -> Option<BorrowedFd<'_>> {
        (!self.stream.is_tls()).then(|| self.stream.tcp().as_fd())
    }

    /// Ends a session that no device will use, so that the volume is free at once.
    pub(crate) async fn close(mut self) {
        let mut request = bytes::BytesMut::new();
        encode_disconnect(&mut request, ReplyStyle::Simple);
        // After an error, the cluster frees the volume when its writer timeout ends.
        let _ = self.stream.write_all(&request).await;
        let _ = self.stream.shutdown().await;
    }
}

impl DialError {
    /// Whether no server could serve the volume, so that another attempt may succeed.
    pub const fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::NotReady(_))
    }

    /// Why the cluster has refused the writer, if that is the error.
    pub fn writer_refusal(&self) -> Option<WriterRefusal<'_>> {
        if let Self::Refused(message) = self { WriterRefusal::of(message) } else { None }
    }

    const fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_))
    }

    /// The result of a race without a winner. A missing volume ends a device, so all servers must
    /// agree on it: a replica also answers so for the volumes of shards that it does not host.
    fn of_race(errors: Vec<Self>) -> Self {
        let (mut failure, mut is_unknown) = (None, false);
        for error in errors {
            match error {
                Self::Refused(_) => return error,
                Self::NoVolume => is_unknown = true,
                // A server that answered says more than one that is down.
                _ if matches!(failure, Some(Self::Unsupported(_))) => {}
                _ => failure = Some(error),
            }
        }
        match (failure, is_unknown) {
            (None, true) => Self::NoVolume,
            (None, false) => Self::Invalid("no server is given".to_owned()),
            (Some(mut failure), true) => {
                if let Self::Unavailable(reason) | Self::NotReady(reason) = &mut failure {
                    reason.push_str("; another server does not know the volume");
                }
                failure
            }
            (Some(failure), false) => failure,
        }
    }

    /// Names the server in errors that concern only this server.
    fn at(mut self, server: &str) -> Self {
        if let Self::Unsupported(reason) | Self::Unavailable(reason) | Self::NotReady(reason) =
            &mut self
        {
            *reason = format!("{server}: {reason}");
        }
        self
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The servers that the directory `tls` has learnt from the cluster, or else the `given` ones.
/// Those that are in both keep their given order, and come first.
pub fn current_servers(given: &[String], tls: Option<&Path>) -> Vec<String> {
    let learnt = tls.and_then(Addresses::load).map(|it| it.nbd);
    let Some(mut servers) = learnt.filter(|it| !it.is_empty()) else { return given.to_vec() };
    servers.sort_by_key(|server| given.iter().position(|it| it == server).unwrap_or(usize::MAX));
    servers
}

fn classify(error: ConnectError) -> DialError {
    match error {
        ConnectError::Refused { error: ERR_POLICY, message } if message.is_empty() => {
            DialError::Refused("it has another writer".to_owned())
        }
        ConnectError::Refused { error: ERR_POLICY, message } => DialError::Refused(message),
        ConnectError::Refused { error: ERR_UNKNOWN, .. } => DialError::NoVolume,
        ConnectError::Refused { error: ERR_UNSUP, .. } => {
            DialError::Unsupported("the format level is too low for writer IDs".to_owned())
        }
        other @ ConnectError::Refused { .. } => DialError::NotReady(other.to_string()),
        other => DialError::Unavailable(other.to_string()),
    }
}

fn too_old() -> DialError {
    DialError::Unsupported("the server is too old for writer IDs".to_owned())
}

fn export_name(name: &str) -> Result<ExportName, DialError> {
    let name = ExportName::from_bytes(name.as_bytes());
    name.map_err(|error| DialError::Invalid(format!("the volume name is not usable: {error}")))
}
