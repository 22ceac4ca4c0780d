//! Keeps the TLS directories from `nbdctl join` current. It has its own thread, so that no device
//! waits for a control API.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{io, thread};

use nbd_api_client::{RefreshError, RefreshPace, refresh};
use tracing::{info, warn};

use crate::limits::REFRESH_CHECK_INTERVAL;
use crate::record::StateDirectory;

/// Where `nbdctl join` puts root's certificate. It must stay valid while no device exists.
pub const CLIENT_DIRECTORY: &str = "/var/lib/cinderblock/tls/client";

/// Starts a thread that keeps the `directories` current. It ends with the process.
///
/// # Errors
/// The thread cannot be started.
pub fn start(directories: impl Fn() -> BTreeSet<PathBuf> + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("nbd-refresh".to_owned()).spawn(move || run(&directories)).map(drop)
}

fn run(directories: &dyn Fn() -> BTreeSet<PathBuf>) {
    // Only the first of a series of failures is logged.
    let mut failing = BTreeSet::new();
    loop {
        for dir in directories() {
            let directory = dir.display();
            match refresh(&dir, RefreshPace::BACKGROUND) {
                Ok(true) => _ = failing.remove(&dir),
                Ok(false) => {}
                Err(_) if !failing.insert(dir.clone()) => {}
                Err(RefreshError::ReadOnly(error)) => {
                    info!(%directory, %error, "TLS directory is read-only: its owner refreshes it");
                }
                Err(error) => warn!(%directory, %error, "cannot refresh the TLS directory"),
            }
        }
        thread::sleep(REFRESH_CHECK_INTERVAL);
    }
}

/// The device manager itself reports the records that cannot be read.
pub(crate) fn directories(state: &StateDirectory) -> BTreeSet<PathBuf> {
    let devices = state.devices().unwrap_or_default().into_iter();
    let in_use = devices.filter_map(|device| state.read(device).ok()??.target.tls);
    in_use.chain([PathBuf::from(CLIENT_DIRECTORY)]).collect()
}
