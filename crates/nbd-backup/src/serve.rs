//! A read-only NBD server for the backups of a repository.

mod connection;
mod exports;
mod limits;
mod overlay;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use nbd_proto::{ExportInfo, Negotiated, ReplyStyle};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinSet;

pub use self::exports::Exports;
use self::limits::{ACCEPT_PAUSE, CONNECTIONS_MAX};
use crate::{Backup, Repository};

/// Receives a line about each failure. The kernel's client shows its user no more than `EIO`.
pub type Warn = fn(&str);

/// Serves `exports` until the future is dropped, which closes all connections.
pub async fn serve(listener: TcpListener, exports: Exports, warn: Warn) -> Infallible {
    let exports = Arc::new(exports);
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((_, peer)) if connections.len() >= CONNECTIONS_MAX => {
                warn(&format!("refused {peer}, because {CONNECTIONS_MAX} connections are open"));
            }
            Ok((stream, _)) => {
                connections.spawn(connection::run(stream, Arc::clone(&exports), warn));
            }
            Err(error) => {
                warn(&format!("cannot accept a connection: {error}"));
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves one backup to the kernel's driver, which needs no handshake, until that disconnects.
///
/// The client may write, so that a file system can replay its journal. Its writes stay in memory.
///
/// # Errors
/// The connection breaks.
pub async fn serve_device(
    stream: UnixStream,
    repository: &Repository,
    backup: &Backup,
    warn: Warn,
) -> io::Result<()> {
    let name = backup.volume.parse().map_err(io::Error::other)?;
    let size = backup.snapshot.size;
    let export = ExportInfo { name, description: String::new(), size, read_only: false };
    let negotiated = Negotiated { export, replies: ReplyStyle::Simple, allocation_context: None };
    let reader = repository.reader(backup);
    connection::transmit(stream.into_split(), BytesMut::new(), negotiated, reader, warn).await
}

#[cfg(test)]
mod tests {
    use nbd_client::{Address, Connection, Options};
    use nbd_proto::limits::REQUEST_PAYLOAD_BYTES_MAX;

    use super::*;
    use crate::testing::{CHUNK, World, noise};

    #[tokio::test]
    async fn a_client_of_a_large_backup_downloads_only_what_it_reads() {
        let (world, data) = (World::new(1 << 40).await, noise(1, 1 << 20));
        (0..4).for_each(|quarter| world.volume.write(quarter << 38, &data));
        world.backup().await.unwrap();
        world.store.take_counts();
        let repository = world.open().await;
        let mut exports = Exports::new(repository.clone());
        exports.add(world.id, repository.list(world.id).await.unwrap()).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Tcp(listener.local_addr().unwrap().to_string());
        tokio::spawn(serve(listener, exports, |warning| panic!("{warning}")));

        let (name, options) = ("db".parse().unwrap(), Options::default());
        let client = Connection::open(&address, &name, &options).await.unwrap();
        assert_eq!(client.read(3 << 38, 4096).await.unwrap(), data[..4096]);
        let counts = world.store.take_counts();
        // Two requests take the lease, which is the only write.
        assert!(counts.requests <= 8 && counts.received < 2 * CHUNK && counts.writes == 1);
        assert_eq!(world.store.paths(".lease").len(), 1);
        assert!(client.read(0, REQUEST_PAYLOAD_BYTES_MAX).await.unwrap().starts_with(&data));
    }
}
