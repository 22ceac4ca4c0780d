//! Starts the containers whose mount has failed in an outage.
//!
//! Docker never repeats a failed start, whatever the restart policy says. After a power failure,
//! a machine that boots before the cluster would thus keep its containers down.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use nbd_mount::Busy;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::engine::Engine;
use crate::json_file;
use crate::name::Name;

/// For each volume, how many mounts have failed.
type Failures = BTreeMap<String, u64>;

#[derive(Debug)]
pub(crate) struct Restarts {
    engine: Engine,
    path: PathBuf,
    failures: Mutex<Failures>,
    busy: Busy,
}

impl Restarts {
    pub(crate) fn open(engine: Engine, path: PathBuf) -> Result<Self> {
        let failures = Mutex::new(json_file::read(&path)?);
        Ok(Self { engine, path, failures, busy: Busy::default() })
    }

    /// Remembers a failed mount. Returns the text that its error must contain.
    pub(crate) fn promise(&self, name: &Name) -> String {
        self.change(|failures| *failures.entry(name.to_string()).or_default() += 1);
        promise(name)
    }

    pub(crate) fn volumes(&self) -> Vec<Name> {
        self.failures.lock().keys().filter_map(|name| name.parse().ok()).collect()
    }

    /// Starts the containers that wait for a volume, if it `is_back`.
    pub(crate) fn check(&self, name: &Name, is_back: impl FnOnce() -> bool) -> Result<()> {
        let volume = name.as_str();
        let Some(_alone) = self.busy.try_lock(volume) else { return Ok(()) };
        let Some(seen) = self.failures.lock().get(volume).copied() else { return Ok(()) };
        if !is_back() {
            return Ok(());
        }
        let mut containers = self.engine.containers_of(name)?;
        containers.retain(|it| it.has_restart_policy && it.error.contains(&promise(name)));
        for container in containers.into_iter().map(|it| it.id) {
            match self.engine.start(&container)? {
                Ok(()) => info!(volume, container, "started a container after an outage"),
                Err(error) => warn!(volume, container, error, "cannot start a container"),
            }
        }
        // A mount that has failed meanwhile needs another round.
        self.change(|failures| failures.retain(|it, count| it != volume || *count != seen));
        Ok(())
    }

    fn change(&self, change: impl FnOnce(&mut Failures)) {
        let mut failures = self.failures.lock();
        change(&mut failures);
        if let Err(error) = json_file::write(&self.path, &*failures) {
            warn!(error = format!("{error:#}"), "the list of failed mounts is not saved");
        }
    }
}

/// Docker keeps this text in the container's last error, which thus tells who waits.
fn promise(name: &Name) -> String {
    format!("containers with a restart policy will start when {name} is available")
}
