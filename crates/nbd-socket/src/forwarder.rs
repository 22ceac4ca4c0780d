//! Accepts clients, and gives each a task.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nbd_attach::limits::STALL_TIMEOUT;
use nbd_model::{WriterId, volume_name};
use nbd_proto::ExportName;
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument as _, info, info_span, warn};

use crate::limits::{ACCEPT_DELAY, HANDSHAKE_WAIT, RETURN_AFTER};
use crate::servers::Servers;
use crate::{handshake, resume, session};

/// Serves the clients of one socket.
#[derive(Debug)]
pub struct Forwarder {
    pub(crate) servers: Servers,
    /// A connection that answers no request for this long is replaced.
    pub stall_timeout: Duration,
    /// See [`HANDSHAKE_WAIT`].
    pub handshake_wait: Duration,
    /// See [`RETURN_AFTER`].
    pub return_after: Duration,
    writers: Arc<Writers>,
    clients: TaskTracker,
}

/// The newest client of each volume and writer ID. A leaf lock.
type Writers = Mutex<HashMap<(String, WriterId), Signals>>;

#[derive(Debug, Clone, Default)]
struct Signals {
    must_end: CancellationToken,
    has_ended: CancellationToken,
}

/// Lets a later client with the same writer ID end this one.
#[derive(Debug)]
pub(crate) struct Presence {
    writers: Arc<Writers>,
    signals: Signals,
    writer: Option<(String, WriterId)>,
}

impl Forwarder {
    /// A forwarder with the default times.
    #[must_use]
    pub fn new(servers: Servers) -> Self {
        Self {
            servers,
            stall_timeout: STALL_TIMEOUT,
            handshake_wait: HANDSHAKE_WAIT,
            return_after: RETURN_AFTER,
            writers: Arc::default(),
            clients: TaskTracker::new(),
        }
    }

    /// Whether any client is connected.
    #[must_use]
    pub fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Accepts clients. They stay connected when this future is dropped.
    pub async fn serve(self: Arc<Self>, listener: UnixListener) -> Infallible {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => {
                    let pid = socket.peer_cred().ok().and_then(|peer| peer.pid());
                    let client = Arc::clone(&self).serve_until_replaced(socket);
                    self.clients.spawn(client.instrument(info_span!("client", pid)));
                }
                Err(error) => {
                    warn!(%error, "cannot accept a client: raise the limit of open files");
                    sleep(ACCEPT_DELAY).await;
                }
            }
        }
    }

    async fn serve_until_replaced(self: Arc<Self>, socket: UnixStream) {
        let (writers, signals) = (Arc::clone(&self.writers), Signals::default());
        let mut presence = Presence { writers, signals: signals.clone(), writer: None };
        tokio::select! {
            biased;
            () = signals.must_end.cancelled() => {
                warn!("client disconnected: a new client has its writer ID");
            }
            () = self.serve_client(socket, &mut presence) => {}
        }
    }

    async fn serve_client(&self, mut socket: UnixStream, presence: &mut Presence) {
        let accepted = match handshake::run(self, &mut socket, presence).await {
            Ok(Some(accepted)) => accepted,
            Ok(None) => return,
            Err(error) => return info!(%error, "handshake failed"),
        };
        let span = info_span!("attached", export = ?accepted.name.as_str());
        let session = async {
            let (server, can_resume) = (&accepted.attachment.server, accepted.resume.is_some());
            info!(server, can_resume, "client attached");
            match session::run(self, &socket, accepted).await {
                Ok(()) => info!("client detached"),
                Err(reason) => warn!(%reason, "client disconnected"),
            }
        };
        session.instrument(span).await;
    }
}

impl Presence {
    /// Two clients with one ID would take the volume from each other for ever. Returns once the
    /// earlier one has no connection.
    pub(crate) async fn replace_earlier_client(&mut self, export: &ExportName) {
        self.withdraw();
        let Some((volume, id)) = resume::writer_of(export) else { return };
        let writer = self.writer.insert((volume_name(volume).to_owned(), id));
        let earlier = self.writers.lock().insert(writer.clone(), self.signals.clone());
        if let Some(earlier) = earlier {
            earlier.must_end.cancel();
            earlier.has_ended.cancelled().await;
        }
    }

    fn withdraw(&mut self) {
        let mut writers = self.writers.lock();
        let is_newest = |writer: &_| {
            writers.get(writer).is_some_and(|newest| newest.must_end == self.signals.must_end)
        };
        if let Some(writer) = self.writer.take().filter(is_newest) {
            writers.remove(&writer);
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.withdraw();
        self.signals.has_ended.cancel();
    }
}
