//! The new process's side of a takeover.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nbd_front::Finder;
use nbd_model::{ClusterId, ShardId};
use nbd_rpc::known_cluster::parse_id;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::time::timeout;
use tracing::warn;

use super::channel::{Channel, ChannelError, Kind, Message};
use super::hand_off::CAPABILITIES;
use super::{ClusterIdentity, READY_TIMEOUT, REPLY_TIMEOUT, TakeoverError};

/// A running process that has shared its listening sockets and still serves.
#[derive(Debug)]
pub(crate) struct RunningBalancer {
    channel: Channel,
    nbd: TcpListener,
    http: TcpListener,
    /// `None` if that process knows no ID, or is of a release without IDs.
    cluster_id: Option<ClusterId>,
}

/// How the takeover handshake ended. The new process holds the listening sockets in both cases.
#[derive(Debug)]
pub(crate) enum TakeoverResult {
    /// The predecessor stopped accepting and will hand off its clients one by one.
    Orderly { channel: Channel, takeover: UnixListener },
    /// The predecessor disconnected before `Yours`, usually because it died.
    Orphaned,
}

/// Connects to the load balancer that listens at `path`, if any, and receives its listeners.
pub(crate) async fn find(
    path: &Path,
    identity: &ClusterIdentity,
) -> Result<Option<RunningBalancer>, TakeoverError> {
    let Some((channel, answer)) = introduce(path, identity, Kind::Hello).await? else {
        return Ok(None);
    };
    let Some(Message { kind: Kind::Listeners, descriptors, body, .. }) = answer else {
        return Err(unexpected_reply(answer));
    };
    let [nbd, http] = descriptors.try_into().map_err(|_| TakeoverError::UnexpectedMessage)?;
    let cluster_id =
        parse_id(&String::from_utf8_lossy(&body)).map_err(|_| TakeoverError::UnexpectedMessage)?;
    Ok(Some(RunningBalancer { channel, nbd: listener(nbd)?, http: listener(http)?, cluster_id }))
}

/// Sends `identity` in a message of type `kind` to the process at `path`. Returns the channel and
/// the reply, or `None` if nothing listens there.
pub(super) async fn introduce(
    path: &Path,
    identity: &ClusterIdentity,
    kind: Kind,
) -> Result<Option<(Channel, Option<Message>)>, TakeoverError> {
    let stream = match UnixStream::connect(path).await {
        Ok(stream) => stream,
        Err(error) if is_no_listener(&error) => return Ok(None),
        Err(source) => return Err(TakeoverError::Socket { path: path.to_owned(), source }),
    };
    let mut channel = Channel::new(stream)?;
    let introduced = async {
        channel.send(kind, &identity.0, &[]).await?;
        channel.receive().await
    };
    let answer = timeout(REPLY_TIMEOUT, introduced).await.map_err(|_| TakeoverError::Timeout)??;
    Ok(Some((channel, answer)))
}

fn is_no_listener(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

fn listener(socket: OwnedFd) -> Result<TcpListener, TakeoverError> {
    let listener = std::net::TcpListener::from(socket);
    let usable = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener));
    usable.map_err(TakeoverError::Listener)
}

pub(super) fn unexpected_reply(answer: Option<Message>) -> TakeoverError {
    match answer {
        Some(Message { kind: Kind::Refused, body, .. }) => {
            TakeoverError::Refused(String::from_utf8_lossy(&body).into_owned())
        }
        Some(_) => TakeoverError::UnexpectedMessage,
        None => TakeoverError::Channel(ChannelError::Truncated),
    }
}

impl RunningBalancer {
    pub(crate) const fn nbd(&self) -> &TcpListener {
        &self.nbd
    }

    pub(crate) const fn http(&self) -> &TcpListener {
        &self.http
    }

    pub(crate) const fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Takes over when all leaders are reached or [`READY_TIMEOUT`] passes. Returns the NBD and
    /// HTTP listeners, from which only this process now accepts.
    ///
    /// Refuses the clients of another cluster, because a restored copy would resume their sessions
    /// on older data. If this process has no ID yet, it gets the ID of the running process.
    pub(crate) async fn replace(
        self,
        finder: &Finder,
    ) -> Result<(TcpListener, TcpListener, TakeoverResult), TakeoverError> {
        let Self { mut channel, nbd, http, cluster_id } = self;
        let cluster = finder.id_search().cluster();
        let answer = tokio::select! {
            // The predecessor sends nothing before `Take`, so this branch detects a disconnect.
            early = channel.receive() => early,
            became_ready = timeout(READY_TIMEOUT, leaders_reached(finder)) => {
                if let Some(running) = cluster_id {
                    // Shard 0 is the first to have the ID.
                    let other = |configured| TakeoverError::OtherClusterId { running, configured };
                    cluster.learn(ShardId(0), running).map_err(other)?;
                }
                if became_ready.is_err() {
                    if !finder.reaches_a_node() {
                        return Err(TakeoverError::NoNode);
                    }
                    let within = READY_TIMEOUT;
                    warn!(?within, "not every leader is reached: taking over anyway");
                }
                let asked = async {
                    channel.send(Kind::Take, &CAPABILITIES, &[]).await?;
                    channel.receive().await
                };
                match timeout(REPLY_TIMEOUT, asked).await {
                    Ok(answer) => answer,
                    Err(_) => {
                        let late = close_and_receive(&mut channel).await;
                        Ok(Some(late.ok_or(TakeoverError::Timeout)?))
                    }
                }
            }
        };
        let succession = match answer {
            Ok(Some(Message { kind: Kind::Yours, descriptors, .. })) => {
                let [socket] =
                    descriptors.try_into().map_err(|_| TakeoverError::UnexpectedMessage)?;
                let takeover = std::os::unix::net::UnixListener::from(socket);
                let usable = takeover.set_nonblocking(true);
                let takeover = usable.and_then(|()| UnixListener::from_std(takeover));
                TakeoverResult::Orderly {
                    channel,
                    takeover: takeover.map_err(TakeoverError::Listener)?,
                }
            }
            Ok(Some(message)) => return Err(unexpected_reply(Some(message))),
            Ok(None) | Err(ChannelError::Io(_) | ChannelError::Truncated) => {
                TakeoverResult::Orphaned
            }
            Err(error) => return Err(error.into()),
        };
        Ok((nbd, http, succession))
    }
}

/// Closes the channel and returns a reply that arrived just before. A late `Yours` is binding,
/// because the predecessor has stopped accepting.
async fn close_and_receive(channel: &mut Channel) -> Option<Message> {
    channel.close();
    channel.receive().await.ok().flatten()
}

async fn leaders_reached(finder: &Finder) {
    for mut status in finder.statuses() {
        if status.wait_for(|status| status.is_confirmed).await.is_err() {
            return;
        }
    }
}
