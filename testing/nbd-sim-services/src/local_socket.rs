//! The real forwarder of a local socket, on the machine of the clients.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_client::{Address, Connection, Options, Preference};
use nbd_socket::{Forwarder, Servers};
use tokio::net::UnixListener;

use crate::network::{NBD, endpoint};

/// Shorter than many faults, so that the forwarder also leaves servers that continue later.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a client that never gives up, as qemu does not.
pub(crate) const FOR_EVER: Duration = Duration::from_hours(1);

/// Starts a forwarder to these machines, which runs until the world ends. Returns its socket.
pub(crate) fn start(servers: impl IntoIterator<Item = usize>) -> io::Result<Address> {
    let addresses = servers.into_iter().map(|it| endpoint(it, NBD).to_string()).collect();
    let servers = Servers { addresses, tls: None, preference: Preference::IN_ORDER };
    let (mut forwarder, directory) = (Forwarder::new(servers), tempfile::tempdir()?);
    forwarder.stall_timeout = STALL_TIMEOUT;
    let path = directory.path().join("nbd.sock");
    let serving = Arc::new(forwarder).serve(UnixListener::bind(&path)?);
    tokio::spawn(async move {
        let _directory = directory;
        serving.await
    });
    Ok(Address::Unix(path))
}

/// Attaches a client without timeouts.
pub(crate) async fn open(socket: &Address, export: &str) -> anyhow::Result<Connection> {
    let options = Options { connect_timeout: FOR_EVER, stall_timeout: FOR_EVER, ..<_>::default() };
    Ok(Connection::open(socket, &export.parse()?, &options).await?)
}
