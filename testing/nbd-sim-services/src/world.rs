//! A cluster, its clients and what befalls them.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::bail;
use metrics_exporter_prometheus::PrometheusBuilder;
use nbd_log::io::MemoryDisk;
use nbd_service::telemetry::PrometheusHandle;
use nbd_sim::history::History;
use nbd_sim::linear::{self, Linearizability};
use nbd_sim::random::{Draw as _, Purpose, Streams};
use nbd_sim::time::{DRIFT_PPM_MAX, MILLISECOND, NodeClock, SECOND, SimTime};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio_util::sync::CancellationToken;
use tracing::info;
use xxhash_rust::xxh3::xxh3_64;

use crate::client::{Habits, Records};
use crate::digest;
use crate::faults::Relief;
use crate::machine::Machine;
use crate::network::Network;
use crate::plant::Plant;
use crate::service::{Cluster, GRPC, HTTP, NBD};

/// Time between two turns of a machine. tokio's timers are no finer.
const STEP: u64 = MILLISECOND;

/// Sectors of a volume.
const SECTORS: u64 = 4096;

/// Most requests of all clients.
const REQUESTS_MAX: u32 = 10_000;

/// Longest time until all is well once nothing is wrong any more.
const HEAL_MAX: u64 = 120 * SECOND;

/// How large a simulation is.
#[derive(Debug, Clone)]
pub(crate) struct Size {
    pub(crate) nodes: usize,
    pub(crate) balancers: usize,
    pub(crate) shards: usize,
    pub(crate) clients: usize,
    /// Time in which clients work while faults happen.
    pub(crate) work: u64,
    pub(crate) delay_max: Duration,
    /// Mean time between two faults.
    pub(crate) fault_interval: u64,
}

impl Size {
    fn draw(rng: &mut StdRng) -> Self {
        let shards = rng.random_range(1..=3);
        Self {
            // Each has a replica of some shard.
            nodes: rng.random_range(3..=shards + 2),
            balancers: rng.random_range(1..=2),
            shards,
            clients: rng.random_range(1..=4),
            work: rng.random_range(3..15) * SECOND,
            delay_max: Duration::from_millis([0, 2, 10][rng.random_range(0..3)]),
            fault_interval: [300, 1_000, 4_000][rng.random_range(0..3)] * MILLISECOND,
        }
    }

    pub(crate) const fn servers(&self) -> usize {
        self.nodes + self.balancers
    }
}

/// What came of a simulation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Report {
    /// Requests of clients.
    pub(crate) operations: usize,
    /// How long it lasted, in simulated time.
    pub(crate) lasted: SimTime,
    /// Faults.
    pub(crate) faults: u32,
    /// Stands for all that clients saw: the same seed gives the same.
    pub(crate) course: u64,
}

/// The cluster.
pub(crate) struct World {
    pub(crate) size: Size,
    pub(crate) now: SimTime,
    pub(crate) network: Network,
    pub(crate) cluster: Cluster,
    /// Those of the servers, and that of all clients. A machine's number is its place plus 1.
    pub(crate) machines: Vec<Machine>,
    /// Tells the service of each machine to stop.
    pub(crate) stops: Vec<CancellationToken>,
    pub(crate) disks: Vec<MemoryDisk>,
    /// Copies of the disks as they were up to a second ago, if disks forget: see [`Plant`].
    pub(crate) older: Option<Vec<MemoryDisk>>,
    /// The node that has lost its disk, or has data that changes by itself. Another one must not:
    /// then no good copy might be left.
    pub(crate) spoiled: Option<usize>,
    pub(crate) records: Arc<Records>,
    pub(crate) rng: StdRng,
    pub(crate) faults: StdRng,
    pub(crate) struck: u32,
    /// What ends a fault, and when.
    pub(crate) reliefs: Vec<(SimTime, Relief)>,
}

impl World {
    /// Simulates the world of a seed to its end. A process can do this once.
    pub(crate) fn run(seed: u64, plant: Option<Plant>) -> anyhow::Result<Report> {
        // First, because this measures the clock, which must move meanwhile.
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        // The standard library draws a number for each thread that uses hash maps. This thread may
        // have drawn its own already.
        let run = move || Self::run_on_this_thread(seed, plant, metrics);
        match thread::Builder::new().name("world".into()).spawn(run)?.join() {
            Ok(ended) => ended,
            Err(_) => bail!("panicked"),
        }
    }

    fn run_on_this_thread(
        seed: u64,
        plant: Option<Plant>,
        metrics: PrometheusHandle,
    ) -> anyhow::Result<Report> {
        nbd_sim_os::begin(seed);
        nbd_service::workers::on_one_thread(|_| std::task::Poll::Ready(()));
        let streams = Streams::new(seed);
        let size = Size::draw(&mut streams.of(Purpose::Profile));
        info!(?size, "a new world");
        let mut world = Self::new(size, plant, &streams, metrics)?;
        world.work()?;
        world.heal()?;
        let history = std::mem::take(&mut *world.records.history.lock());
        match linear::check(history.operations()) {
            Linearizability::Linearizable => {}
            Linearizability::Violation(violation) => bail!("not linearizable: {violation}"),
            Linearizability::Undecided { volume, sector } => {
                bail!(
                    "the history of sector {sector} of volume {volume} is too tangled to be judged"
                );
            }
        }
        let operations = history.operations().len();
        let course = xxh3_64(format!("{:?} {}", history.operations(), world.now).as_bytes());
        Ok(Report { operations, lasted: world.now, faults: world.struck, course })
    }

    fn new(
        size: Size,
        plant: Option<Plant>,
        streams: &Streams,
        metrics: PrometheusHandle,
    ) -> anyhow::Result<Self> {
        let mut rng = streams.of(Purpose::Nodes);
        let nodes: Vec<_> = (1..=size.nodes).map(|at| (at, &[NBD, GRPC, HTTP][..])).collect();
        let balancers = (size.nodes + 1..=size.servers()).map(|at| (at, &[NBD, HTTP][..]));
        let servers: Vec<_> = nodes.into_iter().chain(balancers).collect();
        let delays = streams.of(Purpose::Network);
        let network = Network::new(size.servers() + 1, &servers, size.delay_max, delays)?;
        let cluster = Cluster::new(network.number(), size.nodes, size.shards, metrics)?;
        let machines = (1..=size.servers() + 1).map(|number| {
            let drift = rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
            Machine::new(number, NodeClock::new(rng.random_range(1..1_000) * SECOND, drift))
        });
        let machines = machines.collect();
        let disks = (0..size.nodes).map(|_| MemoryDisk::new(rng.random())).collect();
        let stops = vec![CancellationToken::new(); size.servers()];
        let left = Mutex::new(REQUESTS_MAX);
        let history = Mutex::new(History::default());
        let records = Arc::new(Records { history, left, breach: Mutex::new(None) });
        let faults = streams.of(Purpose::Nemesis);
        let (now, reliefs) = (SimTime(SECOND), Vec::new());
        let mut world = Self {
            size,
            now,
            network,
            cluster,
            machines,
            stops,
            disks,
            older: (plant == Some(Plant::ForgetfulDisks)).then(Vec::new),
            spoiled: None,
            records,
            rng,
            faults,
            struck: 0,
            reliefs,
        };
        (1..=world.size.servers()).try_for_each(|machine| world.start(machine))?;
        Ok(world)
    }

    /// Starts the service of a machine.
    pub(crate) fn start(&mut self, machine: usize) -> anyhow::Result<()> {
        self.network.set_state(machine, true, true);
        let cluster = self.cluster.clone();
        let stop = CancellationToken::new();
        self.stops[machine - 1] = stop.clone();
        let at = &mut self.machines[machine - 1];
        match self.disks.get(machine - 1) {
            Some(disk) => {
                // Nodes are changed one by one.
                let read_mode = if self.rng.chance(800_000) { "lease" } else { "quorum" };
                let run = cluster.run_replica(machine, disk.clone(), read_mode, stop);
                at.start(self.now, run)?;
            }
            None => at.start(self.now, cluster.run_balancer(machine, stop))?,
        }
        Ok(())
    }

    fn clients(&self) -> impl Iterator<Item = Habits> {
        let balancers = self.size.nodes + 1..=self.size.servers();
        let servers: Vec<_> = balancers.map(|machine| self.cluster.nbd(machine)).collect();
        let volumes = self.size.shards;
        (0..self.size.clients).map(move |client| Habits {
            client: u32::try_from(client).unwrap_or_default(),
            volume: client % volumes,
            sectors: SECTORS,
            hot_sectors: 96,
            depth: 4,
            think_max: Duration::from_millis(100),
            patience: Duration::from_secs([2, 30][client % 2]),
            servers: servers.clone(),
        })
    }

    /// Has each client do something, and waits until all have.
    fn with_clients<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        what: &str,
        longest: u64,
        act: impl Fn(Habits, Arc<Records>, StdRng) -> F,
        mut each_step: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (done, ended) = std::sync::mpsc::channel();
        let habits: Vec<_> = self.clients().collect();
        let act = |habits| {
            let (records, rng) = (Arc::clone(&self.records), StdRng::from_rng(&mut self.rng));
            act(habits, records, rng)
        };
        let all: Vec<_> = habits.into_iter().map(act).collect();
        let run = async move {
            let mut tasks = tokio::task::JoinSet::new();
            all.into_iter().for_each(|client| drop(tasks.spawn(client)));
            tasks.join_all().await;
            let _ = done.send(());
        };
        let machine = self.machines.len() - 1;
        self.machines[machine].start(self.now, run)?;
        let until = self.now.plus(longest);
        while ended.try_recv().is_err() {
            if self.now >= until {
                bail!("{what} does not end within {} s", longest / SECOND);
            }
            each_step(self)?;
            self.step()?;
        }
        self.machines[machine].kill();
        Ok(())
    }

    /// Clients read and write while faults happen. Then all faults end, and each request must get
    /// its answer.
    fn work(&mut self) -> anyhow::Result<()> {
        let end = self.now.plus(self.size.work);
        let mut next = self.now.plus(SECOND);
        self.with_clients("work", self.size.work + HEAL_MAX, Habits::work, move |world| {
            if world.now >= end {
                *world.records.left.lock() = 0;
                return world.end_faults();
            }
            if world.now >= next {
                let mean = world.size.fault_interval;
                next = world.now.plus(world.faults.span(mean / 4, mean * 7 / 4));
                world.strike();
            }
            Ok(())
        })
    }

    fn end_faults(&mut self) -> anyhow::Result<()> {
        for (_, relief) in std::mem::take(&mut self.reliefs) {
            self.relieve(relief)?;
        }
        Ok(())
    }

    /// Without faults, clients can read everything, and all replicas become equal.
    fn heal(&mut self) -> anyhow::Result<()> {
        self.end_faults()?;
        self.with_clients("the last read", HEAL_MAX, Habits::read_all, |_| Ok(()))?;
        let nodes: Vec<_> = (1..=self.size.nodes).map(|at| self.cluster.http(at)).collect();
        let act = move |habits: Habits, _, _| {
            let nodes = if habits.client == 0 { nodes.clone() } else { Vec::new() };
            digest::become_equal(nodes)
        };
        self.with_clients("the comparison of replicas", HEAL_MAX, act, |_| Ok(()))
    }

    /// Lets a millisecond pass.
    fn step(&mut self) -> anyhow::Result<()> {
        self.now = self.now.plus(STEP);
        nbd_sim_os::enter(0, self.now.0);
        self.network.turn();
        if let Some(older) = &mut self.older
            && self.now.0.is_multiple_of(SECOND)
        {
            *older = self.disks.iter().map(|disk| disk.after_crash(0)).collect();
        }
        let mut order: Vec<usize> = (0..self.machines.len()).collect();
        order.shuffle(&mut self.rng);
        order.into_iter().for_each(|at| self.machines[at].turn(self.now));
        let due = self.reliefs.extract_if(.., |(at, _)| *at <= self.now);
        for (_, relief) in due.collect::<Vec<_>>() {
            self.relieve(relief)?;
        }
        match self.records.breach.lock().take() {
            Some(breach) => bail!(breach),
            None => Ok(()),
        }
    }
}
