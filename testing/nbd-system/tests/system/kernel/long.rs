//! The NBD driver of a real Linux kernel, attached to a load balancer in front of three replicas.
//!
//! The rig in `testing/kernel-nbd` boots a small guest and runs one scenario in it.

mod csi;
mod devices;
mod docker;
mod encryption;
mod enrolled;
mod groups;
mod mounts;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use nbd_testkit::nbd_ca::{BALANCER, Mode, Policy};
use nbd_testkit::{Cluster, ServerProcess, TestCa, checkout, tools};

const VOLUME: &str = "kernel";

/// The points at which scenarios wait for an action of the host.
const MARKS: [&str; 4] = ["resize", "idle-restart", "busy-restart", "fs-restart"];

/// The rig's exit code on a host that cannot run a guest.
const UNSUPPORTED: i32 = 77;

/// The rig's program, or `None` if the test is skipped. Builds the guest image, unless
/// `cargo xtask test --long` has done so.
fn rig() -> Option<&'static Path> {
    let program = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../kernel-nbd/kernel-nbd"));
    let Some(python) = tools::tool("python3") else {
        tools::skip(file!(), "needs python3");
        return None;
    };
    let output = Command::new(python).arg(program).arg("prepare").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(UNSUPPORTED) {
        tools::skip(file!(), errors.lines().last().unwrap_or_default());
        return None;
    }
    assert!(output.status.success(), "{errors}");
    Some(program)
}

/// A file of `scenarios/`, or of the directory in `CINDERBLOCK_SCENARIOS`.
fn scenario_file(name: &str) -> PathBuf {
    let own = checkout().join(file!()).with_file_name("scenarios");
    env::var_os("CINDERBLOCK_SCENARIOS").map_or(own, PathBuf::from).join(name)
}

/// Joins scripts. They are read at run time, so an edited script needs no build.
fn scripts(names: &[&str]) -> String {
    names.iter().map(|name| fs::read_to_string(scenario_file(name)).unwrap()).collect()
}

/// Runs a scenario, and returns the guest's output. Calls `on_mark` with the name of each mark, at
/// which the guest waits for an action of the host.
fn run_guest(
    rig: &Path,
    scenario: &str,
    flags: &[String],
    mut on_mark: impl FnMut(&str),
) -> String {
    let directory = tempfile::tempdir().unwrap();
    let (mark, log) = (directory.path().join("mark"), directory.path().join("guest.log"));
    let output = fs::File::create(&log).unwrap();
    let wait_for_test = r#"printf %s "$KNBD_MARK" > "$MARK_FILE.new"
        mv "$MARK_FILE.new" "$MARK_FILE"
        while [ -e "$MARK_FILE" ]; do sleep 0.05; done"#;
    let mut guest = Command::new("python3")
        .arg(rig)
        .args(["run", scenario, "--export", VOLUME, "--timeout=600"])
        .args(flags)
        .arg(format!("--on-mark=*={wait_for_test}"))
        .env("MARK_FILE", &mark)
        .stdout(output.try_clone().unwrap())
        .stderr(output)
        .spawn()
        .unwrap();
    while guest.try_wait().unwrap().is_none() {
        if let Ok(name) = fs::read_to_string(&mark) {
            on_mark(&name);
            fs::remove_file(&mark).unwrap();
        }
        thread::sleep(Duration::from_millis(20));
    }
    let status = guest.wait().unwrap();
    let output = String::from_utf8_lossy(&fs::read(log).unwrap()).into_owned();
    assert!(status.success(), "{status}:\n{output}");
    output
}

/// Runs a scenario of the rig, and calls `on_mark` whenever the guest waits at one of [`MARKS`].
///
/// Returns the guest's output, or `None` if the test is skipped.
fn run_with(
    scenario: &str,
    settings: &[&str],
    on_mark: fn(&mut Cluster, &mut ServerProcess),
) -> Option<String> {
    let rig = rig()?;
    let mut cluster = Cluster::builder().replicas(3).default_size("512MiB").start();
    let mut balancer = cluster.balancer();
    let mut flags = vec![format!("--port={}", balancer.nbd_address().1)];
    flags.extend(settings.iter().map(|setting| format!("--set={setting}")));
    Some(run_guest(rig, scenario, &flags, |mark| {
        if MARKS.contains(&mark) {
            on_mark(&mut cluster, &mut balancer);
        }
    }))
}

fn run(scenario: &str, settings: &[&str]) -> Option<String> {
    run_with(scenario, settings, |_, _| panic!("the scenario has no marks"))
}

#[test]
fn ext4_survives_a_reattach() {
    run("basic", &["RAW_MB=8", "TREE_FILES=30", "TREE_MB=6"]);
}

#[test]
fn ext4_survives_a_reattach_with_required_tls() {
    let Some(rig) = rig() else { return };
    let ca = TestCa::new("test", &[], Policy { nodes: Mode::Off, ..Policy::default() });
    ca.authority().renew(&[BALANCER], &["lb.example".to_owned()], None).unwrap();
    let client = ca.client("guest");
    let mut rig_flags = Vec::new();
    let mut client_args = "--client-args=-tlshostname lb.example".to_owned();
    for (flag, file) in [("cacert", "ca-cert"), ("cert", "client-cert"), ("key", "client-key")] {
        rig_flags.push(format!("--file={}/{file}.pem", client.display()));
        client_args += &format!(" -{flag}file /run/job/files/{file}.pem");
    }
    rig_flags.push(client_args);
    let cluster = Cluster::builder().default_size("512MiB").start();
    let balancer = cluster.balancer_with(&[&format!("--tls={}", ca.balancer().display())]);
    rig_flags.push(format!("--port={}", balancer.nbd_address().1));
    rig_flags.extend(["RAW_MB=4", "TREE_FILES=10", "TREE_MB=2"].map(|it| format!("--set={it}")));
    run_guest(rig, "basic", &rig_flags, |_| {});
}

#[test]
fn xfs_survives_a_reattach() {
    run("xfs", &["TREE_FILES=30", "TREE_MB=6"]);
}

/// The driver selects a connection by CPU, so a guest with one CPU uses only one of the four.
#[test]
fn one_device_attaches_with_several_connections() {
    let Some(output) = run("multi", &["MULTI_MB=16"]) else { return };
    assert!(output.contains("attach with 4 connection(s)"), "{output}");
}

#[test]
fn trims_keep_the_data_around_them() {
    run("discard", &["REQUIRE_TRIM=1", "TREE_FILES=30", "TREE_MB=6"]);
}

#[test]
fn fio_runs_with_direct_io() {
    run("fio", &["FIO_S=1", "FIO_SIZE=32M"]);
}

#[test]
fn postgresql_runs_pgbench() {
    run("seedbench", &["PG_TX=20", "DD_COUNT=4096"]);
}

#[test]
fn ext4_grows_with_its_volume() {
    run_with("resize", &["TREE_FILES=30", "TREE_MB=6"], |cluster, _| {
        let path = format!("/api/v1/volumes/{VOLUME}/resize");
        let json = [("Content-Type", "application/json")];
        let body = format!(r#"{{"size": {}}}"#, 576 << 20);
        assert_eq!(cluster.control().send("POST", &path, &json, &body).status, 200);
    });
}

#[test]
fn synced_writes_survive_the_loss_of_leader_and_load_balancer() {
    run_with("persist", &["BEFORE=1", "AFTER=1", "PERSIST_WAIT=2"], |cluster, balancer| {
        let leader = cluster.wait_leader();
        cluster.at_mut(leader).kill_9();
        balancer.kill_9();
        cluster.at_mut(leader).start();
        balancer.start();
    });
}
