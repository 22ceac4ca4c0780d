//! A load generator that checks every reply against the legal contents of the volume.
//!
//! Each thread has one connection, and keeps several requests of all kinds in flight. A thread owns
//! one region of the volume, and tracks the legal values of each sector (`region`). All threads
//! also use a shared region, which is checked for linearizability at the end ([`crate::history`]).
//!
//! When its node is stopped, a thread connects to another node. The outcome of its in-flight
//! requests is then unknown: they may take effect at any time, or never. [`Load::leave`] forces a
//! client to disconnect with requests in flight.
//!
//! The load fails on illegal content, an error reply, or no reply within [`ANSWER_MAX`]. It also
//! fails if a connection breaks although its node was not stopped.

mod connection;
mod region;
mod worker;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::ClientError;
use crate::history;
use crate::server::Target;

use self::connection::ConnectionHandle;
use self::region::{Region, SECTOR, value_in};
use self::worker::Worker;

/// Reply timeout. Longer than any stall that an injected fault causes, including full outages.
pub const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Size of each read in the final verification.
const VERIFY_BYTES: usize = 1 << 20;

/// Settings of a [`Load`].
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// Name of the volume, which must be empty and large enough.
    pub volume: String,
    /// Threads, each with a connection.
    pub threads: usize,
    /// Maximum number of in-flight requests on each connection.
    pub depth: usize,
    /// Bytes that each thread owns, a multiple of 4096.
    pub region_bytes: usize,
    /// Sectors that all threads share.
    pub shared_sectors: usize,
    /// Maximum number of requests per second for each thread.
    pub pace: u32,
    /// Trims cover only whole blocks, for releases in which a trim keeps partly covered blocks.
    pub aligns_trims: bool,
    /// Seed for the threads' random choices.
    pub seed: u64,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            volume: "load".to_owned(),
            threads: 4,
            depth: 8,
            region_bytes: 2 << 20,
            shared_sectors: 48,
            pace: 400,
            aligns_trims: false,
            seed: 1,
        }
    }
}

impl LoadOptions {
    /// The minimum size of the volume.
    pub const fn volume_bytes(&self) -> usize {
        (self.region_bytes * self.threads + self.shared_sectors * SECTOR).next_multiple_of(4096)
    }

    const fn shared_offset(&self) -> usize {
        self.region_bytes * self.threads
    }
}

/// A period in which a thread had requests in flight but received no reply.
#[derive(Debug, Clone)]
pub struct Stall {
    /// The server that the thread was attached to when the stall ended.
    pub node: String,
    /// Whether the thread reconnected during the stall.
    pub reconnected: bool,
    pub begin: Instant,
    pub end: Instant,
}

impl Stall {
    pub fn length(&self) -> Duration {
        self.end - self.begin
    }
}

/// State shared by the threads of a load.
#[derive(Debug)]
struct Shared {
    options: LoadOptions,
    targets: Vec<Target>,
    /// Times in histories are nanoseconds since this instant.
    epoch: Instant,
    stop: AtomicBool,
    failure: Mutex<Option<String>>,
    /// Answers so far, for each thread.
    answers: Vec<AtomicU64>,
    /// The connection of each thread.
    connections: Vec<ConnectionHandle>,
}

impl Shared {
    fn fail(&self, reason: String) {
        let mut failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        failure.get_or_insert(reason);
        self.stop.store(true, Ordering::Relaxed);
    }

    fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    threads: Vec<thread::JoinHandle<WorkerResult>>,
}

/// The result of one thread.
#[derive(Debug)]
struct WorkerResult {
    region: Region,
    /// Operations on the shared region, each with its sector number.
    history: Vec<(usize, history::Operation)>,
    stalls: Vec<Stall>,
    lost: u64,
    reconnects: u64,
}

/// A load that ended without a failure, with the expected content of the volume.
#[derive(Debug)]
pub struct FinishedLoad {
    /// Requests answered.
    pub operations: u64,
    /// Requests that were never answered, since their connection was lost.
    pub lost: u64,
    /// Connections made after the first.
    pub reconnects: u64,
    /// All stalls of at least `worker::STALL_MIN`.
    pub stalls: Vec<Stall>,
    options: LoadOptions,
    epoch: Instant,
    regions: Vec<Region>,
    histories: Vec<Vec<history::Operation>>,
}

impl Load {
    /// Starts the threads, and assigns them to the targets round-robin. Returns when all threads
    /// are attached.
    ///
    /// # Panics
    /// If a thread cannot attach.
    pub fn start(targets: &[Target], options: LoadOptions) -> Self {
        let shared = Arc::new(Shared {
            targets: targets.to_vec(),
            epoch: Instant::now(),
            stop: AtomicBool::new(false),
            failure: Mutex::default(),
            answers: (0..options.threads).map(|_| AtomicU64::new(0)).collect(),
            connections: (0..options.threads).map(|_| ConnectionHandle::default()).collect(),
            options,
        });
        let worker = |number| Worker::start(number, Arc::clone(&shared));
        let workers: Vec<Worker> = (0..shared.options.threads).map(worker).collect();
        let threads = workers.into_iter().map(|worker| thread::spawn(move || worker.run()));
        Self { threads: threads.collect(), shared }
    }

    /// Why the load has failed, if it has.
    pub fn failure(&self) -> Option<String> {
        self.shared.failure()
    }

    /// Answers so far, for each thread.
    pub fn answers(&self) -> Vec<u64> {
        self.shared.answers.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Closes a thread's connection, even with requests in flight. The thread reconnects to another
    /// target if there is one.
    pub fn leave(&self, thread: usize) {
        self.shared.connections[thread].close();
    }

    /// Waits until every thread has received `count` more replies.
    ///
    /// # Errors
    /// If the load has failed, or a thread gets too few replies within [`ANSWER_MAX`].
    pub fn wait_for_answers(&self, count: u64) -> Result<(), String> {
        let (before, started) = (self.answers(), Instant::now());
        loop {
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            let now = self.answers();
            if now.iter().zip(&before).all(|(now, before)| *now >= before + count) {
                return Ok(());
            }
            if started.elapsed() > ANSWER_MAX {
                return Err(format!(
                    "too few answers in {ANSWER_MAX:?}: from {before:?} to {now:?}"
                ));
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Like [`wait_for_answers`](Self::wait_for_answers), but panics if the load fails.
    pub fn expect_answers(&self, answers: u64) {
        self.wait_for_answers(answers).unwrap_or_else(|failure| panic!("{failure}"));
    }

    /// Stops the threads without waiting for replies. In-flight requests count as lost.
    ///
    /// # Errors
    /// As [`stop`](Self::stop).
    pub fn abandon(self) -> Result<FinishedLoad, String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        // A thread that is attaching registers its connection later.
        while !self.threads.iter().all(thread::JoinHandle::is_finished) {
            self.shared.connections.iter().for_each(ConnectionHandle::close);
            thread::sleep(Duration::from_millis(10));
        }
        self.stop()
    }

    /// Waits for all in-flight requests, and stops the threads.
    ///
    /// # Errors
    /// The first failure of any thread.
    ///
    /// # Panics
    /// If a thread panicked.
    pub fn stop(self) -> Result<FinishedLoad, String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let outcomes: Vec<WorkerResult> = self
            .threads
            .into_iter()
            .map(|thread| thread.join().expect("a load thread panicked"))
            .collect();
        if let Some(failure) = self.shared.failure() {
            return Err(failure);
        }
        let answers = self.shared.answers.iter().map(|count| count.load(Ordering::Relaxed));
        let options = self.shared.options.clone();
        let mut finished = FinishedLoad {
            operations: answers.sum(),
            lost: 0,
            reconnects: 0,
            stalls: Vec::new(),
            epoch: self.shared.epoch,
            regions: Vec::new(),
            histories: vec![Vec::new(); options.shared_sectors],
            options,
        };
        for outcome in outcomes {
            finished.lost += outcome.lost;
            finished.reconnects += outcome.reconnects;
            finished.stalls.extend(outcome.stalls);
            finished.regions.push(outcome.region);
            for (sector, operation) in outcome.history {
                finished.histories[sector].push(operation);
            }
        }
        Ok(finished)
    }
}

impl FinishedLoad {
    /// Reads all regions through one server, and compares them with the expected content.
    ///
    /// # Errors
    /// If a read fails or returns illegal content.
    pub fn verify(&mut self, target: &Target) -> Result<(), String> {
        let explain = |error: ClientError| format!("verify through {}: {error}", target.name());
        let mut client = target.connect(&self.options.volume).map_err(explain)?;
        for region in &mut self.regions {
            let mut at = region.offset();
            while at < region.end() {
                let len = VERIFY_BYTES.min(region.end() - at);
                let content = client.read(at as u64, len).map_err(explain)?;
                region
                    .check_all(at, &content)
                    .map_err(|wrong| format!("verify through {}: {wrong}", target.name()))?;
                at += len;
            }
        }
        let start = nanoseconds(self.epoch);
        let shared = self.options.shared_sectors * SECTOR;
        let offset = self.options.shared_offset();
        let content = client.read(offset as u64, shared).map_err(explain)?;
        for (sector, content) in content.chunks_exact(SECTOR).enumerate() {
            let value = value_in(offset / SECTOR + sector, content)?;
            let end = Some(nanoseconds(self.epoch));
            let read = history::Operation { write: false, value, start, end };
            self.histories[sector].push(read);
        }
        Ok(())
    }

    /// Checks that each sector of the shared region is linearizable. Returns the number of checked
    /// operations.
    ///
    /// # Errors
    /// Describes the first sector that is not linearizable.
    pub fn check_history(&self) -> Result<usize, String> {
        for (sector, operations) in self.histories.iter().enumerate() {
            history::check(0, operations).map_err(|violation| {
                format!("sector {sector} of the shared region: {violation}; {operations:?}")
            })?;
        }
        Ok(self.histories.iter().map(Vec::len).sum())
    }
}

/// Time since `epoch`, in nanoseconds, never 0.
fn nanoseconds(epoch: Instant) -> u64 {
    u64::try_from(epoch.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
}
