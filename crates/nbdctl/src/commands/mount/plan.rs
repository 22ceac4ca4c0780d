//! What to mount where.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use nbd_attach::Target;
use nbd_mount::{Directories, Error, FileSystem, Keys, Outcome, Request};
use nbd_service::stderr;
use serde::{Deserialize, Serialize};

use super::point::shown;
use crate::commands::attach::warn;
use crate::failure::Failure;
use crate::human;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A wait can last for days, and must not fill the journal.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// It needs no control API, token or variable. Later releases read it: add only optional fields.
#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) directory: PathBuf,
    pub(super) options: Vec<String>,
    pub(super) state_dir: PathBuf,
    /// Each boot reads the keys from there.
    pub(super) key_file: Option<PathBuf>,
    pub(super) target: Target,
}

impl Plan {
    pub(super) fn mount_now(
        &self,
        file_system: Option<FileSystem>,
        keys: Option<&Keys>,
        retry_for: Duration,
    ) -> Result<Outcome, Failure> {
        self.mount(&Request { file_system, may_format: true, ..self.request() }, keys, retry_for)
    }

    /// A blank volume has lost its data or was replaced. No service may start on it unnoticed.
    pub(super) fn mount_at_boot(&self) -> Result<Outcome, Failure> {
        let keys = self.key_file.as_deref().map(Keys::read).transpose()?;
        self.mount(&self.request(), keys.as_ref(), Duration::MAX)
    }

    /// Returns the new size, if the mount has grown. It works at its old size too, so a failure is
    /// only a warning.
    pub(super) fn grow(&self) -> Option<u64> {
        let grown = Directories::new(&self.state_dir).grow(&self.target.volume, &self.directory);
        grown.inspect_err(|error| warn(&format!("the mount keeps its size: {error}"))).ok()?
    }

    pub(super) fn unmount(&self) -> Result<(), Failure> {
        Ok(Directories::new(&self.state_dir).unmount(&self.target.volume, &self.directory)?)
    }

    pub(super) fn describe(&self, outcome: Outcome) -> String {
        let (name, at) = (human::name(&self.target.volume), shown(&self.directory));
        match outcome {
            Outcome::Unchanged => format!("{name} is already mounted at {at}; its options stay"),
            Outcome::Formatted(kind) => format!("{name} is mounted at {at}, formatted as {kind}"),
            _ if self.target.read_only => format!("{name} is mounted at {at}, read-only"),
            _ => format!("{name} is mounted at {at}"),
        }
    }

    fn request(&self) -> Request<'_> {
        Request { target: &self.target, file_system: None, flags: &self.options, may_format: false }
    }

    fn mount(
        &self,
        request: &Request<'_>,
        keys: Option<&Keys>,
        retry_for: Duration,
    ) -> Result<Outcome, Failure> {
        let directories = Directories::new(&self.state_dir);
        let (started_at, mut next_report) = (Instant::now(), Duration::ZERO);
        let (outcome, key_change_error) = loop {
            match directories.mount_with_keys(request, keys, &self.directory) {
                Err(error) if may_pass(&error) && started_at.elapsed() < retry_for => {
                    if started_at.elapsed() >= next_report {
                        stderr::print_line(&human::one_line(&format!("waiting: {error}")));
                        next_report += REPORT_INTERVAL;
                    }
                    thread::sleep(RETRY_DELAY);
                }
                ended => break ended?,
            }
        };
        if let Some(error) = key_change_error {
            warn(&format!("an earlier key may still open the volume: {error}"));
        }
        if outcome == Outcome::WithoutJournal {
            warn(
                "the file system was in use, so its last changes may be missing; to see them, \
                 mount a copy from `nbdctl volume clone`",
            );
        }
        Ok(outcome)
    }
}

/// The cluster can also fail again just before the device manager takes over a device with TLS.
const fn may_pass(error: &Error) -> bool {
    error.is_temporary() || matches!(error, Error::Attach(nbd_attach::Error::Handover(_)))
}
