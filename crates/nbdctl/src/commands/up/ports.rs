//! Checks that the listen addresses are free, before any service starts.

use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nbd_service::HostPort;

/// How long to wait for an address to become free. The children of a killed `nbdctl up` exit
/// shortly after it.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between attempts.
const RETRY: Duration = Duration::from_millis(50);

/// A purpose, such as `NBD of nbd-1-1`, and its listen address.
pub(super) type ListenAddress = (String, HostPort);

/// Whether a port of 127.0.0.1 is free.
pub(super) fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Replaces port 0 with a free port.
pub(super) fn assign_port(address: &HostPort) -> anyhow::Result<HostPort> {
    if address.port() != 0 {
        return Ok(address.clone());
    }
    let found = listen(address).and_then(|listener| listener.local_addr());
    let found = found.with_context(|| format!("find a free port at {}", address.host()))?;
    Ok(format!("{}:{}", address.host(), found.port()).parse()?)
}

/// Checks that all addresses can be bound at the same time.
///
/// # Errors
/// Names the first address that cannot be bound, and its purpose.
pub(crate) fn check(listen_addresses: &[ListenAddress]) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut held = Vec::with_capacity(listen_addresses.len());
    for (what, address) in listen_addresses {
        held.push(loop {
            match listen(address) {
                Ok(listener) => break listener,
                Err(_) if started_at.elapsed() < BIND_TIMEOUT => thread::sleep(RETRY),
                Err(error) => {
                    let refused = || format!("cannot listen on {address} for {what}");
                    return Err(error).with_context(refused);
                }
            }
        });
    }
    Ok(())
}

fn listen(address: &HostPort) -> std::io::Result<TcpListener> {
    TcpListener::bind(address.to_string())
}
