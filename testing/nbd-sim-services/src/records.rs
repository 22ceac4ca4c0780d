//! The state that clients, the operator and the fault injector share.

use std::collections::BTreeSet;

use nbd_model::LogIndex;
use nbd_sim::history::History;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::growth::{Absences, Census};
use crate::jobs::Sighting;
use crate::releases::Releases;
use crate::residents::Resident;
use crate::scenario::Scenario;

/// What clients observed, and which failures the injected faults explain.
pub(crate) struct Records {
    pub(crate) scenario: Scenario,
    pub(crate) history: Mutex<History>,
    /// Cancelled when clients must send no further requests.
    pub(crate) work_ended: CancellationToken,
    /// Cancelled when clients must only read, so that no new write hides a late one.
    pub(crate) writes_ended: CancellationToken,
    /// Servers whose clients may have lost their connections.
    pub(crate) disrupted_servers: Mutex<BTreeSet<usize>>,
    /// Shards whose requests may wait for as long as the faults last.
    pub(crate) unavailable_shards: Mutex<BTreeSet<usize>>,
    /// Isolated nodes that have exited and wait for their restart.
    pub(crate) exited_nodes: Mutex<Vec<usize>>,
    /// Nodes that have given up joining, and wait for their restart.
    pub(crate) unjoined_nodes: Mutex<Vec<usize>>,
    /// The newest state of the volume that is backed up, and the index at which it was seen.
    pub(crate) sighting: Mutex<Option<(LogIndex, Sighting)>>,
    /// The condition that the world waits for. The error of a timeout includes this text.
    pub(crate) waiting_for: Mutex<String>,
    /// The users and clients that have not ended, by the names of their functions.
    pub(crate) programs: Mutex<Vec<&'static str>>,
    pub(crate) releases: Mutex<Releases>,
    pub(crate) absences: Mutex<Absences>,
    pub(crate) census: Mutex<Census>,
    pub(crate) residents: Mutex<Vec<Resident>>,
    violation: Mutex<Option<anyhow::Error>>,
}

impl Records {
    pub(crate) fn new(scenario: Scenario) -> Self {
        Self {
            history: Mutex::default(),
            work_ended: CancellationToken::new(),
            writes_ended: CancellationToken::new(),
            disrupted_servers: Mutex::default(),
            unavailable_shards: Mutex::new((0..scenario.shards).collect()),
            sighting: Mutex::default(),
            waiting_for: Mutex::new("requests are in flight".into()),
            programs: Mutex::default(),
            exited_nodes: Mutex::default(),
            unjoined_nodes: Mutex::default(),
            releases: Mutex::default(),
            absences: Mutex::default(),
            census: Mutex::new(Census::new(scenario.sites.clone())),
            residents: Mutex::default(),
            violation: Mutex::default(),
            scenario,
        }
    }

    /// The numbers of all shards, with those that splits have created.
    pub(crate) fn shards(&self) -> Vec<usize> {
        if !self.scenario.grows() {
            return (0..self.scenario.shards).collect();
        }
        self.census.lock().shards().into_iter().map(|shard| shard.0 as usize).collect()
    }

    /// Records a failed check. The first failure ends the world.
    pub(crate) fn fail(&self, violation: anyhow::Error) {
        self.violation.lock().get_or_insert(violation);
    }

    /// Returns the first failed check as an error.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.violation.lock().take().map_or(Ok(()), Err)
    }
}
