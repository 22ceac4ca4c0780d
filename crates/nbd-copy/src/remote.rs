//! An NBD endpoint that reconnects automatically: a volume, or an image served by `qemu-nbd`.
//!
//! Every request of a copy is safe to repeat. A repeated write stores the same bytes, and no other
//! request of the copy writes to that range.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use nbd_client::{Address, ConnectError, Connection, ConnectionLost, Error, Options};
use nbd_proto::constants::{TransmissionFlags, option_reply};
use nbd_proto::{ClientHandshakeError, Command, ExportName, NbdError, SuccessReply};
use nbd_tls::Tls;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::endpoint::Region;
use super::failure::FailureKind::{self, Conflict, NotAllowed, NotFound, Other, Unavailable};
use super::failure::{Failure, FailureCause};
use super::progress::Progress;
use super::rate::RateLimit;
use super::servers::NbdServers;
use crate::human;
use crate::volume_ref::{ConfirmError, NBD_HINT, TLS_HINT, VolumeRef};

/// Number of connections to a server that supports multi-conn.
const CONNECTIONS: usize = 4;

/// Initial and maximum delay between connection attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// A connection is dropped after this long without a reply, or after `--retry-for` if that is
/// shorter.
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The same limit while another server could take over. It exceeds an election. Connections that
/// begin in an outage get the longer limit, so that a slow cluster still makes progress.
const STALL_TIMEOUT_WITH_SPARE: Duration = Duration::from_secs(5);

/// In effect no timeout. If a private `qemu-nbd` exits, its socket closes.
const QEMU_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Maximum length of a block status request: block-aligned and within 32 bits.
const STATUS_BYTES_MAX: u64 = 1 << 31;

/// Who serves an export.
#[derive(Debug, Clone)]
pub(super) enum Location {
    Cluster(NbdServers),
    /// The socket of a private `qemu-nbd`.
    Qemu(PathBuf),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster(servers) => servers.fmt(f),
            Self::Qemu(socket) => socket.display().fmt(f),
        }
    }
}

/// How to reach an export.
#[derive(Debug, Clone)]
pub(super) struct RemoteConfig {
    pub(super) address: Location,
    pub(super) tls: Option<Tls>,
    pub(super) export: ExportName,
    /// The name of the export in messages.
    pub(super) name: String,
    /// How long to keep reconnecting.
    pub(super) retry_for: Duration,
    /// The snapshot, or the volume if the control API knows it.
    pub(super) known: Option<VolumeRef>,
    pub(super) read_limit: Option<RateLimit>,
}

impl RemoteConfig {
    /// Selects `VOLUME@ro`, if the server knows the suffix. The plain name counts as a writer, so
    /// it is refused beside a single writer, and keeps one out.
    pub(super) async fn prefer_read_only(mut self) -> Self {
        let read_only = format!("{}@ro", self.name).parse::<ExportName>();
        if let (Location::Cluster(servers), Ok(read_only)) = (&self.address, read_only) {
            let address = &servers.pick().await.to_string();
            let timeout = options(&self).connect_timeout;
            let name = nbd_client::canonical_name(address, self.tls.as_ref(), &read_only, timeout);
            // An earlier release reports the whole name, and would create such a volume.
            if name.await.ok().flatten().is_some_and(|name| name.as_str() == self.name) {
                self.export = read_only;
            }
        }
        self
    }

    /// Fails if the volume was deleted or replaced. Attaching could silently recreate a deleted
    /// volume.
    async fn confirm(&self) -> Result<(), ConfirmError> {
        match &self.known {
            Some(known) => known.confirm().await,
            None => Ok(()),
        }
    }

    /// Whether the server's list of exports lacks the volume. A private `qemu-nbd` always has its
    /// image.
    async fn is_unlisted(&self) -> Result<bool, ConnectError> {
        match (&self.address, ExportName::from_bytes(self.name.as_bytes())) {
            (Location::Cluster(servers), Ok(name)) => {
                let address = &servers.pick().await.to_string();
                let timeout = options(self).connect_timeout;
                nbd_client::lacks_export(address, self.tls.as_ref(), &name, timeout).await
            }
            _ => Ok(false),
        }
    }

    /// Fails if the control API knows the volume, but the NBD server does not. Attaching would
    /// create an empty volume in the wrong cluster.
    pub(super) async fn check_cluster(&self) -> Result<(), Failure> {
        let Self { address, name, known: Some(known), .. } = self else { return Ok(()) };
        // The server lists no snapshots, and it has reported this one itself.
        if known.is_snapshot() {
            return Ok(());
        }
        if matches!(self.is_unlisted().await, Ok(true)) && known.confirm().await.is_ok() {
            let message = format!("volume {name:?} exists, but {address} serves another cluster");
            let hint = "--nbd and --server must name the same cluster";
            return Err(Failure::new(NotFound, message).hint(hint));
        }
        Ok(())
    }

    /// Ties a shared writer to one server. A server that was only frozen could otherwise deliver
    /// an old write after the copy has ended. The shard rejects such writes of a single writer.
    async fn tie_shared_writer(&mut self) {
        let suffix = self.export.as_str().strip_prefix(&self.name).unwrap_or_default();
        let is_snapshot = self.known.as_ref().is_some_and(VolumeRef::is_snapshot);
        let timeout = options(self).connect_timeout;
        if let Location::Cluster(servers) = &mut self.address
            && !(is_snapshot || suffix == "@ro" || suffix.starts_with("@single:"))
        {
            servers.keep_one(&self.export, timeout).await;
        }
    }

    async fn connect(&self, in_outage: bool) -> Result<Connection, AttachFailure> {
        let mut options = options(self);
        let servers = match &self.address {
            Location::Cluster(servers) => servers,
            Location::Qemu(socket) => {
                let address = Address::Unix(socket.clone());
                return Ok(Connection::open(&address, &self.export, &options).await?);
            }
        };
        if servers.has_several() && !in_outage {
            options.stall_timeout = options.stall_timeout.min(STALL_TIMEOUT_WITH_SPARE);
        }
        let server = servers.nearest(&self.export, options.connect_timeout).await;
        let opened = self.connect_at(server.to_string(), server != servers.first(), &options).await;
        opened.inspect_err(|_| servers.pass_over(&server.to_string()))
    }

    /// A spare server may lead to another cluster with the same names, and nobody would have
    /// noticed before. So the control API must see the new session.
    async fn connect_at(
        &self,
        server: String,
        is_spare: bool,
        options: &Options,
    ) -> Result<Connection, AttachFailure> {
        let witness = self.known.as_ref().filter(|_| is_spare);
        let before = match witness {
            Some(known) => known.session_ids().await?,
            None => None,
        };
        let address = Address::Tcp(server);
        let connection = Connection::open(&address, &self.export, options).await?;
        if let (Some(known), Some(before)) = (witness, before)
            && known.session_ids().await?.is_some_and(|now| now.is_subset(&before))
        {
            let message = format!("{address} serves another cluster than the control API");
            let failure = Failure::new(Conflict, message).hint("remove it from the NBD addresses");
            return Err(ConfirmError::Gone(failure).into());
        }
        Ok(connection)
    }

    /// Attaches, and confirms the identity of the volume before and afterwards.
    async fn attach(&self, in_outage: bool) -> Result<Connection, AttachFailure> {
        self.confirm().await?;
        let opened = self.connect(in_outage).await;
        // Check even after a failure, because a deleted volume would explain the failure.
        self.confirm().await?;
        let connection = opened?;
        // Several servers can share the address. An earlier release creates an empty volume with
        // the whole name, and the copy would consist of its zeros.
        let has_suffix = self.export.as_str().strip_suffix("@ro") == Some(&self.name);
        if has_suffix && !connection.supports(TransmissionFlags::READ_ONLY) {
            let message = format!(
                "it has attached a volume named {:?}: upgrade all load balancers, and delete that \
                 volume if this command has created it",
                self.export.as_str()
            );
            return Err(ConnectError::Refused { error: option_reply::ERR_UNSUP, message }.into());
        }
        Ok(connection)
    }

    /// The kind of failure for an unreachable server. A private `qemu-nbd` never comes back, so its
    /// loss is not reported as temporary.
    fn lost_kind(&self) -> FailureKind {
        match self.address {
            Location::Qemu(_) => Other,
            Location::Cluster(_) => Unavailable,
        }
    }
}

/// Why an attempt to attach failed.
#[derive(Debug)]
enum AttachFailure {
    ConfirmError(ConfirmError),
    Refused(ConnectError),
}

impl From<ConfirmError> for AttachFailure {
    fn from(error: ConfirmError) -> Self {
        Self::ConfirmError(error)
    }
}

impl From<ConnectError> for AttachFailure {
    fn from(error: ConnectError) -> Self {
        Self::Refused(error)
    }
}

/// Bytes that the volume is known to hold. NBD has no volume ids, so without a control API only the
/// content distinguishes a volume from its replacement.
#[derive(Debug, Clone)]
pub(super) struct KnownData {
    pub(super) offset: u64,
    pub(super) data: Bytes,
}

/// An export that is reattached whenever a connection is lost.
#[derive(Debug)]
pub(super) struct Remote {
    config: RemoteConfig,
    size: u64,
    has_status: bool,
    flags: TransmissionFlags,
    /// An entry stays locked while its connection is being opened.
    connections: Vec<Mutex<Option<Connection>>>,
    next: AtomicUsize,
    /// The start of the current outage, if any.
    down_since: std::sync::Mutex<Option<Instant>>,
    /// Whether the list of exports stands in for the control API. Some servers do not list all
    /// their exports, so the list must have had the volume at the start.
    checks_list: bool,
    known_data: std::sync::Mutex<Option<KnownData>>,
    progress: Arc<Progress>,
}

impl Remote {
    /// Attaches for the first time. I/O errors are not retried, because the server has never been
    /// reached.
    pub(super) async fn open(mut config: RemoteConfig, progress: Arc<Progress>) -> Result<Self> {
        let started_at = Instant::now();
        config.tie_shared_writer().await;
        config.check_cluster().await?;
        let mut wait = BACKOFF.0;
        let connection = loop {
            match config.attach(false).await {
                Ok(connection) => break connection,
                Err(AttachFailure::ConfirmError(ConfirmError::Gone(failure))) => {
                    return Err(failure.into());
                }
                Err(AttachFailure::ConfirmError(ConfirmError::Unavailable(failure))) => {
                    if started_at.elapsed() >= config.retry_for {
                        return Err(failure.into());
                    }
                    sleep(wait).await;
                    wait = (2 * wait).min(BACKOFF.1);
                }
                Err(AttachFailure::Refused(error))
                    if error.is_transient()
                        && !matches!(error, ConnectError::Io(_))
                        && started_at.elapsed() < config.retry_for =>
                {
                    sleep(wait).await;
                    wait = (2 * wait).min(BACKOFF.1);
                }
                Err(AttachFailure::Refused(error)) => {
                    let may_be_wrong_address = matches!(config.address, Location::Cluster(_))
                        && !matches!(error, ConnectError::Refused { .. } | ConnectError::Tls(_));
                    let failure = Failure::from(attach_error(&config, error));
                    bail!(if may_be_wrong_address { failure.hint(NBD_HINT) } else { failure });
                }
            }
        };
        let many = connection.supports(TransmissionFlags::CAN_MULTI_CONN);
        let (size, flags) = (connection.size(), connection.attached().export.flags);
        let has_status = connection.attached().allocation_context.is_some();
        let mut connections = vec![Mutex::new(Some(connection))];
        connections.resize_with(if many { CONNECTIONS } else { 1 }, || Mutex::new(None));
        let (next, down_since) = (AtomicUsize::new(0), std::sync::Mutex::new(None));
        let checks_list = config.known.is_none() && matches!(config.is_unlisted().await, Ok(false));
        Ok(Self {
            config,
            size,
            has_status,
            flags,
            connections,
            next,
            down_since,
            checks_list,
            known_data: std::sync::Mutex::new(None),
            progress,
        })
    }

    /// Sets the data that every new connection must find, unless a control API identifies the
    /// volume.
    pub(super) fn expect_data(&self, known_data: Option<KnownData>) {
        *self.known_data() = known_data.filter(|_| self.config.known.is_none());
    }

    /// Fails if the volume was deleted or replaced during the copy.
    pub(super) async fn confirm(&self) -> Result<()> {
        let mut wait = BACKOFF.0;
        loop {
            match self.config.confirm().await {
                Ok(()) => {
                    *self.down_since() = None;
                    return Ok(());
                }
                Err(ConfirmError::Gone(failure)) => return Err(failure.into()),
                Err(ConfirmError::Unavailable(failure)) => {
                    self.record_outage(Duration::ZERO, &failure)?
                }
            }
            sleep(wait).await;
            wait = (2 * wait).min(BACKOFF.1);
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Whether the server supports block status.
    pub(super) fn has_status(&self) -> bool {
        self.has_status
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(TransmissionFlags::READ_ONLY)
    }

    pub(super) async fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        if !self.has_status {
            return Ok(vec![Region { len, zero: false }]);
        }
        let len = len.min(STATUS_BYTES_MAX);
        let command = Command::BlockStatus { offset, len, req_one: false };
        match self.request(command, Bytes::new(), Vec::new()).await? {
            SuccessReply::Extents(extents) => {
                Ok(extents.iter().map(|it| Region { len: it.len, zero: it.zero }).collect())
            }
            SuccessReply::Done | SuccessReply::Data(_) => {
                unreachable!("status is answered with extents")
            }
        }
    }

    pub(super) async fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>> {
        if let Some(limit) = &self.config.read_limit {
            limit.admit(buffer.len() as u64).await;
        }
        let command = Command::Read { offset, len: buffer.len() as u64, dont_fragment: false };
        match self.request(command, Bytes::new(), buffer).await? {
            SuccessReply::Data(data) => Ok(data),
            SuccessReply::Done | SuccessReply::Extents(_) => {
                unreachable!("a read is answered with content")
            }
        }
    }

    pub(super) async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        let command = Command::Write { offset, len: data.len() as u64 };
        self.request(command, data, Vec::new()).await.map(drop)
    }

    /// Zeroes a range, and skips regions that are already zero.
    pub(super) async fn zero(&self, offset: u64, len: u64) -> Result<()> {
        let end = offset + len;
        let mut at = offset;
        while at < end {
            for Region { len, zero } in self.regions(at, end - at).await? {
                if !zero {
                    self.write_zeroes(at, len).await?;
                }
                at += len;
            }
        }
        Ok(())
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        if self.flags.contains(TransmissionFlags::SEND_WRITE_ZEROES) {
            let command = Command::WriteZeroes { offset, len, no_hole: false };
            return self.request(command, Bytes::new(), Vec::new()).await.map(drop);
        }
        let zeroes = Bytes::from(vec![0; 1 << 20]);
        let mut at = offset;
        while at < offset + len {
            let part = usize::try_from(offset + len - at).unwrap_or(usize::MAX).min(zeroes.len());
            self.write(at, zeroes.slice(..part)).await?;
            at += part as u64;
        }
        Ok(())
    }

    pub(super) async fn sync(&self) -> Result<()> {
        if !self.flags.contains(TransmissionFlags::SEND_FLUSH) {
            return Ok(());
        }
        self.request(Command::Flush, Bytes::new(), Vec::new()).await.map(drop)
    }

    /// Sends a request, and retries transient failures for up to `retry_for`.
    async fn request(
        &self,
        command: Command,
        payload: Bytes,
        mut buffer: Vec<u8>,
    ) -> Result<SuccessReply> {
        let slot = self.next.fetch_add(1, Ordering::Relaxed) % self.connections.len();
        loop {
            let connection = self.connection(slot).await?;
            // The buffer is lost with the connection. A retry allocates a new one.
            let buffer = std::mem::take(&mut buffer);
            match connection.request(command, payload.clone(), buffer).await {
                Ok(answer) => {
                    *self.down_since() = None;
                    return Ok(answer);
                }
                Err(error) if error.is_transient() => {
                    self.lost(&connection, slot, error).await?;
                }
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    /// Returns the connection at `slot`, and reconnects if necessary.
    async fn connection(&self, slot: usize) -> Result<Connection> {
        let mut held = self.connections[slot].lock().await;
        if let Some(connection) = held.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(connection.clone());
        }
        let mut wait = BACKOFF.0;
        loop {
            match self.reattach().await {
                Ok(connection) if connection.size() == self.size => {
                    *held = Some(connection.clone());
                    return Ok(connection);
                }
                Ok(connection) => bail!(
                    "{} has changed its size from {} to {}",
                    self.config.name,
                    human::exact_size(self.size),
                    human::exact_size(connection.size())
                ),
                Err(AttachFailure::ConfirmError(ConfirmError::Gone(failure))) => {
                    return Err(failure.into());
                }
                Err(AttachFailure::ConfirmError(ConfirmError::Unavailable(failure))) => {
                    self.record_outage(Duration::ZERO, &failure)?;
                }
                Err(AttachFailure::Refused(error)) if error.is_transient() => {
                    self.record_outage(Duration::ZERO, &error)?;
                }
                Err(AttachFailure::Refused(error)) => {
                    return Err(attach_error(&self.config, error));
                }
            }
            sleep(wait).await;
            wait = (2 * wait).min(BACKOFF.1);
        }
    }

    /// Opens another connection, unless the volume was deleted or replaced.
    async fn reattach(&self) -> Result<Connection, AttachFailure> {
        let gone = |kind, what: &str| {
            let message = format!("volume {:?} {what}", self.config.name);
            AttachFailure::from(ConfirmError::Gone(Failure::new(kind, message)))
        };
        if self.checks_list {
            match self.config.is_unlisted().await {
                Ok(true) => return Err(gone(NotFound, "was deleted")),
                // The outage of another shard spoils the list, but must not stop the copy.
                Ok(false) | Err(ConnectError::Refused { .. } | ConnectError::TimedOut(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let in_outage = self.down_since().is_some();
        let connection = self.config.attach(in_outage).await?;
        // The caller reports a changed size.
        let known_data = self.known_data().clone().filter(|_| connection.size() == self.size);
        let Some(KnownData { offset, data }) = known_data else { return Ok(connection) };
        let read = Command::Read { offset, len: data.len() as u64, dont_fragment: false };
        match connection.request(read, Bytes::new(), Vec::new()).await {
            Ok(SuccessReply::Data(found)) if found == data => Ok(connection),
            Ok(_) => Err(gone(Conflict, "was deleted and recreated, or another client changed it")),
            Err(error) => {
                let failure = Failure::with_causes(Unavailable, &error.into());
                Err(ConfirmError::Unavailable(failure).into())
            }
        }
    }

    fn known_data(&self) -> std::sync::MutexGuard<'_, Option<KnownData>> {
        self.known_data.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    async fn lost(&self, connection: &Connection, slot: usize, error: Error) -> Result<()> {
        let silence = match &error {
            Error::Lost(lost) => match **lost {
                ConnectionLost::TimedOut(silence) => silence,
                _ => Duration::ZERO,
            },
            // The server is shutting down, but may keep the connection open for a while.
            _ => {
                let mut held = self.connections[slot].lock().await;
                if held.as_ref().is_some_and(|held| held.is_same(connection)) {
                    *held = None;
                }
                drop(held);
                sleep(BACKOFF.0).await;
                Duration::ZERO
            }
        };
        self.record_outage(silence, &error)
    }

    /// Records an outage that began `silence` ago. Fails once the outage has lasted for
    /// `retry_for`.
    fn record_outage(&self, silence: Duration, error: &dyn std::error::Error) -> Result<()> {
        if matches!(self.config.address, Location::Qemu(_)) {
            bail!("{}: qemu-nbd has ended the connection: {error}", self.subject());
        }
        let now = Instant::now();
        let mut down_since = self.down_since();
        if down_since.is_none() {
            let name = &self.config.name;
            self.progress.info(&format!("{name}: {error}; retrying"));
        }
        let since = *down_since.get_or_insert(now.checked_sub(silence).unwrap_or(now));
        let retry_for = self.config.retry_for;
        if now.duration_since(since) < retry_for {
            return Ok(());
        }
        let message = format!("{} was unreachable for {retry_for:?}: {error}", self.config.name);
        Err(Failure::new(Unavailable, message).into())
    }

    fn down_since(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.down_since.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn failed(&self, error: Error) -> anyhow::Error {
        let full = error.nbd_error() == Some(NbdError::NoSpc);
        let hint = if full { ": out of disk space" } else { "" };
        anyhow::Error::from(error).context(format!("{}{hint}", self.subject()))
    }

    /// The start of the message about a failed request.
    fn subject(&self) -> String {
        let name = human::name(&self.config.name);
        match self.config.address {
            // `qemu-nbd` answers some read errors by closing the connection.
            Location::Qemu(_) if self.is_read_only() => format!(
                "the image {name} is damaged or unreadable, so the volume holds only a part of it"
            ),
            _ => name,
        }
    }
}

/// Turns a read error of an NBD server into `None`. A block without an intact copy causes one.
pub(super) fn if_readable<T>(read: Result<T>) -> Result<Option<T>> {
    let code = |error: &anyhow::Error| error.downcast_ref::<Error>().and_then(Error::nbd_error);
    match read {
        Err(error) if code(&error) == Some(NbdError::Io) => Ok(None),
        read => read.map(Some),
    }
}

fn options(config: &RemoteConfig) -> Options {
    if matches!(config.address, Location::Qemu(_)) {
        let (stall_timeout, connect_timeout) = (QEMU_TIMEOUT, QEMU_TIMEOUT);
        return Options { stall_timeout, connect_timeout, ..Options::default() };
    }
    let silence_max = config.retry_for.clamp(Duration::from_secs(1), STALL_TIMEOUT_MAX);
    let connect_max = silence_max.min(Options::default().connect_timeout);
    let tls = config.tls.clone();
    Options { stall_timeout: silence_max, connect_timeout: connect_max, tls, ..Options::default() }
}

fn attach_error(config: &RemoteConfig, error: ConnectError) -> anyhow::Error {
    let (unknown, transient) = (error.is_unknown_export(), error.is_transient());
    let RemoteConfig { address, name, .. } = config;
    let refused = |kind| Failure::new(kind, format!("attach {name} at {address}: {error}"));
    match error {
        _ if transient => {}
        ConnectError::Tls(_) => return refused(NotAllowed).into(),
        ConnectError::Refused { error: option_reply::ERR_TLS_REQD, .. } => {
            return refused(NotAllowed).hint(TLS_HINT).into();
        }
        ConnectError::Refused { error: option_reply::ERR_POLICY, .. }
            if config.export.as_str().starts_with(&format!("{name}@single:")) =>
        {
            return refused(Conflict).caused_by(FailureCause::of_attach(&error)).into();
        }
        ConnectError::Handshake(ClientHandshakeError::TlsRefused { .. }) => {
            let hint = "start the server with --tls, or use neither nbds:// nor a TLS directory";
            return refused(Other).hint(hint).into();
        }
        _ => {}
    }
    let error = anyhow::Error::from(error);
    if unknown {
        let message = format!(
            "there is no volume {name:?} at {address}, and the server does not create volumes on \
             attach; use `nbdctl volume create`"
        );
        return Failure::new(NotFound, message).into();
    }
    let error = error.context(format!("attach {name} at {address}"));
    if transient { Failure::with_causes(config.lost_kind(), &error).into() } else { error }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use nbd_proto::{ExportInfo, ExportRefusal, HandshakeEvent, ServerHandshake};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Attaches `export` of the volume `v`, at a server that offers every name.
    async fn attach(export: &str, read_only: bool) -> Result<Connection, AttachFailure> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = RemoteConfig {
            address: Location::Cluster(
                NbdServers::new(listener.local_addr().unwrap().to_string().parse()).unwrap(),
            ),
            tls: None,
            export: export.parse().unwrap(),
            name: "v".to_owned(),
            retry_for: Duration::from_secs(60),
            known: None,
            read_limit: None,
        };
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut handshake, mut input) = (ServerHandshake::new(), BytesMut::new());
            let mut attached = None;
            while attached.is_none() {
                let event = handshake.receive(&mut input).unwrap();
                let needs_input = event.is_none();
                if let Some(HandshakeEvent::Resolve { name, .. }) = event {
                    let info =
                        ExportInfo { name, description: String::new(), size: 512, read_only };
                    attached = handshake.answer_export(Ok::<_, ExportRefusal>(info));
                }
                stream.write_all(&handshake.take_output()).await.unwrap();
                if needs_input {
                    assert_ne!(stream.read_buf(&mut input).await.unwrap(), 0);
                }
            }
            stream
        };
        tokio::join!(config.attach(false), serve).0
    }

    #[tokio::test]
    async fn a_reader_refuses_a_volume_that_has_the_suffix_in_its_name() {
        attach("v", false).await.unwrap();
        attach("v@ro", true).await.unwrap();
        let failure = attach("v@ro", false).await.unwrap_err();
        assert!(
            matches!(&failure, AttachFailure::Refused(error) if !error.is_transient()),
            "{failure:?}"
        );
    }
}
