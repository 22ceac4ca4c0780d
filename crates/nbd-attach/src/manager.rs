//! The device manager: one task for each record in the state directory.
//!
//! Events only tell the tasks to look. The kernel's tables and the records decide, so a lost or
//! repeated event does no harm, and a new device manager continues where a killed one stopped.

mod forwarder;
mod probe;
mod task;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tracing::{Instrument as _, info, info_span, warn};

use self::task::Task;
use crate::device::Device;
use crate::error::Error;
use crate::limits::RECHECK_INTERVAL;
use crate::machine::Machine;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) stall_timeout: Duration,
    /// How long a device may be idle before the device manager reads from it.
    pub(crate) probe_interval: Duration,
    /// How often to ask for the size of each volume. `None` never grows a device.
    pub(crate) grow_interval: Option<Duration>,
}

#[derive(Debug)]
struct Manager {
    machine: Machine,
    settings: Settings,
    /// Makes every task check its connection. Holds the time of the last event.
    check: watch::Sender<Instant>,
    /// Dropping the set stops all tasks.
    tasks: JoinSet<()>,
    /// The tasks by device and serial. Each task ends by itself when its record is gone.
    running: BTreeMap<(Device, u32), AbortHandle>,
}

/// Runs until it is dropped. Devices without TLS keep working after that.
pub(crate) async fn run(machine: Machine, settings: Settings) -> Result<Infallible, Error> {
    let check = watch::Sender::new(Instant::now());
    // Subscribe before the first check, or a connection could die unnoticed in between.
    let on_event = check.clone();
    let watched = machine.driver.watch(Box::new(move || _ = on_event.send_replace(Instant::now())));
    watched.map_err(Error::driver("report events"))?;
    let (_lock, notifications) = machine.directory.claim()?;
    let mut manager =
        Manager { machine, settings, check, tasks: JoinSet::new(), running: BTreeMap::new() };
    info!("started");
    loop {
        manager.start_tasks();
        // A timeout or an error also leads to the next round.
        let _ = tokio::time::timeout(RECHECK_INTERVAL, notifications.recv(&mut [0])).await;
        while notifications.try_recv(&mut [0]).is_ok() {}
        manager.check.send_replace(Instant::now());
    }
}

impl Manager {
    fn start_tasks(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|_, task| !task.is_finished());
        let devices = self.machine.directory.devices();
        for device in devices.inspect_err(|error| warn!(%error, "no devices")).unwrap_or_default() {
            let record = match self.machine.directory.read(device) {
                Ok(Some(record)) if record.failure.is_none() => record,
                Ok(_) => continue,
                Err(error) => {
                    warn!(%device, %error, "device is not managed");
                    continue;
                }
            };
            self.running.entry((device, record.serial)).or_insert_with(|| {
                let span = info_span!("device", %device, volume = ?record.target.volume);
                let (machine, check) = (self.machine.clone(), self.check.subscribe());
                let task = Task::new(machine, self.settings, device, record, check);
                self.tasks.spawn(task.run().instrument(span))
            });
        }
    }
}
