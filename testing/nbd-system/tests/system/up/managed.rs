//! A cluster from `nbdctl up`, managed by `nbdctl`.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Output;
use std::time::{Duration, Instant};

use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{free_port, nbdctl, wait_until};
use serde_json::Value;
use tempfile::TempDir;

use crate::up::support::{SMALL_LOG, Up, command, port_after, replica_ports, wait};

fn run(up: &Up, command: &str) -> Output {
    up.nbdctl(&command.split(' ').collect::<Vec<_>>()).output().unwrap()
}

#[track_caller]
pub(crate) fn succeeds(up: &Up, command: &str) -> String {
    let output = run(up, command);
    let printed = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{command}: {printed}\n{}", up.errors());
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub(crate) fn json(up: &Up, command: &str) -> Value {
    serde_json::from_str(&succeeds(up, &format!("{command} --output json"))).unwrap()
}

/// Runs a command that must fail, and returns its exit code and standard error.
#[track_caller]
pub(crate) fn fails(up: &Up, command: &str) -> (Option<i32>, String) {
    let output = run(up, command);
    assert!(!output.status.success(), "{command}");
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn status_commands_show_the_cluster() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &[]);
    let mut client = up.connect("vol1");
    client.write(0, &[1; 4096]).unwrap();
    let health = succeeds(&up, "health");
    assert!(health.contains("cinderblock: ok; 1 shard, 3 of 3 nodes up, 1 volume"), "{health}");
    let shards = json(&up, "shard list");
    let old = shards[0]["leader"].as_str().unwrap().to_owned();
    let nodes = succeeds(&up, "node list");
    assert!(nodes.contains(&old), "{nodes}");
    let top = succeeds(&up, "top --once");
    assert!(top.contains("vol1"), "{top}");

    succeeds(&up, &format!("node drain {old} --wait"));
    let now = json(&up, "shard show 0");
    assert_ne!(now["leader"], old.as_str(), "{now}");
    client.write(4096, &[2; 4096]).unwrap();
    wait_until("health to name the cordoned node", || {
        String::from_utf8_lossy(&run(&up, "health").stdout).contains(&format!("cordoned: {old}\n"))
    });
    succeeds(&up, &format!("node uncordon {old}"));
}

/// Runs a command, and returns its exit code and standard output.
fn code_and_output(up: &Up, command: &str) -> (Option<i32>, String) {
    let output = run(up, command);
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_node_is_ok_to_stop_only_while_a_majority_remains() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--processes"]);
    let check = |nodes: &str| code_and_output(&up, &format!("node ok-to-stop {nodes}"));
    wait_until("all voters to be healthy", || check("nbd-1-1").0 == Some(0));
    let (code, printed) = check("nbd-1-1 nbd-1-2");
    assert_eq!(code, Some(3), "{printed}");
    assert!(printed.contains("majority: 1 of its 3 voters would remain"), "{printed}");
    assert_eq!(check("nbd-1-1 nbd-9").0, Some(2));

    send_signal(up.pid("nbd-1-3"), Signal::KILL);
    let reason = "shard 0 would lose its majority: nbd-1-3 is down";
    let refusal = (Some(3), format!("not ok to stop nbd-1-1\n{reason}\n"));
    wait_until("the refusal", || check("nbd-1-1") == refusal);
    wait_until("the dead node to be ok to stop", || check("nbd-1-3").0 == Some(0));
    let (code, printed) = check("nbd-1-1 --output json");
    assert_eq!(
        (code, &serde_json::from_str::<Value>(&printed).unwrap()["ok"]),
        (Some(3), &false.into())
    );
    let (code, printed) = fails(&up, "node drain nbd-1-1 --wait");
    assert!(code == Some(3) && printed.contains(reason), "{code:?}: {printed}");
    let has_advice = |code, advice: &str| {
        let (found, printed) = code_and_output(&up, "health");
        found == Some(code) && printed.contains(advice)
    };
    wait_until("the warning", || has_advice(1, "shard 0: the loss of one more voter stops I/O"));

    send_signal(up.pid("nbd-1-2"), Signal::KILL);
    wait_until("the advice", || has_advice(4, "shard 0: start nbd-1-2, nbd-1-3; "));
    let (code, printed) = check("nbd-1-1");
    assert!(code == Some(3) && printed.contains("shard 0 has no majority now"), "{printed}");
}

#[test]
fn the_drain_of_an_only_voter_ends_with_a_warning() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    wait_until("a healthy cluster", || run(&up, "health").status.success());
    let health = run(&up, "health");
    let has_advice = |text: &[u8]| String::from_utf8_lossy(text).contains("one more voter");
    assert!(!has_advice(&health.stderr) && !has_advice(&health.stdout), "{health:?}");
    assert!(has_advice(&run(&up, "health --output json").stdout));
    assert_eq!(code_and_output(&up, "node ok-to-stop nbd-1-1").0, Some(3));
    let mut drain = up.nbdctl(&["node", "drain", "nbd-1-1", "--wait"]).spawn().unwrap();
    assert_eq!(wait(&mut drain).code(), Some(0));
    let printed = String::from_utf8(drain.wait_with_output().unwrap().stderr).unwrap();
    assert!(printed.contains("it has only one voter"), "{printed}");
}

/// Removes a replica, and waits until its node has noticed this.
fn remove_replica(up: &Up, replica: u64, node: &str) {
    succeeds(up, &format!("shard remove 0 {replica}"));
    let grpc = format!("--grpc=127.0.0.1:{}", port_after(up.line(node), "nbd://127.0.0.1:") + 1);
    wait_until("the node to notice the removal", || {
        let output = nbdctl().args(["replica", &grpc, "status"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().contains("removed from its group")
    });
}

/// Probes a port as load balancers and monitoring tools do.
fn check_port(port: u16) {
    let connect = || TcpStream::connect(("127.0.0.1", port)).unwrap();
    drop(connect());
    // The greeting has arrived and is not read: the kernel resets the connection.
    connect().peek(&mut [0]).unwrap();
    connect().write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
}

// Goal: `--create` makes a volume that fits an image larger than the default size.
#[test]
fn an_image_is_imported_into_a_volume_made_for_it() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1", "--size=1MiB"]);
    let file = directory.path().join("image");
    let content: Vec<u8> = (0..2_u32 << 20).map(|at| (at / 3000).to_le_bytes()[0]).collect();
    std::fs::write(&file, &content[..content.len() - 100]).unwrap();
    let import = format!("import {} vol1 --create --nbd 127.0.0.1:{}", file.display(), up.nbd);
    succeeds(&up, &import);
    let mut client = up.connect("vol1");
    assert_eq!(client.size(), content.len() as u64, "whole sectors");
    let mut expected = content;
    let end = expected.len();
    expected[end - 100..].fill(0);
    assert!(client.read(0, end).unwrap() == expected);
    // The same file maps to the same volume, which now holds the data of a completed import.
    let (_, printed) = fails(&up, &import);
    assert!(printed.contains("--overwrite"), "{printed}");
    std::fs::write(&file, b"another").unwrap();
    let (_, printed) = fails(&up, &import);
    assert!(printed.contains("already") || printed.contains("exists"), "{printed}");
}

const LATEST: u32 = nbd_model::FormatLevel::LATEST.get();
const NEXT: u32 = nbd_model::FormatLevel::TRIAL.get();

/// `nbdctl up` with two shards. With `is_next_release`, the services support one more format level.
fn up_command(data: &TempDir, is_next_release: bool) -> (std::process::Command, u16, u16) {
    let (nbd, http) = (free_port(), free_port());
    let mut command = command(data.path(), nbd, http);
    command.args(SMALL_LOG).env("NBD_TRIAL_FORMAT_LEVEL", is_next_release.to_string());
    if !data.path().join("cluster.toml").exists() {
        command.args(["--shards=2", &format!("--ports={}", replica_ports())]);
    }
    (command, nbd, http)
}

fn start_release(data: &TempDir, is_next_release: bool) -> Up {
    let (mut command, nbd, http) = up_command(data, is_next_release);
    Up::spawn(&mut command, nbd, http)
}

/// Asks for the next level as the founder of a new shard does, and returns the refusal.
fn raise_as_founder(up: &Up) -> tonic::Status {
    let (cluster, node) = ("cinderblock".to_owned(), json(up, "node show nbd-1-1"));
    let to = Some(v1::ShardAddress { cluster, shard: 0, forwarded: false });
    let request = v1::RaiseFormatLevelRequest { to, level: NEXT, only_new_nodes: true };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = nbd_rpc::channel(node["grpc"].as_str().unwrap()).unwrap().connect_lazy();
        AdminClient::new(channel).raise_format_level(request).await.unwrap_err()
    })
}

#[test]
fn a_new_cluster_begins_at_the_highest_format_level() {
    let directory = TempDir::new().unwrap();
    let up = start_release(&directory, true);
    wait_until("the highest level", || json(&up, "cluster upgrade --check")["level"] == NEXT);
    up.stop(Signal::TERM);
}

#[test]
fn only_the_operator_raises_the_format_level_of_an_existing_cluster() {
    let directory = TempDir::new().unwrap();
    let up = start_release(&directory, false);
    wait_until("the latest level", || json(&up, "cluster upgrade --check")["level"] == LATEST);
    let highest = format!("The format level is {LATEST}. No node supports a higher level.\n");
    assert_eq!(succeeds(&up, "cluster upgrade"), highest);
    up.stop(Signal::TERM);

    let up = start_release(&directory, true);
    // After the restart, a replica is unavailable until it has applied the cluster ID.
    wait_until("a ready leader", || raise_as_founder(&up).code() != tonic::Code::Unavailable);
    let refusal = raise_as_founder(&up);
    assert!(refusal.message().contains("has data that an earlier release may need"), "{refusal}");
    let ready = format!(
        "The format level is {LATEST}. Run `nbdctl cluster upgrade` to raise it to {NEXT}.\n"
    );
    assert_eq!(succeeds(&up, "cluster upgrade --check"), ready);
    let raised = format!("Raised the format level from {LATEST} to {NEXT}.\n");
    assert_eq!(succeeds(&up, "cluster upgrade"), raised);
    let shards = &json(&up, "cluster upgrade")["shards"];
    assert_eq!([&shards[0]["level"], &shards[1]["level"]], [NEXT, NEXT]);
    up.stop(Signal::TERM);

    let refused = up_command(&directory, false).0.output().unwrap();
    let printed = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(1), "{printed}");
    let reason =
        format!("level {NEXT} is needed, but the program supports only levels up to {LATEST}");
    assert!(printed.contains(&reason), "{printed}");
}

mod timed {
    use super::*;

    // Goal: the basic volume commands work while a client is attached.
    #[test]
    fn a_volume_is_made_used_grown_and_removed() {
        let directory = TempDir::new().unwrap();
        let up = Up::start(directory.path(), &["--shards=2", "--replicas=1"]);
        succeeds(&up, "volume create db/main --size 64MiB --label team=a --description shop");
        let (code, printed) = fails(&up, "volume create db/main --size 64MiB");
        assert_eq!(code, Some(3), "{printed}");
        let before = json(&up, "volume show db/main");
        assert_eq!((&before["size"], &before["sessions"]), (&(64 << 20).into(), &0.into()));

        let mut client = up.connect("db/main");
        client.write(0, &[7; 1 << 20]).unwrap();
        let used = json(&up, "volume show db/main");
        assert_eq!(used["sessions"], 1, "{used}");
        assert_eq!(used["allocated"], 1 << 20, "{used}");
        let listed = &json(&up, "volume list")[0];
        assert_eq!((&listed["allocated"], &listed["attached"]), (&(1 << 20).into(), &1.into()));
        let sessions = json(&up, "session list --volume db/main");
        let attachment = &sessions[0]["attachment"];
        assert_eq!(attachment["via"], "nbd-lb", "{sessions}");
        assert_eq!(attachment["counts"]["write_bytes"], 1 << 20, "{sessions}");

        succeeds(&up, "volume grow db/main +64MiB");
        assert_eq!(up.connect("db/main").size(), 128 << 20, "a new client sees the new size");
        assert_eq!(client.read(0, 4096).unwrap(), [7; 4096], "the attached client still works");

        let (code, printed) = fails(&up, "volume rm db/main --yes");
        assert_eq!(code, Some(3), "{printed}");
        let id = sessions[0]["id"].as_str().unwrap();
        succeeds(&up, &format!("session end {id}"));
        let started_at = Instant::now();
        while client.read(0, 512).is_ok() {
            assert!(
                started_at.elapsed() < Duration::from_secs(10),
                "the client is still connected"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        succeeds(&up, "volume rm db/main --yes --force");
        assert_eq!(fails(&up, "volume show db/main").0, Some(2));
        assert_eq!(json(&up, "volume list"), Value::Array(Vec::new()));
    }
}

mod long {
    use super::*;

    // Goal: routine operations log no warnings that would distract an operator.
    #[test]
    fn ordinary_work_leaves_no_warnings() {
        let directory = TempDir::new().unwrap();
        let up = Up::start(directory.path(), &["--replicas=3"]);
        let mut client = up.connect("vol1");
        client.write(0, &[1; 4096]).unwrap();
        for port in [up.nbd, port_after(up.line("nbd-1-1"), "nbd://127.0.0.1:")] {
            check_port(port);
        }
        succeeds(&up, "node drain nbd-1-1 --wait");
        succeeds(&up, "node uncordon nbd-1-1");
        succeeds(&up, "shard transfer 0 nbd-1-1");
        remove_replica(&up, 3, "nbd-1-3");
        succeeds(&up, "shard add 0 nbd-1-3 --wait");
        remove_replica(&up, 2, "nbd-1-2");
        succeeds(&up, "shard replace 0 1 nbd-1-2 --wait");
        client.write(4096, &[2; 4096]).unwrap();
        // The client is still attached.
        up.stop(Signal::INT);
    }
}
