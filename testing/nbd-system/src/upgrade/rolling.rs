//! The steps of a rolling upgrade.

use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use nbd_testkit::load::LoadOptions;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Version::{self, New, Old};
use super::clients::Clients;
use super::cluster::{BALANCERS, End, MixedCluster, REPLICAS};
use super::data::catalogue;
use super::{Release, Report, commands, holes, level};

/// Settings of [`roll`].
#[derive(Debug, Clone)]
pub struct RollOptions {
    /// Seed for the load and the random steps.
    pub seed: u64,
    /// Maximum number of requests per second for each connection of the load.
    pub pace: u32,
    /// Answers that each connection of the load must get after each step.
    pub answers_per_step: u64,
    /// Additional steps that replace a random process or change the leader.
    pub random_steps: usize,
    /// Whether the old version gets a data file with holes. Waiting for holes takes a minute.
    pub with_holes: bool,
}

impl RollOptions {
    /// The run of the test suite.
    pub const fn short(seed: u64) -> Self {
        Self { seed, pace: 100, answers_per_step: 20, random_steps: 0, with_holes: false }
    }

    /// The run of `cargo xtask upgrade-test`.
    pub const fn long(seed: u64, random_steps: usize) -> Self {
        Self { seed, pace: 200, answers_per_step: 200, random_steps, with_holes: true }
    }
}

/// Starts `release` on its own data, and upgrades it to the `nbdctl` at `program` under a verified
/// load. Half-way, the cluster returns to the release. At the end, the format level rises if the
/// release had a lower one. Prints each step as it begins.
///
/// # Panics
/// If a client gets an error, a wrong byte or a disconnect, or if a step fails.
pub fn roll(release: &Release, program: &Path, options: &RollOptions) -> Report {
    let mut cluster = MixedCluster::prepare(release, program, Old);
    cluster.start_replicas(&[0, 1, 2]);
    cluster.start_balancers(Old);
    let is_automatic = cluster.has_automatic_placement();
    // The steps choose which version leads, and the planner would undo that within a second.
    cluster.pause_planner();
    release.check_content(cluster.balancer(0).nbd_address());
    let volumes = catalogue(&cluster, release);
    let load = LoadOptions { seed: options.seed, pace: options.pace, ..LoadOptions::default() };
    let clients = Clients::attach(&cluster, load);

    let mut run = Run { clients, cluster, release, options, steps: Vec::new() };
    run.go_half_way();
    run.go_back();
    run.take_random_steps();
    // Users upgrade beside the planner. With the large volume for holes, it would split shards.
    if is_automatic && !options.with_holes {
        run.step("resume automatic placement", |cluster| cluster.set_placement("auto"));
    }
    run.go_forward();
    run.cluster.pause_planner();
    if let Some(from) = level::below_target(&run.cluster) {
        run.try_early_raise(from);
        run.raise_level(from);
    } else {
        run.keep_level();
    }

    let Run { clients, cluster, steps, .. } = run;
    let load = clients.finish(&cluster);
    // Equal digests extend the checks of the leader's content to all replicas.
    cluster.wait_equal();
    release.check_content(cluster.balancer(1).nbd_address());
    assert_eq!(catalogue(&cluster, release), volumes);
    if options.with_holes {
        holes::check(&cluster);
    }
    Report { steps, load }
}

struct Run<'a> {
    clients: Clients,
    cluster: MixedCluster,
    release: &'a Release,
    options: &'a RollOptions,
    steps: Vec<(String, Range<Instant>)>,
}

impl Run<'_> {
    /// Lets each version lead the other, copy its data, and answer its commands.
    fn go_half_way(&mut self) {
        self.replace_replica(0, End::Stop, New);
        self.make_leader(0);
        self.replace_replica(2, End::Wipe, Old);
        self.make_leader(2);
        self.check_content();
        self.replace_balancer(0, New);
        self.replace_replica(1, End::Wipe, New);
        self.make_leader(1);
        self.check_content();
        self.run_commands(New);
        self.replace_control(New);
        self.run_commands(Old);
        self.make_leader(2);
        self.run_commands(New);
        if self.options.with_holes {
            self.step("the new version punches holes", |cluster| holes::punch(cluster, 0));
        }
    }

    /// Returns to the old version. It gets a directory that the new version created, with a log to
    /// replay, and a directory with a checkpoint of the new version.
    fn go_back(&mut self) {
        self.make_leader(1);
        self.replace_replica(1, End::Kill, Old);
        self.replace_replica(0, End::Stop, Old);
        self.replace_balancer(0, Old);
        self.replace_control(Old);
        self.make_leader(1);
        self.check_content();
        if self.options.with_holes {
            self.step("the old version writes to the holes", |cluster| holes::fill(cluster));
        }
    }

    fn take_random_steps(&mut self) {
        let mut random = StdRng::seed_from_u64(self.options.seed);
        for _ in 0..self.options.random_steps {
            let replica = random.random_range(0..REPLICAS);
            let balancer = random.random_range(0..BALANCERS);
            let other = self.cluster.replica_version(replica).other();
            match random.random_range(0..12) {
                0..2 => self.replace_replica(replica, End::Stop, other),
                2..4 => self.replace_replica(replica, End::Kill, other),
                4 => self.replace_replica(replica, End::Wipe, other),
                5..8 => self.make_leader(replica),
                8..11 => {
                    self.replace_balancer(
                        balancer,
                        self.cluster.balancer_version(balancer).other(),
                    );
                }
                _ => {
                    let before = self.cluster.control_version();
                    self.replace_control(before.other());
                    self.run_commands(before);
                }
            }
        }
    }

    /// Replaces all processes with the new version, except for one replica.
    fn go_forward(&mut self) {
        self.replace_control(New);
        self.replace_replica(0, End::Kill, New);
        self.replace_replica(1, End::Stop, New);
        self.replace_balancer(0, New);
        self.replace_balancer(1, New);
        // Random steps may have upgraded this replica.
        if self.cluster.replica_version(2) == New {
            self.replace_replica(2, End::Stop, Old);
        }
    }

    /// Finishes the upgrade. Without a raise, the old version must still open the data.
    fn keep_level(&mut self) {
        self.replace_replica(2, End::Stop, New);
        self.step("the format level stays", |cluster| level::check_kept(cluster));
        self.replace_replica(0, End::Kill, Old);
        self.replace_replica(0, End::Stop, New);
    }

    /// Finishes the upgrade. The last old process must prevent a raise.
    fn try_early_raise(&mut self, from: u64) {
        for leader in [2, 0] {
            self.make_leader(leader);
            self.check_refused(self.cluster.replica(2).name().to_owned(), from);
        }
        self.replace_replica(2, End::Stop, New);
        self.replace_balancer(1, Old);
        self.check_refused(self.cluster.balancer(1).name().to_owned(), from);
        // The refused attempts must not have locked the old version out.
        self.replace_replica(0, End::Kill, Old);
        self.replace_replica(0, End::Stop, New);
        self.replace_balancer(1, New);
    }

    fn check_refused(&mut self, process: String, from: u64) {
        let name = format!("old {process} prevents a higher format level");
        self.step(&name, move |cluster| level::check_refused(cluster, &process, from));
    }

    fn raise_level(&mut self, from: u64) {
        self.step("raise the format level", move |cluster| level::raise(cluster, from));
        for (index, end) in [(0, End::Kill), (1, End::Stop), (2, End::Kill)] {
            let replica = self.cluster.replica(index).name();
            let name = format!("the old version refuses the data of {replica}");
            self.step(&name, |cluster| level::check_locked_out(cluster, index, end));
        }
    }

    fn replace_replica(&mut self, index: usize, end: End, version: Version) {
        let how = match end {
            End::Stop => "stop",
            End::Kill => "kill",
            End::Wipe => "wipe",
        };
        let name = format!("{how} {}, start the {} version", self.describe(index), version.name());
        self.step(&name, |cluster| cluster.replace_replica(index, end, version));
    }

    fn replace_balancer(&mut self, index: usize, version: Version) {
        let (before, name) = (self.cluster.balancer_version(index), self.cluster.balancer(index));
        let name = format!("{} {}: takeover by {}", before.name(), name.name(), version.name());
        self.step(&name, |cluster| cluster.replace_balancer(index, version));
    }

    fn replace_control(&mut self, version: Version) {
        let name = format!("start the {} control API", version.name());
        self.step(&name, |cluster| cluster.replace_control(version));
    }

    fn make_leader(&mut self, index: usize) {
        let name = format!("transfer leadership to {}", self.describe(index));
        self.step(&name, |cluster| cluster.make_leader(index));
    }

    fn run_commands(&mut self, version: Version) {
        let api = self.cluster.control_version().name();
        let name = format!("use the {} nbdctl with the {api} control API", version.name());
        self.step(&name, |cluster| commands::run(cluster, version));
    }

    fn check_content(&mut self) {
        let release = self.release;
        self.step("read the released volumes", |cluster| {
            release.check_content(cluster.balancer(0).nbd_address());
        });
    }

    /// The version and name of a replica.
    fn describe(&self, index: usize) -> String {
        let (version, replica) = (self.cluster.replica_version(index), self.cluster.replica(index));
        format!("{} {}", version.name(), replica.name())
    }

    /// Runs `action`, and checks that all clients still get correct answers afterwards.
    fn step(&mut self, name: &str, action: impl FnOnce(&mut MixedCluster)) {
        println!("step {}: {name}", self.steps.len() + 1);
        let started = Instant::now();
        action(&mut self.cluster);
        self.clients.check(self.options.answers_per_step);
        self.steps.push((name.to_owned(), started..Instant::now()));
    }
}
