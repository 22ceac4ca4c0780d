//! `nbdctl attach` and the device manager, in the guest.
//!
//! The scripts in `scenarios/` do the work and the checks. They ask the host for faults through
//! marks, such as `kill-0`, and report how long I/O paused. `--nocapture` shows these pauses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_testkit::nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::{Cluster, ClusterBuilder, ServerProcess, Snapshots, TestCa, binary};

use crate::kernel::long::{VOLUME, rig, run_guest, scripts};

/// A cluster with two load balancers.
pub(super) struct Host {
    balancers: [ServerProcess; 2],
    pub(super) cluster: Cluster,
    /// Where the marks `present-TEXT` and `absent-TEXT` search.
    pub(super) searched: Vec<PathBuf>,
    volume_bytes: u64,
}

impl Host {
    pub(super) fn start(balancer_flags: &[&str]) -> Self {
        Self::start_with(Cluster::builder().replicas(3), balancer_flags)
    }

    pub(super) fn start_with(builder: ClusterBuilder, balancer_flags: &[&str]) -> Self {
        let cluster = builder.default_size("128MiB").argument("--writer-timeout=6s").start();
        let balancers = [(); 2].map(|()| cluster.balancer_with(balancer_flags));
        cluster.at(0).connect(VOLUME).unwrap().disconnect().unwrap();
        let searched = vec![cluster.directory().to_owned()];
        Self { balancers, cluster, searched, volume_bytes: 128 << 20 }
    }

    /// The load balancers require TLS.
    pub(super) fn with_tls() -> (Self, TestCa) {
        let policy = Policy { clients: Mode::Require, ..Policy::all(Mode::Allow) };
        let ca = TestCa::new("test", &[], policy);
        // The guest knows this machine as `host`.
        let hosts = ["host".to_owned()];
        let balancer = ca.authority().issue(Role::Balancer, "front", &hosts, Validity::default());
        let flag = format!("--tls={}", balancer.unwrap().directory.display());
        (Self::start(&[&flag]), ca)
    }

    /// `files` appear in the guest's `/run/job/files`.
    pub(super) fn run(mut self, rig: &Path, scenario: &str, files: &[&Path]) {
        let script = self.cluster.directory().join("scenario");
        fs::write(&script, scripts(&["common.sh"]) + scenario).unwrap();
        let mut flags = vec![format!("--file={}:nbdctl", binary("nbdctl").display())];
        flags.extend(files.iter().map(|file| format!("--file={}", file.display())));
        // The guest keeps the program in memory.
        flags.push("--mem=1536".to_owned());
        for (number, balancer) in self.balancers.iter().enumerate() {
            flags.push(format!("--set=PORT{number}={}", balancer.nbd_address().1));
        }
        let output = run_guest(rig, script.to_str().unwrap(), &flags, |mark| self.act(mark));
        for result in output.lines().filter_map(|line| line.strip_prefix("@@RESULT ")) {
            println!("{result}");
        }
    }

    fn act(&mut self, mark: &str) {
        let (action, object) = mark.split_once('-').unwrap();
        let balancer = object.parse().ok().map(|number: usize| &mut self.balancers[number]);
        match (action, object, balancer) {
            ("kill", _, Some(balancer)) => balancer.kill_9(),
            ("start", _, Some(balancer)) => balancer.start(),
            ("freeze", _, Some(balancer)) => balancer.pause(),
            ("thaw", _, Some(balancer)) => balancer.resume(),
            ("freeze", "nodes", _) => self.cluster.nodes().iter_mut().for_each(|node| node.pause()),
            ("thaw", "nodes", _) => self.cluster.nodes().iter_mut().for_each(|node| node.resume()),
            ("restart", "leader", _) => {
                let leader = self.cluster.wait_leader();
                self.cluster.at_mut(leader).kill_9();
                self.cluster.at_mut(leader).start();
            }
            ("grow", "volume", _) => {
                self.volume_bytes += 64 << 20;
                let path = format!("/api/v1/volumes/{VOLUME}/resize");
                let json = [("Content-Type", "application/json")];
                let body = format!(r#"{{"size": {}}}"#, self.volume_bytes);
                assert_eq!(self.cluster.control().send("POST", &path, &json, &body).status, 200);
            }
            ("present", text, _) => assert_ne!(self.files_with(text), "", "{text}"),
            ("absent", text, _) => assert_eq!(self.files_with(text), "", "{text}"),
            ("take", "snapshot", _) => drop(Snapshots::of(&self.cluster).create(VOLUME, "monday")),
            _ => panic!("unknown mark {mark}"),
        }
    }

    fn files_with(&self, text: &str) -> String {
        let mut grep = Command::new("grep");
        let output = grep.env("LC_ALL", "C").args(["-rlF", text]).args(&self.searched).output();
        let output = output.unwrap();
        // A running node can delete a file during the search.
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.lines().all(|line| line.contains("No such file")), "{errors}");
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn ext4_outlasts_its_load_balancer_and_manager_and_grows() {
    let Some(rig) = rig() else { return };
    Host::start(&[]).run(rig, &scripts(&["restarts.sh"]), &[]);
}

#[test]
fn ext4_outlasts_failovers_frozen_servers_and_outages() {
    let Some(rig) = rig() else { return };
    Host::start(&[]).run(rig, &scripts(&["outages.sh"]), &[]);
}

#[test]
fn two_machines_never_write_together() {
    let Some(rig) = rig() else { return };
    Host::start(&[]).run(rig, &scripts(&["writers.sh"]), &[]);
}

#[test]
fn a_device_with_tls_outlasts_its_manager() {
    let Some(rig) = rig() else { return };
    let (host, ca) = Host::with_tls();
    host.run(rig, &scripts(&["tls.sh"]), &[&ca.client("device")]);
}
