//! Runs the clients of several systems in short turns, so that all see the same machine.
//!
//! The speed of a virtual machine changes within seconds. Whole runs in turn therefore hide small
//! differences. The price is that latencies include the pauses, and that the disk's counters belong
//! to no single system.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail};

use super::{Rounds, Run};
use crate::counters::Counters;
use crate::fio::{Job, Running};
use crate::system::{Client, System};
use crate::workload::Workload;

/// Many requests fit into a turn, and a server does not count the pause as idle time.
const TURN: Duration = Duration::from_millis(60);

impl Rounds {
    /// Returns one run for each system.
    pub(super) fn run_interleaved(
        &self,
        workload: &Workload,
        systems: &[&mut System],
        writes_max: u64,
    ) -> Result<Vec<Run>> {
        let job = workload.job;
        let seconds = job.seconds.saturating_mul(u32::try_from(systems.len())?);
        let with_pauses = Workload { job: Job { seconds, ..job }, ..*workload };
        systems.iter().try_for_each(|system| self.prepare_run(workload.volume, system))?;
        let (mut clients, mut starts) = (Vec::new(), Vec::new());
        for System { name, client, servers, .. } in systems.iter().map(|system| &**system) {
            let Client::Fio(target) = client else { bail!("the client of {name} cannot pause") };
            starts.push((Counters::read(&self.disk, &servers.pids())?, servers.term()));
            let client = self.start_client(&with_pauses, target, writes_max)?;
            client.pause()?;
            clients.push(client);
        }
        take_turns(&mut clients)?;
        // All checkpoints come before the first reading, so that all servers idle equally long.
        if !job.reads() {
            systems.iter().for_each(|system| system.servers.start_deferred_work());
        }
        let mut runs = Vec::new();
        for ((system, client), (before, term)) in systems.iter().zip(clients).zip(starts) {
            let mut client = client.finish(&job)?;
            client.bytes_per_second *= systems.len() as f64;
            let after = Counters::read(&self.disk, &system.servers.pids())?;
            let used = Counters { disk: None, ..after.since(&before) };
            let had_election = system.servers.term() != term;
            runs.push(Run { job, client, used, checkpoints: None, had_election });
        }
        Ok(runs)
    }
}

/// A client that has ended keeps its turn, so that each one runs for the same part of its time.
fn take_turns(clients: &mut [Running]) -> Result<()> {
    loop {
        let mut have_ended = true;
        for client in &mut *clients {
            if client.has_ended()? {
                sleep(TURN);
                continue;
            }
            have_ended = false;
            client.resume()?;
            sleep(TURN);
            client.pause()?;
        }
        if have_ended {
            return Ok(());
        }
    }
}
