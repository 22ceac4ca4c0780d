//! Injects a sequence of faults while loads verify every reply. This module has the replica faults
//! and the common checks. `front` has the faults of the other services.

mod front;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail};
use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};

use crate::compose::cluster::{
    BALANCERS, CONTROL, Cluster, FRONT, ISOLATION_EXIT, REPLICAS, services,
};
use crate::compose::engine::exit_codes;
use crate::compose::fault::{Fault, HostAccess};
use crate::compose::poll::wait_for;
use crate::compose::steps::Steps;

/// Length of a fault that does not end by itself. Shorter than [`ISOLATION_EXIT`], and longer than
/// the election timeout.
const FAULT_LENGTH: Duration = Duration::from_secs(2);

/// Replies that each client must receive after each fault, and during faults that leave a majority.
const ANSWERS: u64 = 20;

/// How long a shard without a majority is watched.
const STALL_CHECK_TIME: Duration = Duration::from_secs(1);

/// The exit code of an isolated replica.
const ISOLATED: i64 = 75;

/// Maximum number of attempts to isolate a replica.
const ISOLATION_ATTEMPTS: u32 = 5;

/// The load on each shard. Kept light, because the machine runs about ten containers.
fn load_options(volume: &str, seed: u64) -> LoadOptions {
    LoadOptions {
        volume: volume.to_owned(),
        threads: 3,
        depth: 4,
        region_bytes: 1 << 20,
        pace: 100,
        seed,
        ..LoadOptions::default()
    }
}

/// A cluster under load.
pub(crate) struct Trial<'a> {
    cluster: &'a Cluster,
    steps: &'a Steps,
    /// `None` without root access. Faults that need it are skipped.
    host: Option<HostAccess>,
    /// One load for each shard. The first uses the published address, and the second attaches to
    /// the load balancers directly.
    loads: [Load; 2],
    /// The volume of the first load.
    volume: String,
    faults: usize,
    /// The last expected start time of each container, to detect unexpected restarts.
    started: BTreeMap<String, String>,
}

impl<'a> Trial<'a> {
    /// Attaches the loads to two volumes, one on each shard.
    ///
    /// # Errors
    /// If Docker fails.
    ///
    /// # Panics
    /// If a load cannot attach.
    pub(crate) fn start(
        cluster: &'a Cluster,
        steps: &'a Steps,
        volumes: [&str; 2],
        seed: u64,
    ) -> anyhow::Result<Self> {
        let host = match HostAccess::find(&cluster.container(REPLICAS[0][0])?) {
            Ok(host) => Some(host),
            Err(reason) => {
                steps.skipped("faults that need root (one-way drops, crashes, isolation)", &reason);
                None
            }
        };
        let front = [cluster.target(FRONT).clone()];
        let balancers = BALANCERS.map(|balancer| cluster.target(balancer).clone());
        let loads = [
            Load::start(&front, load_options(volumes[0], seed)),
            Load::start(&balancers, load_options(volumes[1], seed + 1)),
        ];
        let mut trial = Self {
            cluster,
            steps,
            host,
            loads,
            volume: volumes[0].to_owned(),
            faults: 0,
            started: BTreeMap::new(),
        };
        trial.record_start_times()?;
        trial.wait_for_answers()?;
        Ok(trial)
    }

    /// Runs all faults. Faults that must not disconnect clients come first, so that any disconnect
    /// during them is detected.
    pub(crate) fn run(&mut self) -> anyhow::Result<()> {
        for (fault, shard, at_leader) in [
            (Fault::Kill, 0, true),
            (Fault::Kill, 1, false),
            (Fault::Pause, 1, true),
            (Fault::Pause, 0, false),
            (Fault::Disconnect, 0, true),
            (Fault::Disconnect, 1, false),
            (Fault::Restart, 1, true),
            (Fault::DropOutbound, 0, false),
            (Fault::DropInbound, 1, true),
            (Fault::Crash, 0, true),
        ] {
            if self.host.is_some() || !fault.needs_host_access() {
                self.replica_fault(fault, shard, at_leader)?;
            }
        }
        if self.host.is_some() {
            self.isolation()?;
        }
        self.lost_majority()?;
        self.lost_shard()?;
        self.control_restart()?;
        self.balancer_fault(Fault::Kill, BALANCERS[0])?;
        self.balancer_fault(Fault::Pause, BALANCERS[1])?;
        self.balancer_fault(Fault::Restart, BALANCERS[2])?;
        self.front_kill()
    }

    /// Injects a fault into one replica. Its shard must keep serving.
    fn replica_fault(&mut self, fault: Fault, shard: usize, at_leader: bool) -> anyhow::Result<()> {
        let (leader, followers) = self.cluster.roles(shard)?;
        let victim = if at_leader { leader } else { followers[0] };
        let role = if at_leader { "leader" } else { "follower" };
        let others: Vec<&str> = [leader, followers[0], followers[1]]
            .into_iter()
            .filter(|other| *other != victim)
            .collect();
        let host = self.host.as_ref();
        let begin = Instant::now();
        fault.begin(self.cluster, host, victim, &others)?;
        let resumed = self.wait_for_answers()?;
        if fault.lasts() {
            thread::sleep(FAULT_LENGTH.saturating_sub(begin.elapsed()));
        }
        let lasted = begin.elapsed();
        fault.end(self.cluster, host, victim, &others)?;
        let changed = if fault.ends_process() { &[victim][..] } else { &[] };
        let recovery = self.settle(changed)?;
        self.report_fault(&format!("{fault}: {victim}, {role}"), lasted, resumed, recovery);
        Ok(())
    }

    /// Drops a follower's packets to its leader. The follower must exit, and Docker must restart
    /// it.
    fn isolation(&mut self) -> anyhow::Result<()> {
        for _ in 0..ISOLATION_ATTEMPTS {
            if self.isolated_once()? {
                return Ok(());
            }
            self.steps.note("leadership moved meanwhile: isolating again");
            self.settle(&[])?;
        }
        bail!("leadership moved during every attempt to isolate a replica");
    }

    /// One attempt of [`Self::isolation`]. Returns `false` if leadership moves, which can happen on
    /// a loaded machine. A different replica may then be the isolated one.
    fn isolated_once(&mut self) -> anyhow::Result<bool> {
        let (leader, [victim, _]) = self.cluster.roles(1)?;
        let host = self.host.as_ref().context("needs root access on the host")?;
        let (container, since) = (self.cluster.container(victim)?, SystemTime::now());
        let begin = Instant::now();
        Fault::DropOutbound.begin(self.cluster, Some(host), victim, &[leader])?;
        let resumed = self.wait_for_answers()?;
        // A restarted container has a new network namespace, without the drop rules.
        let ended = wait_for("an isolated replica to be started again", || {
            let now = self.cluster.container(victim)?;
            if now.restarts == container.restarts + 1 && now.status == "running" {
                return Ok(true);
            }
            if self.cluster.role(leader).is_ok_and(|role| role != "leader") {
                return Ok(false);
            }
            bail!("{victim} has not restarted: {now:?}")
        })?;
        if !ended {
            // If the replica has just exited, its drop rules are already gone.
            let ending = Fault::DropOutbound.end(self.cluster, Some(host), victim, &[leader]);
            if self.cluster.container(victim)?.restarts == container.restarts {
                ending?;
            }
            return Ok(false);
        }
        let lasted = begin.elapsed();
        if lasted < ISOLATION_EXIT {
            bail!("{victim} exited too early, after {lasted:?}");
        }
        let codes = exit_codes(&container, since)?;
        if codes != [ISOLATED] {
            bail!("{victim} exited with {codes:?}, expected {ISOLATED}");
        }
        let recovery = self.settle(&[victim])?;
        let what = format!("isolated from its leader: {victim}, which exited");
        self.report_fault(&what, lasted, resumed, recovery);
        Ok(true)
    }

    /// Kills two of three replicas. Requests must wait, health checks must fail, and the other
    /// shard must keep serving.
    fn lost_majority(&mut self) -> anyhow::Result<()> {
        let (leader, followers) = self.cluster.roles(0)?;
        let begin = Instant::now();
        for follower in followers {
            self.cluster.run_docker("kill", follower)?;
        }
        let unavailable = [BALANCERS.as_slice(), &[leader, CONTROL]].concat();
        wait_for("/health to report the lost majority", || {
            for service in &unavailable {
                let answer = self.cluster.get(service, "/health")?;
                if answer.status != 503 {
                    bail!("{service} answers {}: {}", answer.status, answer.body);
                }
            }
            Ok(())
        })?;
        // Liveness must not depend on other processes, or an orchestrator would restart healthy
        // ones.
        for service in &unavailable {
            let alive = self.cluster.get(service, "/livez")?;
            if alive.status != 200 {
                bail!("{service} is not alive without a majority: {alive:?}");
            }
        }
        wait_for("the unaffected services to be healthy", || {
            for service in [FRONT].into_iter().chain(REPLICAS[1]) {
                let answer = self.cluster.get(service, "/health")?;
                if answer.status != 200 {
                    bail!("{service} answers {answer:?}");
                }
            }
            Ok(())
        })?;
        let before = self.loads[0].answers();
        self.loads[1].wait_for_answers(ANSWERS).map_err(|failure| anyhow!(failure))?;
        thread::sleep(STALL_CHECK_TIME);
        let during = self.loads[0].answers();
        // Reads under a lease would count as replies too, but the lease has expired by now.
        if before != during {
            bail!("answers without a majority: {before:?}, then {during:?}");
        }
        let lasted = begin.elapsed();
        for follower in followers {
            self.cluster.run_docker("start", follower)?;
        }
        let recovery = self.settle(&followers)?;
        let what = "two of three replicas killed: 503 from all affected services";
        self.faults += 1;
        self.steps.done(&format!(
            "{what}, for {:.1} s; recovered in {:.1} s",
            lasted.as_secs_f64(),
            recovery.as_secs_f64()
        ));
        Ok(())
    }

    /// Kills all replicas of a shard. The other shard must keep serving.
    fn lost_shard(&mut self) -> anyhow::Result<()> {
        let begin = Instant::now();
        for replica in REPLICAS[1] {
            self.cluster.run_docker("kill", replica)?;
        }
        self.loads[0].wait_for_answers(ANSWERS).map_err(|failure| anyhow!(failure))?;
        let resumed = begin.elapsed();
        for replica in REPLICAS[1] {
            self.cluster.run_docker("start", replica)?;
        }
        let lasted = begin.elapsed();
        let recovery = self.settle(&REPLICAS[1])?;
        self.report_fault("kill: all replicas of a shard", lasted, resumed, recovery);
        Ok(())
    }

    /// Waits until the cluster has recovered and every client receives replies. Checks that only
    /// the services in `changed` have restarted.
    fn settle(&mut self, changed: &[&str]) -> anyhow::Result<Duration> {
        let recovery = self.cluster.wait_serving()?;
        self.wait_for_answers()?;
        let before = std::mem::take(&mut self.started);
        self.record_start_times()?;
        let differs = |service: &&str| before.get(*service) != self.started.get(*service);
        let unexpected: Vec<&str> =
            services().filter(differs).filter(|service| !changed.contains(service)).collect();
        if !unexpected.is_empty() {
            bail!("services restarted unexpectedly: {unexpected:?}");
        }
        Ok(recovery)
    }

    fn record_start_times(&mut self) -> anyhow::Result<()> {
        let containers = self.cluster.containers()?.into_iter();
        self.started = containers.map(|container| (container.service, container.started)).collect();
        Ok(())
    }

    /// Waits until every client has received [`ANSWERS`] more replies.
    fn wait_for_answers(&self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        for load in &self.loads {
            load.wait_for_answers(ANSWERS).map_err(|failure| anyhow!(failure))?;
        }
        Ok(started.elapsed())
    }

    fn report_fault(
        &mut self,
        what: &str,
        lasted: Duration,
        resumed: Duration,
        recovery: Duration,
    ) {
        self.faults += 1;
        self.steps.done(&format!(
            "{what}; for {:.1} s, {ANSWERS} answers each after {:.1} s, recovered in {:.1} s",
            lasted.as_secs_f64(),
            resumed.as_secs_f64(),
            recovery.as_secs_f64()
        ));
    }

    /// Stops the loads, and verifies their volumes through each load balancer and the published
    /// address. Returns the expected content for later checks.
    ///
    /// # Errors
    /// If any data is wrong, or a load has failed.
    pub(crate) fn finish(self) -> anyhow::Result<TrialResult> {
        let mut verified = TrialResult { faults: self.faults, loads: Vec::new() };
        let mut histories = 0;
        for load in self.loads {
            let load = load.stop().map_err(|failure| anyhow!(failure))?;
            histories += load.check_history().map_err(|failure| anyhow!(failure))?;
            verified.loads.push(load);
        }
        verified.verify(self.cluster)?;
        let sum = |of: fn(&FinishedLoad) -> u64| verified.loads.iter().map(of).sum::<u64>();
        self.steps.done(&format!(
            "{} faults, {} requests answered, no wrong byte, no error; {} lost with their \
             connection, {} reconnects; {histories} operations linearizable",
            self.faults,
            sum(|load| load.operations),
            sum(|load| load.lost),
            sum(|load| load.reconnects),
        ));
        Ok(verified)
    }
}

/// The expected content of the loads' volumes.
#[derive(Debug)]
pub(crate) struct TrialResult {
    /// Number of injected faults.
    pub(crate) faults: usize,
    loads: Vec<FinishedLoad>,
}

impl TrialResult {
    /// Verifies all data through each load balancer and the published address.
    ///
    /// # Errors
    /// If a read fails or returns wrong data.
    pub(crate) fn verify(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        for load in &mut self.loads {
            for service in [FRONT].into_iter().chain(BALANCERS) {
                load.verify(cluster.target(service)).map_err(|failure| anyhow!(failure))?;
            }
        }
        Ok(())
    }
}
