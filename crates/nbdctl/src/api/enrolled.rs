//! Keeps a TLS directory from `nbdctl join` current while a command runs.
//!
//! Failures are silent. The command's own requests report an outage or a refused certificate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use nbd_api_client::{RefreshPace, Server, refresh, refresh_at};
use nbd_ca::Addresses;
use nbd_tls::{LoadError, Tls};

/// How soon a command uses the files that another process has refreshed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The directories that a thread follows until the process ends.
static FOLLOWED: Mutex<BTreeMap<PathBuf, Tls>> = Mutex::new(BTreeMap::new());

pub(crate) fn is_enrolled(dir: &Path) -> bool {
    Addresses::load(dir).is_some()
}

/// Opens a client's TLS directory. The certificates of an enrolled one stay current.
pub(crate) fn open_tls(dir: &Path) -> Result<Tls, LoadError> {
    if !is_enrolled(dir) {
        return Tls::open_client(dir);
    }
    let mut followed = FOLLOWED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(tls) = followed.get(dir) {
        return Ok(tls.clone());
    }
    _ = refresh(dir, RefreshPace::COMMAND);
    let tls = Tls::open_client(dir)?;
    followed.insert(dir.to_owned(), tls.clone());
    let shared = tls.clone();
    _ = thread::Builder::new().name("nbd-refresh".to_owned()).spawn(move || follow(&shared));
    Ok(tls)
}

/// Takes the cluster's addresses from a server that the user has named, once in a process.
pub(super) fn learn_from(dir: &Path, server: &Server) {
    static ASKED: Once = Once::new();
    ASKED.call_once(|| _ = refresh_at(dir, server.clone(), RefreshPace::COMMAND));
}

fn follow(tls: &Tls) {
    loop {
        thread::sleep(RELOAD_INTERVAL);
        _ = refresh(tls.dir(), RefreshPace::BACKGROUND);
        tls.reload();
    }
}
