//! The flag `--tls`, which all services share.

mod renewal;

use std::ffi::OsString;
use std::path::Path;

pub use nbd_tls::{HeldClients, LoadError, Tls, Unstored};

pub use self::renewal::{RENEWAL_DUE, RENEWAL_PATH, renew_client};
use crate::Shutdown;

/// The flag `--tls`.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(skip)]
pub struct TlsFlag {
    /// The TLS directory of this process, from `nbdctl ca`. Its files are reloaded when they
    /// change. If omitted or empty, all connections are plain.
    #[arg(long = "tls", id = "tls", env = "NBD_TLS", value_name = "DIR",
          value_hint = clap::ValueHint::DirPath)]
    pub dir: Option<OsString>,
}

impl TlsFlag {
    /// Reads the directory, if the flag names one.
    ///
    /// # Errors
    /// A file is missing or unusable.
    pub fn open(&self) -> Result<Option<Tls>, LoadError> {
        let dir = self.dir.as_ref().filter(|dir| !dir.is_empty());
        dir.map(|dir| Tls::open(Path::new(dir))).transpose()
    }
}

/// Reloads the files of `tls` and renews its certificate, until shutdown begins.
pub fn follow(tls: Option<&Tls>, shutdown: &Shutdown) {
    if let Some(tls) = tls {
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(tls.follow()));
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(renewal::run(tls.clone())));
    }
}

/// The setting, for `--check-config`.
#[must_use]
pub fn describe(tls: Option<&Tls>) -> String {
    tls.map_or_else(|| "none".to_owned(), Tls::to_string)
}
