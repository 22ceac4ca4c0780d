//! The machines and clients of one scenario, and the operator who follows the page.

use std::collections::BTreeSet;
use std::path::Path;

use nbd_testkit::{NbdClient, Target};
use serde_json::Value;
use tempfile::TempDir;

use super::clients::{Clients, NBD_PORT, SHARDS};
use super::machine::{HIDE_PACKAGE, INSTALL, Machine, Outcome};
use super::page::{Block, Page, Place};
use super::switch::Switch;
use super::{package, wait_until};

pub(super) const SET_UP: &str = "Set up a cluster";
pub(super) const PIN_ID: &str = "Pin the cluster ID";

/// The nodes of a new cluster.
pub(super) const THREE: [&str; 3] = ["nbd-1-1", "nbd-1-2", "nbd-1-3"];

/// The volume of the page. It gets known content, and has no clients.
pub(super) const QUIET_VOLUME: &str = "vol1";

/// Stands on the page for the invitation that an earlier command has printed.
const INVITATION: &str = "cb1-...";

/// The fields are dropped in this order, and each needs the later ones until then.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) clients: Clients,
    /// What `editor` writes into `cluster.toml` on the machines `nbd-*`.
    pub(super) cluster_file: String,
    /// The same for the machines `test-*`.
    pub(super) test_cluster_file: String,
    /// The load balancer through which the end of the scenario verifies all volumes.
    pub(super) final_address: &'static str,
    /// What the operator pastes in place of [`INVITATION`]: the last one that a block has printed.
    pub(super) invitation: String,
    /// Whether new machines get the package. Otherwise they have only the program.
    pub(super) has_package: bool,
    machines: Vec<Machine>,
    page: Page,
    /// The blocks that the scenario has used, by heading and index.
    used: BTreeSet<(String, usize)>,
    switch: Switch,
    directory: TempDir,
}

impl Site {
    pub(super) fn new(program: &Path) -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        package::create(&directory.path().join("package"), program);
        package::create_directory(&directory.path().join("share"));
        Self {
            clients: Clients::default(),
            cluster_file: String::new(),
            test_cluster_file: String::new(),
            final_address: "10.0.0.1",
            invitation: String::new(),
            has_package: true,
            machines: Vec::new(),
            page: Page::procedures().unwrap_or_else(|why| panic!("{why}")),
            used: BTreeSet::new(),
            switch: Switch::create_and_enter(),
            directory,
        }
    }

    /// Sets up a cluster with files, and starts the clients.
    pub(super) fn set_up(&mut self) {
        THREE.into_iter().for_each(|name| self.add_machine(name));
        self.cluster_file = self.quote(SET_UP, 0);
        self.follow(SET_UP, 1);
        self.follow(PIN_ID, 0);
        self.cluster_file = self.first().run("cat /etc/cinderblock/cluster.toml");
        self.wait_for_voters(&THREE);
        self.start_clients();
        self.fill_quiet_volume();
    }

    pub(super) fn fill_quiet_volume(&self) {
        let target = self.clients.target(THREE[0], "10.0.0.1");
        attach_at(&target, QUIET_VOLUME).write(0, &quiet_content()).expect("fill a volume");
    }

    /// Starts verified clients on new volumes.
    pub(super) fn start_clients(&mut self) {
        for name in &THREE[..2] {
            self.machine(name).wait_for("nbdctl probe http://127.0.0.1:8080/readyz");
        }
        self.clients.start(&self.machines[0]);
    }

    /// Starts verified clients of one machine's load balancer, on a new volume.
    pub(super) fn start_clients_at(&mut self, name: &str, address: &'static str) {
        let (position, target) = (self.position(name), self.clients.target(name, address));
        self.clients.add(&self.machines[position], target, 0);
    }

    /// Verifies all volumes, and that the scenario has used all blocks of `sections`.
    pub(super) fn finish(mut self, sections: &[(&str, usize)]) -> String {
        self.clients.stop();
        self.clients.verify(self.final_address);
        assert_quiet_volume_at(&self.clients.target(self.final_address, self.final_address));
        for (heading, _) in sections {
            for index in 0..self.page.blocks(heading).len() {
                let used = self.used.contains(&((*heading).to_owned(), index));
                assert!(used, "the scenario leaves out block {index} of {heading:?}");
            }
        }
        self.clients.report()
    }

    pub(super) fn add_machine(&mut self, name: &str) {
        let script = if self.has_package { INSTALL } else { HIDE_PACKAGE };
        let switch = self.switch.namespace();
        self.machines.push(Machine::install(name, self.directory.path(), switch, script));
    }

    pub(super) fn machine(&self, name: &str) -> &Machine {
        &self.machines[self.position(name)]
    }

    pub(super) fn machine_mut(&mut self, name: &str) -> &mut Machine {
        let position = self.position(name);
        &mut self.machines[position]
    }

    fn position(&self, name: &str) -> usize {
        let position = self.machines.iter().position(|machine| machine.name == name);
        position.unwrap_or_else(|| panic!("the scenario has no machine {name:?}"))
    }

    /// The machine that stays in all scenarios with files.
    pub(super) fn first(&self) -> &Machine {
        self.machine(THREE[0])
    }

    /// Cuts the power of a machine. The clients of its load balancer attach again once it is back.
    pub(super) fn power_off(&mut self, name: &str) {
        self.machine_mut(name).power_off();
        self.clients.time_out(name);
    }

    /// Cuts the power of a machine, and deletes its disks.
    pub(super) fn destroy(&mut self, name: &str) {
        let position = self.position(name);
        let root = self.machines.remove(position).path("/");
        std::fs::remove_dir_all(root).expect("delete the files of a machine");
    }

    /// A block of the page that has no commands.
    pub(super) fn quote(&mut self, heading: &str, index: usize) -> String {
        match self.take(heading, index) {
            Block::Text(text) => text,
            Block::Commands(_) | Block::Script(_) => {
                panic!("block {index} of {heading:?} has commands")
            }
        }
    }

    /// Runs a block of the page, which must succeed. Returns the output.
    pub(super) fn follow(&mut self, heading: &str, index: usize) -> String {
        let outcome = self.try_follow(heading, index);
        let (code, output) = (outcome.code, outcome.text());
        assert!(code == Some(0), "block {index} of {heading:?} ends with {code:?}:\n{output}");
        output
    }

    /// Runs a block of the page, up to the first command that fails.
    pub(super) fn try_follow(&mut self, heading: &str, index: usize) -> Outcome {
        let Block::Commands(steps) = self.take(heading, index) else {
            panic!("block {index} of {heading:?} has no commands");
        };
        let mut all = Outcome { code: Some(0), stdout: String::new(), stderr: String::new() };
        for step in steps {
            let script = step.script.replace(INVITATION, &self.invitation);
            for machine in self.machines_at(&step.place) {
                let is_test = machine.name.starts_with("test-");
                let file = if is_test { &self.test_cluster_file } else { &self.cluster_file };
                machine.prepare_edit("cluster.toml", file);
                let outcome = machine.try_run(&script);
                all.stdout += &outcome.stdout;
                all.stderr += &outcome.stderr;
                if outcome.code != Some(0) {
                    all.stderr += &format!("(on {})\n", machine.name);
                    return Outcome { code: outcome.code, ..all };
                }
                self.clients.assert_sound();
            }
            let prefix = INVITATION.trim_end_matches('.');
            if let Some(printed) =
                all.stdout.split_whitespace().rfind(|word| word.starts_with(prefix))
            {
                printed.clone_into(&mut self.invitation);
            }
        }
        all
    }

    fn take(&mut self, heading: &str, index: usize) -> Block {
        self.used.insert((heading.to_owned(), index));
        let block = self.page.blocks(heading).get(index).cloned();
        block.unwrap_or_else(|| panic!("the page has no block {index} in {heading:?}"))
    }

    fn machines_at(&self, place: &Place) -> Vec<&Machine> {
        let machines: Vec<&Machine> = match place {
            Place::Named(names) => names.iter().map(|name| self.machine(name)).collect(),
            Place::Each(prefix) => {
                let running = self.machines.iter().filter(|machine| machine.is_on());
                running.filter(|machine| machine.name.starts_with(prefix)).collect()
            }
        };
        assert!(!machines.is_empty(), "no machine runs for {place:?}");
        machines
    }

    /// Waits until exactly these nodes vote in each shard, `nbdctl health` reports no problem, and
    /// the clients work.
    pub(super) fn wait_for_voters(&self, nodes: &[&str]) {
        wait_until(&format!("the voters are {nodes:?}"), || {
            let shards = self.try_shards()?;
            let is_whole = |shard: &Value| {
                let votes = |member: &Value| member["role"] != "learner" && member["alive"] == true;
                let has = |node| members(shard).any(|one| one["node"] == node && votes(one));
                members(shard).count() == nodes.len() && nodes.iter().copied().all(has)
            };
            if shards.iter().all(is_whole) { Ok(()) } else { Err(format!("{shards:?}")) }
        });
        self.first().wait_for("nbdctl health");
        self.clients.make_progress();
    }

    /// The id of the node's replica in each shard.
    pub(super) fn replica_ids(&self, node: &str) -> Vec<u64> {
        let shards = wait_until("all shards answer", || self.try_shards());
        let own = shards.iter().flat_map(members).filter(|member| member["node"] == node);
        own.filter_map(|member| member["replica"].as_u64()).collect()
    }

    /// Makes the node the leader of all shards, so that reads test its copy.
    pub(super) fn make_leader(&self, node: &str) {
        (0..SHARDS).for_each(|shard| self.transfer(shard, node));
        self.clients.make_progress();
    }

    pub(super) fn transfer(&self, shard: u32, node: &str) {
        // A replica that has just started may still be behind.
        self.first().wait_for(&format!("nbdctl shard transfer {shard} {node}"));
    }

    fn try_shards(&self) -> Result<Vec<Value>, String> {
        let outcome = self.first().try_run("nbdctl shard list --output json");
        let shards: Option<Vec<Value>> = serde_json::from_str(&outcome.stdout).ok();
        shards.filter(|shards| shards.len() == SHARDS as usize).ok_or_else(|| outcome.text())
    }
}

fn members(shard: &Value) -> impl Iterator<Item = &Value> {
    shard["members"].as_array().into_iter().flatten()
}

/// Attaches to a volume at the load balancer with this address.
pub(super) fn attach(address: &str, volume: &str) -> NbdClient {
    NbdClient::connect((address, NBD_PORT), volume)
        .unwrap_or_else(|error| panic!("attach {volume} at {address}: {error}"))
}

fn attach_at(target: &Target, volume: &str) -> NbdClient {
    target
        .connect(volume)
        .unwrap_or_else(|error| panic!("attach {volume} at {}: {error}", target.name()))
}

/// The pattern repeats after 251 bytes, so that misplaced blocks differ.
fn quiet_content() -> Vec<u8> {
    (1..=251).cycle().take(512 << 10).collect()
}

pub(super) fn assert_quiet_volume(address: &'static str) {
    assert_quiet_volume_at(&Target::remote(address, address, NBD_PORT));
}

fn assert_quiet_volume_at(target: &Target) {
    let expected = quiet_content();
    let content = attach_at(target, QUIET_VOLUME).read(0, expected.len()).expect("read a volume");
    assert!(content == expected, "{QUIET_VOLUME} has other content at {}", target.name());
}
