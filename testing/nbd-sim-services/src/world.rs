//! Runs one world: starts the cluster, lets clients work under faults, and checks the result.

use std::pin::Pin;
use std::sync::Arc;
use std::thread;

use anyhow::{anyhow, bail};
use metrics_exporter_prometheus::PrometheusBuilder;
use nbd_log::io::MemoryDisk;
use nbd_model::ShardId;
use nbd_service::panics::PanicWatch;
use nbd_service::telemetry::PrometheusHandle;
use nbd_sim::linear::{self, Linearizability};
use nbd_sim::random::{Draw as _, Purpose, Streams};
use nbd_sim::time::{DRIFT_PPM_MAX, MILLISECOND, NodeClock, SECOND, SimTime};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;
use xxhash_rust::xxh3::xxh3_64;

use crate::client::Client;
use crate::faults::{Fault, Recovery};
use crate::incidents::{OWN_DISK_BYTES, share_space};
use crate::life::Life;
use crate::machine::Machine;
use crate::network::Network;
use crate::options::WorldOptions;
use crate::plant::Plant;
use crate::records::Records;
use crate::scenario::{Profile, Scenario};
use crate::service::{Services, draw_tuning};
use crate::{
    bursts, convergence, groups, host, jobs, migrations, naming, operator, releases, residents,
    single_writer, snapshots, volumes, watchdog,
};

/// The usual length of a step: the resolution of tokio's timers.
pub(crate) const STEP: u64 = MILLISECOND;

/// Longest time for the cluster to recover after the last fault has ended.
const RECOVERY_MAX: u64 = 120 * SECOND;

/// Replaces [`RECOVERY_MAX`] where little needs to recover: with a small disk or in an incident.
const SETTLING_MAX: u64 = 20 * SECOND;

/// A service or a client. An error fails the world.
type Program = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// The summary of a world that passed all checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Report {
    pub(crate) requests: usize,
    pub(crate) duration: SimTime,
    pub(crate) faults: u32,
    pub(crate) splits: usize,
    /// A hash of the history, to compare two runs of one seed.
    pub(crate) history_hash: u64,
}

/// The cluster and its clients. Vectors are indexed by machine number minus 1.
pub(crate) struct World {
    pub(crate) scenario: Scenario,
    /// Whether [`Plant::ForgetfulDisks`] is enabled.
    pub(crate) disks_forget: bool,
    pub(crate) now: SimTime,
    /// Simulated time per step, in nanoseconds.
    pub(crate) step_length: u64,
    pub(crate) machines: Vec<Machine>,
    /// Dropped after the machines, so that their ports are free when the subnet is released.
    pub(crate) network: Network,
    /// The equivalent of SIGTERM for each service.
    pub(crate) stops: Vec<CancellationToken>,
    /// Cancelled when the newest load balancer of a machine accepts connections.
    started: Vec<CancellationToken>,
    /// Cancelled when the newest service of a machine has ended.
    pub(crate) ended: Vec<CancellationToken>,
    pub(crate) disks: Vec<MemoryDisk>,
    /// Copies of the disks, renewed each second of the work. Only kept if a fault needs them.
    pub(crate) old_disks: Vec<MemoryDisk>,
    /// The only node whose data may be damaged or lost.
    pub(crate) damaged_node: usize,
    pub(crate) records: Arc<Records>,
    pub(crate) fault_rng: StdRng,
    pub(crate) fault_count: u32,
    pub(crate) recoveries: Vec<(SimTime, Recovery)>,
    /// The shard whose split was ordered last.
    pub(crate) split_shard: ShardId,
    /// The isolated nodes that have exited, and when.
    pub(crate) exits: Vec<(usize, SimTime)>,
    /// The flags that replace random settings when a node starts.
    pub(crate) node_flags: &'static [&'static str],
    pub(crate) services: Services,
    pub(crate) life: Life,
    rng: StdRng,
}

impl World {
    /// Simulates the world of a seed. A process can run only one world.
    pub(crate) fn run(seed: u64, options: WorldOptions) -> anyhow::Result<Report> {
        // The recorder calibrates itself against the clock, so the clock must still be real.
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        watchdog::start(seed)?;
        let run = move || {
            nbd_sim_os::begin(seed);
            host::install();
            nbd_planted::plant(options.plant.and_then(Plant::in_services));
            let mut world = Self::new(&Streams::new(seed), options.for_seed(seed), metrics)?;
            if world.scenario.profile == Profile::Life {
                return world.live();
            }
            world.work()?;
            world.verify()
        };
        // Each thread draws the keys of its hash maps once. A new thread draws them from the seed.
        let world = thread::Builder::new().name("world".into()).spawn(run)?;
        world.join().map_err(|_| anyhow!("the simulation panicked"))?
    }

    fn new(
        streams: &Streams,
        options: WorldOptions,
        metrics: PrometheusHandle,
    ) -> anyhow::Result<Self> {
        let mut scenario = Scenario::draw(&mut streams.of(Purpose::Profile), options);
        let disks_forget = options.plant == Some(Plant::ForgetfulDisks);
        if disks_forget {
            // Data is lost only if all replicas forget it.
            (scenario.profile, scenario.faults) = (Profile::Mixed, vec![Fault::Blackout]);
            // The work ends 900 ms after the last copy of the disks.
            scenario.duration = 1_900 * MILLISECOND;
        }
        info!(?scenario, "world created");
        let mut rng = streams.of(Purpose::Nodes);
        let machines = (1..=scenario.client_machine()).map(|number| {
            let drift = rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
            let clock = NodeClock::new(rng.random_range(1..1_000) * SECOND, drift);
            Machine::new(number, clock, scenario.resolver)
        });
        let now = SimTime(SECOND);
        // The runtime of the proxy reads the clock when it is created. All its timers for times
        // before that reading would expire at once, and the network would delay nothing.
        nbd_sim_os::enter(0, now.0);
        let mut world = Self {
            disks_forget,
            now,
            step_length: STEP,
            life: Life::default(),
            network: Network::new(&scenario, streams.of(Purpose::Network))?,
            machines: machines.collect(),
            stops: vec![CancellationToken::new(); scenario.control_machine()],
            started: vec![CancellationToken::new(); scenario.control_machine()],
            ended: vec![CancellationToken::new(); scenario.control_machine()],
            disks: (0..scenario.nodes).map(|_| MemoryDisk::new(rng.random())).collect(),
            old_disks: Vec::new(),
            damaged_node: rng.random_range(1..=scenario.nodes),
            records: Arc::new(Records::new(scenario.clone())),
            fault_rng: streams.of(Purpose::Nemesis),
            fault_count: 0,
            recoveries: Vec::new(),
            split_shard: ShardId(0),
            exits: Vec::new(),
            node_flags: scenario.node_flags(),
            services: Services::new(&scenario, metrics)?,
            scenario,
            rng,
        };
        if world.scenario.has_small_disk() {
            world.shrink_disk(world.damaged_node);
        }
        if world.scenario.faults == [Fault::ReusedSpace] {
            (1..=world.scenario.nodes).for_each(|node| world.fill_disk(node, OWN_DISK_BYTES));
        }
        if world.scenario.faults == [Fault::Panic] {
            world.machines[world.damaged_node - 1].panics = Some(PanicWatch::default());
        }
        world.hold_back_joiners();
        (1..=world.scenario.control_machine()).try_for_each(|machine| world.restart(machine))?;
        Ok(world)
    }

    /// Starts the service of a machine, after killing a process that still runs there.
    pub(crate) fn restart(&mut self, machine: usize) -> anyhow::Result<()> {
        if self.records.absences.lock().keep_down(machine) {
            return Ok(());
        }
        self.machines[machine - 1].kill();
        self.network.set_state(machine, true, true);
        self.stops[machine - 1] = CancellationToken::new();
        if self.scenario.profile == Profile::Jobs
            && self.scenario.balancer_machines().contains(&machine)
        {
            let runner = self.services.clone().runner(machine, self.stops[machine - 1].clone());
            self.spawn(machine, Box::pin(runner))?;
        }
        self.start_service(machine)
    }

    /// Starts another load balancer beside a running one, unless a start is in progress there.
    /// A load balancer answers one successor at a time, so a second one could time out.
    pub(crate) fn start_successor(&mut self, machine: usize) -> anyhow::Result<()> {
        let host = &self.machines[machine - 1];
        let is_serving = host.is_running() && !self.stops[machine - 1].is_cancelled();
        if is_serving && self.now >= host.paused_until && self.started[machine - 1].is_cancelled() {
            self.start_service(machine)?;
        }
        Ok(())
    }

    fn start_service(&mut self, machine: usize) -> anyhow::Result<()> {
        let (services, stop) = (self.services.clone(), self.stops[machine - 1].clone());
        let service: Program = if let Some(disk) = self.disks.get(machine - 1) {
            disk.set_cached_reads(self.rng.random());
            let tuning = draw_tuning(&mut self.rng, self.node_flags, self.scenario.renames)?;
            let records = Arc::clone(&self.records);
            Box::pin(services.replica(machine, disk.clone(), tuning, records, stop))
        } else if machine == self.scenario.control_machine() {
            Box::pin(services.control(machine, stop))
        } else {
            self.started[machine - 1] = CancellationToken::new();
            let level_max = self.records.releases.lock().level_max(&self.records.scenario, machine);
            let (records, started) = (Arc::clone(&self.records), self.started[machine - 1].clone());
            Box::pin(services.balancer(machine, level_max, records, started, stop))
        };
        self.ended[machine - 1] = CancellationToken::new();
        let ended = self.ended[machine - 1].clone().drop_guard();
        self.spawn(
            machine,
            Box::pin(async move {
                let _ended = ended;
                service.await
            }),
        )
    }

    pub(crate) fn spawn(&mut self, machine: usize, program: Program) -> anyhow::Result<()> {
        let records = Arc::clone(&self.records);
        Ok(self.machines[machine - 1].spawn(self.now, async move {
            if let Err(error) = program.await {
                records.fail(error.context(format!("machine {machine}")));
            }
        })?)
    }

    /// Builds a program with its own random number generator.
    fn program<F>(&mut self, run: impl FnOnce(Arc<Records>, StdRng) -> F) -> Program
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let records = Arc::clone(&self.records);
        let program = run(Arc::clone(&records), StdRng::from_rng(&mut self.rng));
        let name = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
        records.programs.lock().push(name);
        Box::pin(async move {
            program.await?;
            let mut programs = records.programs.lock();
            if let Some(index) = programs.iter().position(|other| *other == name) {
                programs.remove(index);
            }
            Ok(())
        })
    }

    /// Starts programs on the machine of the clients.
    fn start_clients(&mut self, programs: Vec<Program>) -> anyhow::Result<TaskTracker> {
        let running = TaskTracker::new();
        for program in programs {
            self.spawn(self.scenario.client_machine(), Box::pin(running.track_future(program)))?;
        }
        Ok(running)
    }

    fn wait_for(&mut self, phase: &str, running: &TaskTracker) -> anyhow::Result<()> {
        let is_settled =
            self.scenario.has_small_disk() || self.scenario.profile == Profile::Incident;
        let limit = if is_settled { SETTLING_MAX } else { RECOVERY_MAX };
        let deadline = self.now.plus(limit);
        while !running.is_empty() {
            if self.now >= deadline {
                let reason = self.records.waiting_for.lock();
                let (seconds, programs) = (limit / SECOND, self.records.programs.lock().join(", "));
                bail!(
                    "{phase} did not end within {seconds} s: {reason}; still running: {programs}"
                );
            }
            self.step()?;
        }
        Ok(())
    }

    /// Lets clients work under faults. Then all faults end, and every request must be answered.
    fn work(&mut self) -> anyhow::Result<()> {
        if self.scenario.grows() {
            self.begin_growth()?;
        }
        let mut programs = Vec::new();
        if self.scenario.groups {
            self.begin_groups()?;
            programs.push(self.program(groups::run));
        }
        if self.scenario.profile == Profile::Jobs {
            self.begin_jobs()?;
            programs.push(self.program(jobs::run));
        }
        if !self.scenario.is_quiet() {
            programs.push(self.program(volumes::run));
        }
        for number in 0..self.scenario.clients {
            programs.push(self.program(|records, rng| Client::new(number, records).work(rng)));
        }
        if self.scenario.bursts {
            programs.push(self.program(bursts::run));
        }
        if self.scenario.snapshots {
            programs.push(self.program(snapshots::run));
        }
        if self.scenario.renames {
            programs.push(self.program(naming::run));
        }
        if self.scenario.splits {
            programs.push(self.program(residents::run));
        }
        if self.scenario.profile == Profile::Migration {
            programs.push(self.program(migrations::run));
            programs.push(self.program(single_writer::run));
        }
        if self.scenario.has_single_fault() {
            self.records.unavailable_shards.lock().clear();
        } else {
            programs.push(self.program(operator::run));
        }
        if self.scenario.profile == Profile::Upgrade {
            self.plan_upgrades();
            programs.push(self.program(releases::raise_level));
        }
        let running = self.start_clients(programs)?;

        if self.scenario.profile == Profile::Incident {
            self.play_incident()?;
        } else {
            self.inject_random_faults()?;
        }
        self.records.work_ended.cancel();
        self.recover(SimTime(u64::MAX))?;
        self.wait_for("the work", &running)?;
        if self.disks_forget {
            // During the work, other checks could fail before the history is checked.
            self.inject_fault()?;
            self.recover(SimTime(u64::MAX))?;
        }
        Ok(())
    }

    /// Injects the faults of the scenario for as long as the work lasts.
    fn inject_random_faults(&mut self) -> anyhow::Result<()> {
        let is_outage = self.scenario.profile == Profile::Outage;
        let end = self.now.plus(self.scenario.duration);
        let mut next_fault = self.now.plus(if is_outage { 2_900 * MILLISECOND } else { SECOND });
        let mut pending = groups::Pending::new();
        let mut sighting = None;
        while self.now < end {
            if self.now >= next_fault && !self.disks_forget {
                let mean = self.scenario.fault_interval;
                let interval = self.fault_rng.span(mean / 4, mean * 7 / 4);
                next_fault = if is_outage { end } else { self.now.plus(interval) };
                self.inject_fault()?;
            }
            self.step()?;
            if self.scenario.grows() {
                self.disturb_moves()?;
            }
            if self.scenario.splits {
                self.disturb_splits()?;
            }
            if self.scenario.groups {
                self.disturb_cuts(&mut pending)?;
            }
            if self.scenario.profile == Profile::Jobs {
                self.disturb_runners(&mut sighting)?;
            }
            let needs_copies = self.disks_forget
                || self.scenario.faults == [Fault::OldDisk] && self.fault_count == 0;
            if needs_copies && self.now.0.is_multiple_of(SECOND) {
                self.old_disks = self.disks.iter().map(|disk| disk.after_crash(0)).collect();
            }
        }
        Ok(())
    }

    /// Checks that all data is readable, the history is linearizable, and the replicas are equal.
    fn verify(&mut self) -> anyhow::Result<Report> {
        let readers = (0..self.scenario.clients.min(self.scenario.shards))
            .map(|number| self.program(|records, rng| Client::new(number, records).read_all(rng)));
        let readers = readers.collect();
        let running = self.start_clients(readers)?;
        self.wait_for("the final read", &running)?;

        let operations = self.records.history.lock().operations().to_vec();
        match linear::check(&operations) {
            Linearizability::Linearizable => {}
            Linearizability::Violation(violation) => bail!("not linearizable: {violation}"),
            Linearizability::Undecided { volume, sector } => {
                bail!("the history of sector {sector} of volume {volume} is too complex to check");
            }
        }

        // Only an operator can give a recovered shard more replicas, and remove its former ones.
        if self.scenario.faults != [Fault::LostSplit] {
            let comparison = self.program(|records, _| convergence::wait(records));
            let running = self.start_clients(vec![comparison])?;
            self.wait_for("the recovery of the replicas", &running)?;
        }
        Ok(Report {
            requests: operations.len(),
            duration: self.now,
            faults: self.fault_count,
            splits: self.records.shards().len() - self.scenario.shards,
            history_hash: xxh3_64(format!("{operations:?} {}", self.now).as_bytes()),
        })
    }

    pub(crate) fn step(&mut self) -> anyhow::Result<()> {
        watchdog::record_step();
        self.now = self.now.plus(self.step_length);
        nbd_sim_os::enter(0, self.now.0);
        self.network.step();
        let mut order: Vec<&mut Machine> = self.machines.iter_mut().collect();
        order.shuffle(&mut self.rng);
        for machine in order {
            if let Some(bytes) = self.scenario.shared_disk_bytes {
                share_space(&self.disks, bytes);
            }
            machine.step(self.now);
        }
        self.records.census.lock().take(self.now)?;
        let exited = std::mem::take(&mut *self.records.exited_nodes.lock());
        exited.into_iter().try_for_each(|node| self.restart_isolated(node))?;
        let unjoined = std::mem::take(&mut *self.records.unjoined_nodes.lock());
        for node in unjoined {
            self.cut_power(node, self.now.plus(SECOND));
        }
        self.recover(self.now)?;
        self.records.check()
    }
}
