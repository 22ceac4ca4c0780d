//! A process for each service.

use std::fs;
use std::process::{Command, Stdio};

use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{free_port, seed, wait_until};
use tempfile::TempDir;

use crate::up::support::{SMALL_LOG, Up, command, is_alive, replica_ports, wait};

fn load(up: &Up) -> Load {
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
    Load::start(&[up.target()], options)
}

fn is_ready(http: u16) -> bool {
    nbd_testkit::http::get(("127.0.0.1", http), "/readyz").is_ok_and(|page| page.status == 200)
}

// Goal: clients see no error when the leader is killed. The printed command restarts the replica,
// and the data is intact.
#[test]
fn the_leader_is_killed_while_clients_write() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--processes"]);
    let mut pids = up.pids();
    pids.push(up.child.id());
    assert!(pids.iter().all(|pid| is_alive(*pid)), "{}", up.welcome);
    pids.sort_unstable();
    pids.dedup();
    assert_eq!(pids.len(), 6, "{}", up.welcome);

    let load = load(&up);
    load.expect_answers(50);
    let leader = up.leader(0);
    send_signal(up.pid(&leader), Signal::KILL);
    load.expect_answers(100);
    let printed = up.wait_error("To restart it");
    assert!(printed.contains(&format!("{leader}: process {}", up.pid(&leader))), "{printed}");
    assert!(printed.contains("SIGKILL"), "{printed}");
    assert_ne!(up.leader(0), leader);

    // Warnings of replicas may surround the command.
    let mut line = None;
    wait_until("the command", || {
        let errors = up.errors();
        let mut from = errors.lines().skip_while(|line| !line.contains("To restart it"));
        line = from.nth(1).map(|line| line.trim().to_owned());
        line.is_some()
    });
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("exec {}", line.unwrap())]).current_dir("/");
    shell.stdout(Stdio::null()).stderr(Stdio::null());
    let mut started = shell.spawn().unwrap();
    wait_until("the replica", || is_ready(up.http_of(&leader)));
    load.expect_answers(100);
    let mut finished = load.stop().unwrap_or_else(|failure| panic!("{failure}"));
    finished.verify(&up.target()).unwrap();
    finished.check_history().unwrap();
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    send_signal(started.id(), Signal::TERM);
    assert!(wait(&mut started).success());
    let (status, printed, _) = up.end(Signal::INT);
    assert_eq!(status.code(), Some(0), "{printed}");
}

// Bug: `nbdctl` stopped the cluster once every replica had exited at some point, although manually
// restarted replicas were serving.
#[test]
fn keeps_running_after_all_replicas_exit() {
    let directory = TempDir::new().unwrap();
    let mut up = Up::start(directory.path(), &["--processes"]);
    for service in ["nbd-1-1", "nbd-1-2", "nbd-1-3"] {
        send_signal(up.pid(service), Signal::KILL);
        up.wait_error(&format!("{service}: process"));
    }
    wait_until("a health check without a majority", || {
        let health = nbd_testkit::http::get(("127.0.0.1", up.http), "/health");
        health.is_ok_and(|page| page.status == 503)
    });
    assert!(up.child.try_wait().unwrap().is_none(), "{}", up.errors());
    let (status, _, errors) = up.end(Signal::INT);
    assert_eq!(status.code(), Some(0), "{errors}");
}

#[test]
fn the_restart_flag_restarts_exited_processes() {
    let directory = TempDir::new().unwrap();
    let mut up = Up::start(directory.path(), &["--processes", "--restart"]);
    for service in ["nbd-1-2", "load balancer"] {
        let old = up.pid(service);
        send_signal(old, Signal::KILL);
        let printed = up.wait_line("runs as process");
        let name = if service == "load balancer" { "nbd-lb" } else { service };
        assert!(printed.starts_with(&format!("{name} runs as process ")), "{printed}");
        assert!(!is_alive(old));
    }
    wait_until("the replica", || is_ready(up.http_of("nbd-1-2")));
    wait_until("the load balancer", || is_ready(up.http));
    up.connect("vol1").write(0, b"x").unwrap();
    let (status, _, errors) = up.end(Signal::TERM);
    assert_eq!(status.code(), Some(0), "{errors}");
    assert_eq!(errors.matches("Restarting in 1 s").count(), 2, "{errors}");
}

// Goal: no process outlives `nbdctl`, not even a frozen one.
#[test]
fn sigkill_leaves_no_process_behind() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--processes"]);
    let mut client = up.connect("vol1");
    client.write(0, b"kept").unwrap();
    let pids = up.pids();
    assert_eq!(pids.len(), 5, "{}", up.welcome);
    send_signal(up.pid("nbd-1-2"), Signal::STOP);
    up.kill_9();
    wait_until("all services to exit", || !pids.iter().any(|pid| is_alive(*pid)));
    let up = Up::start(directory.path(), &["--processes"]);
    assert_eq!(up.connect("vol1").read(0, 4).unwrap(), b"kept");
}

// Goal: Ctrl-C, which signals the whole foreground group, stops all services cleanly. A frozen
// process does not block the shutdown.
#[test]
fn ctrl_c_stops_cleanly() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--processes"]);
    let (mut client, pids) = (up.connect("vol1"), up.pids());
    client.write(0, b"kept").unwrap();
    send_signal(up.pid("nbd-1-3"), Signal::STOP);
    let (status, printed, errors) = up.end(Signal::INT);
    assert_eq!(status.code(), Some(0), "{errors}");
    assert!(printed.contains("Stopping"), "{printed}");
    // The last replica may warn about its lost majority. No service may fail or be killed.
    let unexpected = errors.lines().find(|line| !line.contains("WARN"));
    assert_eq!(unexpected, None, "{errors}");
    assert!(!pids.iter().any(|pid| is_alive(*pid)), "{pids:?}");
    let up = Up::start(directory.path(), &["--processes"]);
    assert_eq!(up.connect("vol1").read(0, 4).unwrap(), b"kept");
}

// Goal: `cargo install` installs only `nbdctl`, and an upgrade may replace the file at any time.
#[test]
fn nbdctl_needs_no_other_file_not_even_its_own() {
    let directory = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = directory.path().join("nbdctl");
    fs::hard_link(nbd_testkit::binary("nbdctl"), &alone).unwrap();
    let (nbd, http) = (free_port(), free_port());
    let mut start = Command::new(&alone);
    start.args(command(&directory.path().join("data"), nbd, http).get_args()).args(SMALL_LOG);
    start.args(["--processes", "--restart", "--replicas=1"]);
    start.arg(format!("--ports={}", replica_ports())).env_clear();
    let mut up = Up::spawn(start.stdout(Stdio::piped()).stderr(Stdio::piped()), nbd, http);
    up.connect("vol1").write(0, b"kept").unwrap();
    let name = fs::read_to_string(format!("/proc/{}/comm", up.pid("nbd-1-1"))).unwrap();
    assert_eq!(name, "nbd-replica\n");

    fs::remove_file(&alone).unwrap();
    send_signal(up.pid("nbd-1-1"), Signal::KILL);
    up.wait_line("runs as process");
    wait_until("the replica", || is_ready(up.http_of("nbd-1-1")));
    assert_eq!(up.connect("vol1").read(0, 4).unwrap(), b"kept");
}
