//! Whether the cluster has removed this machine. Nodes only refuse its certificate.
//!
//! The answer must outlast those nodes and a restart. Otherwise the machine would resume its
//! heartbeats just when the cluster has died.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nbd_health::overview::Overview;
use nbd_service::workers::run_blocking;
use nbd_sys::whole_file::{self, Options, Rights};
use nbd_tls::Tls;
use parking_lot::Mutex;
use tracing::warn;

const FILE_NAME: &str = "revoked";

/// What a control API has learned about the revocation of its certificate.
#[derive(Debug)]
pub struct Removal {
    tls: Option<Tls>,
    file: Option<PathBuf>,
    /// The serial number of the revoked certificate. A machine that joins again has another one.
    revoked: Mutex<Option<String>>,
}

impl Removal {
    /// **Blocks.**
    #[must_use]
    pub fn load(tls: Option<Tls>, state_dir: Option<&Path>) -> Self {
        let file = state_dir.map(|directory| directory.join(FILE_NAME));
        let revoked = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        Self { tls, file, revoked: Mutex::new(revoked) }
    }

    /// Whether the present certificate is revoked.
    pub fn is_known(&self) -> bool {
        let own = || Some(self.tls.as_ref()?.certificate()?.identity.serial);
        self.revoked.lock().as_ref().is_some_and(|revoked| own().as_ref() == Some(revoked))
    }

    pub(crate) async fn learn_from(&self, overview: &Overview) {
        let Some(tls) = &self.tls else { return };
        let Some(own) = tls.certificate() else { return };
        let revoked = if overview.answering().next().is_some() {
            None
        } else if overview.is_refused_as_revoked() || tls.is_revoked(&own) {
            Some(own.identity.serial)
        } else {
            return;
        };
        if std::mem::replace(&mut *self.revoked.lock(), revoked.clone()) == revoked {
            return;
        }
        if revoked.is_some() {
            warn!("the cluster has revoked this control API: it sends no more notifications");
        }
        if let Some(file) = self.file.clone()
            && let Err(error) = run_blocking(move || store(&file, revoked)).await
        {
            warn!(%error, file = FILE_NAME, "cannot update a file in the state directory");
        }
    }
}

fn store(file: &Path, revoked: Option<String>) -> io::Result<()> {
    let Some(serial) = revoked else { return fs::remove_file(file) };
    whole_file::write(file, serial.as_bytes(), Options::replacing(Rights::Mode(0o666)))
}
