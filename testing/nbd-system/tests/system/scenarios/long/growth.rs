//! A cluster of an earlier release grows from one shard to nine nodes, heals, and loses its
//! founders. Clients write through a load balancer with the original file, and check every
//! reply.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_system::upgrade::Release;
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{
    Cluster, Layout, NodeProcess, ServerProcess, ShardLayout, Snapshots, binary, noise, poll, seed,
    wait_for,
};
use serde_json::Value;

/// The number of shards after all splits.
const SHARDS: usize = 6;

const LOADS: usize = 6;

/// The letter is the zone. The first three nodes are the founders.
const NODES: [&str; 9] = ["a1", "b1", "c1", "a2", "b2", "c2", "a3", "b3", "c3"];

/// Together, the volumes are just large enough for the planner to split them once.
const VOLUME_BYTES: usize = 1792 << 10;

/// Makes the fill of a node independent of the other files on this machine.
const CAPACITY: &str = "--capacity=1GiB";

/// Longer than the planner waits for a silent node here.
const OUTAGE: Duration = Duration::from_secs(25);

struct Scenario {
    control: ServerProcess,
    cluster: Cluster,
    loads: Vec<Load>,
}

#[test]
fn a_cluster_grows_heals_and_outlives_its_founders() {
    let programs = tempfile::tempdir().unwrap();
    // The last release without the map.
    let release = Release::named("8305f4ad");
    let mut first = binary("nbdctl");
    if let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) {
        first = programs.path().join("nbdctl");
        release.unpack_program(&first);
    }
    install(&first, programs.path());
    let mut scenario = Scenario::start(programs.path());
    let contents = fill(&scenario.cluster);
    install(&binary("nbdctl"), programs.path());

    let started = Instant::now();
    for (name, step) in [
        ("upgrade", Scenario::upgrade as fn(&mut Scenario)),
        ("split", Scenario::split),
        ("grow", Scenario::grow),
        ("lose a node", Scenario::lose_a_node),
        ("stop a zone", Scenario::stop_a_zone),
        ("stop shard 0", Scenario::stop_shard_0),
        ("remove the founders", Scenario::remove_the_founders),
    ] {
        println!("{:.0?}: {name}", started.elapsed());
        step(&mut scenario);
        scenario.expect_answers();
    }
    scenario.verify(&contents);
}

fn install(nbdctl: &Path, programs: &Path) {
    for service in ["nbd-replica", "nbd-lb", "nbd-control"] {
        symlink(nbdctl, programs.join("new")).unwrap();
        fs::rename(programs.join("new"), programs.join(service)).unwrap();
    }
}

/// Creates 40 volumes, some with a snapshot and a clone. Returns the content of each export.
fn fill(cluster: &Cluster) -> BTreeMap<String, Vec<u8>> {
    let (api, mut contents) = (Snapshots::of(cluster), BTreeMap::new());
    let write = |name: &str, data: &[u8]| {
        cluster.front().connect(name).unwrap().write(0, data).unwrap();
    };
    for number in 0..40 {
        let (name, data) = (format!("volume-{number}"), noise(number, VOLUME_BYTES));
        api.create_volume(&name, VOLUME_BYTES as u64);
        write(&name, &data);
        if number % 4 != 0 {
            contents.insert(name, data);
            continue;
        }
        let (snapshot, clone) = (format!("{name}@first"), format!("clone-{number}"));
        api.create(&name, "first");
        api.clone_volume(&snapshot, &clone);
        for (name, changed) in [(name, 200_000), (clone, 70_000)] {
            let head = noise(number + changed as u64, changed);
            write(&name, &head);
            contents.insert(name, [&head, &data[changed..]].concat());
        }
        contents.insert(snapshot, data);
    }
    contents
}

fn zone(node: &str) -> &str {
    &node[..1]
}

impl Scenario {
    fn start(programs: &Path) -> Self {
        let mut cluster = Cluster::builder()
            .program(&programs.join("nbd-replica"))
            .shards(&[&NODES[..3]])
            // With a small log, new replicas copy chunks, as those of real shards do.
            .argument("--log-segment-bytes=4MiB")
            .argument("--log-bytes-max=32MiB")
            .argument("--checkpoint-log-bytes=4MiB")
            .argument("--log-retention-bytes=1MiB")
            .start();
        cluster.put_balancer_in_front();
        let load = |number| {
            let (volume, seed) = (format!("load-{number}"), seed());
            let options = LoadOptions { volume, seed, threads: 2, pace: 10, ..Default::default() };
            // The load begins on a release whose trims keep partly covered blocks.
            Load::start(&[cluster.front().target()], LoadOptions { aligns_trims: true, ..options })
        };
        Self { loads: (0..LOADS).map(load).collect(), control: cluster.control(), cluster }
    }

    fn upgrade(&mut self) {
        for name in &NODES[..3] {
            self.node(name).set_argument(CAPACITY);
            self.node(name).restart();
        }
        self.cluster.front_mut().restart();
        self.control.restart();
        self.expect_answers();
        self.nbdctl("cluster upgrade");
        self.cluster.wait_for_map();
        for name in &NODES[..3] {
            self.nbdctl(&format!("node set {name} --zone {}", zone(name)));
        }
    }

    fn split(&mut self) {
        self.nbdctl("cluster set --placement auto");
        self.rest(|layout| layout.0.len() == 2);

        // The leader dies between its entry and the end of the split.
        let leader = self.layout().0.remove(1).leader;
        let mut order = self.command("shard split 1").stderr(Stdio::null()).spawn().unwrap();
        let splits = |node: &NodeProcess| node.stderr().matches("shard split shard=1").count();
        let logged = poll(OUTAGE, Duration::from_millis(1), || {
            let node = self.node(&leader);
            (splits(node) > 0).then_some(()).ok_or_else(|| node.tail())
        });
        logged.unwrap();
        self.node(&leader).kill_9();
        order.wait().unwrap();
        self.expect_answers();
        self.node(&leader).start();

        for count in 3..SHARDS {
            self.rest(|layout| layout.0.len() == count);
            let shards = self.control.get("/api/v1/shards").json();
            let shards = shards["items"].as_array().unwrap().iter();
            let largest = shards.max_by_key(|shard| shard["allocated"].as_u64().unwrap()).unwrap();
            self.nbdctl(&format!("shard split {}", largest["shard"]));
        }
    }

    fn grow(&mut self) {
        let slow = [CAPACITY, "--zone=a", "--resync-bytes-per-second=1MiB"];
        let first = self.cluster.add_node("a2", &slow);
        wait_for("a copy", || {
            let received = self.cluster.at(first).metric("resync_received_bytes_total");
            received.filter(|bytes| *bytes > 0.0).ok_or_else(|| self.cluster.at(first).tail())
        });
        self.node("a2").kill_9();
        self.node("a2").remove_argument("--resync-bytes-per-second");
        self.node("a2").spawn();
        for name in &NODES[4..] {
            self.cluster.add_node(name, &[CAPACITY, &format!("--zone={}", zone(name))]);
        }
        self.rest(|layout| NODES.iter().all(|node| layout.voters_on(node) == 2));
    }

    fn lose_a_node(&mut self) {
        self.nbdctl("cluster set --replace-after 10s");
        self.node("b2").kill_9();
        self.rest(|layout| layout.voters_on("b2") == 0);

        self.nbdctl("cluster set --placement paused");
        self.node("b2").start();
        self.expect_empty("b2");
        self.nbdctl("cluster set --placement auto");
        self.rest(|layout| NODES.iter().all(|node| layout.voters_on(node) == 2));
    }

    fn stop_a_zone(&mut self) {
        let members = |layout: Layout| -> Vec<_> {
            layout.0.into_iter().map(|shard| (shard.voters, shard.learners)).collect()
        };
        let (before, stopped) = (members(self.layout()), ["c1", "c2", "c3"]);
        stopped.iter().for_each(|name| self.node(name).kill_9());
        thread::sleep(OUTAGE);
        self.expect_answers();
        assert_eq!(members(self.layout()), before);
        wait_for("a warning", || {
            let health = self.control.get("/api/v1/cluster/health").body;
            health.contains("placement_blocked").then_some(()).ok_or(health)
        });
        // The first node that returns must not take over from the others.
        self.nbdctl("cluster set --replace-after 10m");
        self.start_all(&stopped);
        assert_eq!(members(self.rest(|_| true)), before);
    }

    fn stop_shard_0(&mut self) {
        let layout = self.layout();
        let volumes = self.control.get("/api/v1/volumes").json();
        let stopped: Vec<_> = layout.0[0].voters.iter().take(2).map(String::as_str).collect();
        stopped.iter().for_each(|name| self.node(name).kill_9());
        let mut balancer = self.cluster.prepare_balancer(&[&self.cluster.join_flag()]);
        balancer.spawn();
        let has_majority =
            |shard: &&ShardLayout| !stopped.iter().all(|name| shard.voters.contains(*name));
        let serving: Vec<_> = layout.0.iter().filter(has_majority).map(|it| it.number).collect();
        assert!(serving.len() >= 4, "{layout:?}");
        let is_served = |volume: &&Value| serving.iter().any(|shard| volume["shard"] == *shard);
        for volume in volumes["items"].as_array().unwrap().iter().filter(is_served) {
            // The name of a clone may belong to a shard that is down.
            let volume = volume["name"].as_str().unwrap();
            match volume.split_once('-').unwrap() {
                ("clone", _) => continue,
                ("load", number) => self.loads[number.parse::<usize>().unwrap()].expect_answers(5),
                _ => {}
            }
            let attach = || balancer.connect(volume).map_err(|error| error.to_string());
            wait_for("a new load balancer", attach).read(0, 4096).unwrap();
        }
        self.start_all(&stopped);
        self.rest(|_| true);
    }

    fn remove_the_founders(&mut self) {
        let founders = &NODES[..3];
        founders.iter().for_each(|name| self.nbdctl(&format!("node remove {name} --wait")));
        founders.iter().for_each(|name| self.expect_empty(name));
        founders.iter().for_each(|name| self.node(name).kill_9());
        self.node("c1").wipe();
        founders.iter().for_each(|name| self.node(name).spawn());
        self.rest(|layout| NODES[3..].iter().all(|node| layout.voters_on(node) == 3));
        founders.iter().for_each(|name| self.expect_empty(name));
    }

    fn verify(mut self, contents: &BTreeMap<String, Vec<u8>>) {
        // This one knows only the founders at its start.
        let balancer = self.cluster.balancer();
        for load in self.loads {
            let mut finished = load.stop().unwrap();
            finished.verify(&balancer.target()).unwrap();
            finished.check_history().unwrap();
        }
        for (export, expected) in contents {
            let found = balancer.connect(export).unwrap().read(0, VOLUME_BYTES).unwrap();
            assert!(found == *expected, "{export} has other content");
        }
        wait_for("three equal replicas of each shard", || {
            let mut copies = BTreeMap::new();
            for found in self.cluster.nodes().iter().filter_map(NodeProcess::digests).flatten() {
                *copies.entry((found.shard, found.digest)).or_insert(0) += 1;
            }
            let are_equal = copies.values().eq(&[3; SHARDS]);
            are_equal.then_some(()).ok_or_else(|| format!("{copies:?}"))
        });
    }

    fn node(&mut self, name: &str) -> &mut NodeProcess {
        self.cluster.nodes().iter_mut().find(|node| node.name() == name).unwrap()
    }

    fn start_all(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.node(name).spawn());
        names.iter().for_each(|name| self.node(name).wait_ready());
    }

    fn command(&self, arguments: &str) -> Command {
        let url = format!("http://127.0.0.1:{}", self.control.http_address().1);
        let mut command = nbd_testkit::nbdctl();
        command.env("NBDCTL_SERVER", url).args(arguments.split(' '));
        command
    }

    fn nbdctl(&self, arguments: &str) {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "nbdctl {arguments}: {output:?}");
    }

    fn layout(&self) -> Layout {
        wait_for("leaders", || Layout::of(&self.control))
    }

    /// Waits for the planner, and checks that each shard has one voter in each zone.
    #[track_caller]
    fn rest(&self, wanted: impl Fn(&Layout) -> bool) -> Layout {
        let layout = Layout::at_rest(&self.control, wanted);
        for shard in &layout.0 {
            assert!(shard.voters.iter().map(|node| zone(node)).eq(["a", "b", "c"]), "{layout:?}");
            assert_eq!(shard.learners, BTreeSet::new());
        }
        layout
    }

    fn expect_empty(&mut self, name: &str) {
        wait_for("a node without replicas", || {
            let node = self.node(name);
            node.health().filter(|health| health.shards.is_empty()).ok_or_else(|| node.tail())
        });
    }

    fn expect_answers(&self) {
        self.loads.iter().for_each(|load| load.expect_answers(2));
    }
}
