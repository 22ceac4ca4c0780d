//! `nbdctl support-bundle` with a healthy and with a broken cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use nbd_testkit::{Cluster, free_port, nbdctl, wait_until};
use serde_json::Value;

use crate::up::support::{exits, fails};

const TOKEN: &str = "token-that-stays-secret";
const COLLECTOR_KEY: &str = "key-that-stays-secret";
const CLIENT_KEY: &str = "pem-that-stays-secret";
const URL_TOKEN: &str = "query-that-stays-secret";
const DATA: &str = "data-that-stays-secret";

/// Extracts a file with the system's `tar`.
#[track_caller]
fn file(archive: &Path, name: &str) -> String {
    let mut tar = Command::new("tar");
    tar.arg("-xOf").arg(archive).arg(format!("support-bundle/{name}"));
    String::from_utf8(exits(&mut tar, 0).0).unwrap()
}

fn json(archive: &Path, name: &str) -> Value {
    serde_json::from_str(&file(archive, name)).unwrap()
}

#[test]
fn a_node_without_the_cluster_id_has_diagnostics() {
    let mut cluster = Cluster::builder().replicas(3).argument("--log-segment-bytes=4MiB").start();
    let control = cluster.control();
    wait_until("the cluster ID", || control.stderr().contains("cluster ID found"));
    // Without its peers, the empty node cannot learn the ID again.
    cluster.nodes().iter_mut().for_each(|node| node.kill_9());
    cluster.at_mut(0).wipe();
    cluster.at_mut(0).spawn();
    nbd_testkit::wait_for("the diagnostics", || {
        let answer = control.get("/api/v1/nodes/nbd-1-1/diagnostics");
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    });
}

#[test]
fn a_bundle_has_no_secrets_and_needs_no_majority() {
    let mut cluster = Cluster::builder()
        .replicas(3)
        .argument("--log-segment-bytes=4MiB")
        .environment("RUST_LOG", "info")
        .environment("NBDCTL_TOKEN", TOKEN)
        .environment("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("https://127.0.0.1:{}", free_port()))
        .environment("OTEL_EXPORTER_OTLP_HEADERS", &format!("authorization={COLLECTOR_KEY}"))
        // Two mistakes that cause warnings: an invalid address, and a key in place of its path.
        .environment("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", &format!("grpc://x?token={URL_TOKEN}"))
        .environment("OTEL_EXPORTER_OTLP_CLIENT_KEY", CLIENT_KEY)
        .environment("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "client.pem")
        .start();
    cluster.wait_until_serving();
    let directory = cluster.directory().to_owned();
    let tokens = directory.join("tokens");
    fs::write(&tokens, format!("reader:eye:{TOKEN}\n")).unwrap();
    let control = cluster.control_with(&[&format!("--token-file={}", tokens.display())]);
    let mut client = cluster.front().connect("vol1").unwrap();
    client.write(0, &DATA.repeat(512).into_bytes()).unwrap();
    let bundle = |name: &str| {
        let mut command = nbdctl();
        command.arg(format!("--server=127.0.0.1:{}", control.http_address().1));
        command.env("NBDCTL_TOKEN", TOKEN).current_dir(&directory).args(["support-bundle", name]);
        command
    };

    let whole = directory.join("whole.tar");
    assert_eq!(fails(bundle("whole.tar").env("NBDCTL_TOKEN", "other")).0, 5);
    assert_eq!(exits(&mut bundle("whole.tar"), 0).1, "");
    assert_eq!(fails(&mut bundle("whole.tar")).0, 3);
    assert_eq!(fs::metadata(&whole).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(file(&whole, "missing.txt"), "");
    assert_eq!(json(&whole, "volumes.json")[0]["name"], "vol1");
    assert_eq!(json(&whole, "sessions.json")[0]["volume"], "vol1");
    assert_eq!(json(&whole, "shards.json")[0]["members"].as_array().unwrap().len(), 3);
    assert!(json(&whole, "format-levels.json")["level"].is_u64());
    for node in ["nbd-1-1", "nbd-1-2", "nbd-1-3"] {
        let of_node = |name: &str| file(&whole, &format!("nodes/{node}/{name}.txt"));
        assert!(of_node("settings").contains("log-segment-bytes    4MiB"));
        assert!(of_node("metrics").contains("\nprocess_clock_seconds "));
        assert!(of_node("log").contains(&format!("started node={node}")));
    }
    let bytes = String::from_utf8(fs::read(&whole).unwrap()).unwrap();
    let mut found = vec![TOKEN, COLLECTOR_KEY, CLIENT_KEY, URL_TOKEN, DATA];
    found.retain(|secret| bytes.contains(secret));
    assert_eq!(found, [""; 0]);
    assert!(bytes.contains("ignoring unreadable TLS file") && bytes.contains("grpc://x?..."));

    cluster.at_mut(0).kill_9();
    cluster.at_mut(1).pause();
    let (archive, errors) = exits(&mut bundle("-"), 0);
    let broken = directory.join("broken.tar");
    fs::write(&broken, archive).unwrap();
    assert!(file(&broken, "nodes/nbd-1-3/metrics.txt").contains("raft_term"));
    assert_ne!(json(&broken, "health.json")["status"], "ok");
    let missing = file(&broken, "missing.txt");
    for part in ["nodes/nbd-1-1: ", "nodes/nbd-1-2: ", "volumes.json: "] {
        assert!(missing.contains(part) && errors.contains(part), "{part}\n{missing}\n{errors}");
    }
}

mod timed {
    use super::*;

    #[test]
    fn bad_targets_and_a_hanging_control_api_fail_quickly() {
        let directory = tempfile::tempdir().unwrap();
        // The kernel accepts the connections, and nobody answers.
        let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let run = |arguments: &[&str]| {
            let mut command = nbdctl();
            command
                .arg(format!("--server={}", hanging.local_addr().unwrap()))
                .arg("support-bundle");
            fails(command.current_dir(directory.path()).args(arguments)).0
        };
        assert_eq!(run(&["nowhere/bundle.tar"]), 1);
        assert_eq!(run(&["bundle.tar.gz"]), 64);
        assert_eq!(run(&["--timeout=0s"]), 64);
        let started = std::time::Instant::now();
        assert_eq!(run(&["--timeout=1s"]), 4);
        assert!(started.elapsed().as_secs() < 14, "a single request may take 15 s");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
