//! The volumes that the control API has last reported, kept on disk.
//!
//! Docker takes any error of `Get` for "no such volume". It may then give a container an empty
//! local volume of the same name. During an outage, the plugin therefore answers from this list.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nbd_api::Volume;
use parking_lot::Mutex;
use tracing::warn;

use crate::json_file;

/// By their names in the cluster.
type Volumes = BTreeMap<String, Volume>;

#[derive(Debug)]
pub(crate) struct LastList {
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    volumes: Volumes,
    is_saved: bool,
}

impl LastList {
    pub(crate) fn open(path: PathBuf) -> Self {
        let volumes = json_file::read(&path).unwrap_or_else(|error| {
            warn!(error = format!("{error:#}"), "the last list of volumes is lost");
            Volumes::new()
        });
        Self { path, state: Mutex::new(State { volumes, is_saved: false }) }
    }

    pub(crate) fn get(&self, name: &str) -> Option<Volume> {
        self.state.lock().volumes.get(name).cloned()
    }

    pub(crate) fn all(&self) -> Volumes {
        self.state.lock().volumes.clone()
    }

    /// Records each volume, or that it does not exist. A full disk must not fail Docker's call, so
    /// the next update repeats a failed write.
    pub(crate) fn update(&self, reports: impl IntoIterator<Item = (String, Option<Volume>)>) {
        let mut state = self.state.lock();
        for (name, new) in reports {
            let old = match new.clone() {
                Some(volume) => state.volumes.insert(name, volume),
                None => state.volumes.remove(&name),
            };
            state.is_saved &= old == new;
        }
        if !state.is_saved {
            match json_file::write(&self.path, &state.volumes) {
                Ok(()) => state.is_saved = true,
                Err(error) => warn!(error = format!("{error:#}"), "the last list is not saved"),
            }
        }
    }
}
