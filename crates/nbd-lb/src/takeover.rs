//! Replaces a running load balancer without refusing connections or disconnecting clients.
//!
//! The running process listens on a Unix socket (`--takeover`). A new process connects to it:
//!
//! ```text
//!  new                                    running
//!   │ ── Hello: cluster, shards ───────────▶ │   checks user, version and cluster
//!   │ ◀─ Listeners: cluster ID, NBD, HTTP ── │   both hold the listening sockets now
//!   │ (reaches the leader of every shard)    │   keeps serving
//!   │ (compares the cluster IDs)             │
//!   │ ── Take: capabilities ───────────────▶ │
//!   │ ◀── Yours: the Unix socket itself ──── │   from now on only the new process accepts
//!   │                                        │
//!   │ ◀─────────── Session: state, client ── │   for each attached client, between two requests
//!   │ ── Taken, or Kept ───────────────────▶ │   (see nbd-front, handover)
//!   │ ◀─ Spliced: state, client, replica ─── │   for each spliced client, between two copies
//!   │ ── Taken, or Kept ───────────────────▶ │
//!   │ ◀──────────────────── end of stream ── │   no clients remain, or the deadline has passed
//! ```
//!
//! The listening sockets stay open throughout, so connections in their backlogs survive. If the new
//! process dies before `Take`, nothing changes. If the old process dies before `Yours`, the new
//! process owns the listening sockets and starts serving.
//!
//! If the new process dies after `Yours`, the old process may still have clients. It sees the end
//! of the stream and probes the Unix socket (`serving.rs`). If nothing listens there, the old
//! process listens again. Otherwise it hands off its clients to the listening process:
//!
//! ```text
//!  with clients left                     serving
//!   │ ── Clients: cluster, shards ─────────▶ │
//!   │ ◀─────────── Take: capabilities ────── │
//!   │ ── Session, or Spliced ──────────────▶ │   and so on, as above
//! ```
//!
//! **Versions.** Existing messages never change. New data goes where older versions ignore it (the
//! bodies of `Listeners` and `Take`), or into messages sent only to peers that support them. An
//! older version closes the connection on `Clients`, and the sender retries later. Each message
//! names the version of its format. A process accepts a range of versions ([`channel`]), and
//! answers a first message outside this range with `Refused`.
//!
//! **Ownership.** A client belongs to the new process once `Taken` is in the old process's receive
//! queue. The new process touches a client only after sending `Taken` successfully. After a timeout
//! or a stream error, the old process first shuts down its end, so that nothing more can arrive. It
//! then reads the queued messages. Without a `Taken` among them, it keeps the client.
//!
//! **Permissions.** The socket file has mode 0600, and each side also checks the peer's user id.
//! Only that user should be able to write to the directory. The file remains after a process exits,
//! and the next process replaces the stale file.
//!
//! - [`channel`]: messages and descriptors over a Unix socket.
//! - `successor`, `predecessor`: the handshake in the new and in the old process.
//! - `hand_off`: sends and receives clients.
//! - `recovery`: offers the remaining clients after a successor is lost.

pub mod channel;
mod hand_off;
mod predecessor;
mod recovery;
mod successor;

use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nbd_model::ClusterId;
use nbd_service::ClusterConfig;
use tokio::net::UnixListener;

use self::channel::ChannelError;
pub(crate) use self::hand_off::{HandOffEnd, Successor, adopt};
pub(crate) use self::predecessor::Predecessor;
pub(crate) use self::recovery::offer_clients;
pub(crate) use self::successor::{RunningBalancer, TakeoverResult, find};

/// Timeout for replies that the other process can send immediately.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a new process waits to reach every shard's leader. A leaderless shard must not block an
/// upgrade, because its clients wait in either process.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the running process waits for `Take`.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

const _: () =
    assert!(TAKE_TIMEOUT.as_secs() > READY_TIMEOUT.as_secs() + 2 * REPLY_TIMEOUT.as_secs());

/// Why one process cannot take over from another.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error("cannot use {path} for takeovers")]
    Socket {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{0} is not a socket: remove the file or change --takeover")]
    NotASocket(PathBuf),
    #[error("cannot talk to the running load balancer")]
    Channel(#[from] ChannelError),
    #[error("the running load balancer did not answer within {REPLY_TIMEOUT:?}")]
    Timeout,
    #[error("the running load balancer refuses: {0}")]
    Refused(String),
    #[error(
        "the running load balancer serves the cluster ID {running}, not {configured}: correct the \
         configuration, or stop that load balancer first"
    )]
    OtherClusterId { running: ClusterId, configured: ClusterId },
    #[error(
        "no node answers, so the running load balancer keeps its clients: name running nodes in \
         the cluster file or in --join"
    )]
    NoNode,
    #[error("the running load balancer broke the protocol")]
    UnexpectedMessage,
    /// The running process closed the channel before `Yours`, but still serves.
    #[error("the running load balancer aborted the takeover and is still serving")]
    Aborted,
    #[error("the running load balancer serves {what} on port {running}, not on {configured}")]
    OtherPort {
        /// The protocol: NBD or HTTP.
        what: &'static str,
        running: u16,
        configured: u16,
    },
    #[error("the running load balancer handed over a socket that cannot be used")]
    Listener(#[source] io::Error),
}

/// Which process accepts new clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServingState {
    /// This process accepts clients.
    Serving,
    /// A successor accepts clients.
    Replaced,
    /// This process is draining and has no successor, so no process accepts clients.
    Ending,
}

/// The encoded shard count and cluster name, which must be equal in both processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterIdentity(Vec<u8>);

impl ClusterIdentity {
    pub(crate) fn of(cluster: &ClusterConfig) -> Self {
        let mut bytes = cluster.shard_count().get().to_le_bytes().to_vec();
        bytes.extend_from_slice(cluster.name().as_str().as_bytes());
        Self(bytes)
    }
}

/// Listens for successors at `path`, replacing any existing socket file.
pub(crate) fn listen(path: &Path) -> Result<UnixListener, TakeoverError> {
    let failed = |source| TakeoverError::Socket { path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Ok(data) if !data.file_type().is_socket() => {
            return Err(TakeoverError::NotASocket(path.to_owned()));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    // Bind to a temporary name, so that `path` never has permissions for other users.
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}", std::process::id()));
    let temporary = path.with_file_name(name);
    let _ = fs::remove_file(&temporary);
    let bound = UnixListener::bind(&temporary).map_err(failed)?;
    let moved = fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))
        .and_then(|()| fs::rename(&temporary, path));
    if let Err(error) = moved {
        let _ = fs::remove_file(&temporary);
        return Err(failed(error));
    }
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dead_socket_is_replaced_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("takeover");
        drop(listen(&path).unwrap());
        assert!(path.exists(), "it stays behind");
        let _listener = listen(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        let file = directory.path().join("file");
        fs::write(&file, "precious").unwrap();
        assert!(matches!(listen(&file), Err(TakeoverError::NotASocket(_))));
        assert_eq!(fs::read(&file).unwrap(), b"precious");
        assert!(listen(&directory.path().join("absent/takeover")).is_err());
    }
}
