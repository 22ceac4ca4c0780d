//! A cluster with the files of the chart's `tls: auto`, mounted read-only as Secrets are.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_ca::{BALANCER, Bundle, CONTROL, Role, Validity};
use nbd_testkit::{Cluster, binary, nbdctl, tools, wait_until};
use nbd_tls::Tls;

use crate::tls::https::{NODE, flag, nbdctl_with};
use crate::up::support::exits;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Stands in the record until the control API has its port.
const UNKNOWN_API: &str = "127.0.0.1:0";

/// A script that runs the program `name` with a read-only mount of `root/secrets`.
fn confined(root: &Path, name: &str) -> PathBuf {
    let (script, secrets) = (root.join(name), root.join("secrets"));
    let inner = r#"mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && exec "$@""#;
    let words = format!("'{inner}' '{}' '{}'", secrets.display(), binary(name).display());
    fs::write(&script, format!("#!/bin/sh\nexec unshare -rm sh -c {words} \"$@\"\n")).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    script
}

/// Makes a CA, and writes its files and the directory of each holder.
fn create_secrets(api: &str, write: impl Fn(&str, &str, &str)) -> Bundle {
    let mut bundle = Bundle::create("demo", api).unwrap();
    let hosts = ["localhost", "127.0.0.1"].map(String::from);
    for (role, name) in [
        (Role::Node, NODE),
        (Role::Balancer, BALANCER),
        (Role::Control, CONTROL),
        (Role::Client, "driver"),
    ] {
        bundle.provide(role, name, &hosts, Validity::default()).unwrap();
        for (file, text) in bundle.directory(name).unwrap() {
            write(name, file, text);
        }
    }
    for (file, text) in bundle.files() {
        write("ca", file, text);
    }
    bundle
}

#[test]
fn a_cluster_with_read_only_secrets_invites_and_revokes() {
    if !Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|it| it.success()) {
        return tools::skip(file!(), "needs unshare and user namespaces");
    }
    let root = tempfile::tempdir().unwrap();
    let [balancer_script, control_script] =
        ["nbd-lb", "nbd-control"].map(|name| confined(root.path(), name));
    let secrets = root.path().join("secrets");
    let write = |dir: &str, file: &str, text: &str| {
        fs::create_dir_all(secrets.join(dir)).unwrap();
        fs::write(secrets.join(dir).join(file), text).unwrap();
    };
    let bundle = create_secrets(UNKNOWN_API, write);
    write("token", "tokens", &format!("admin:kubernetes:{TOKEN}\n"));
    let tls = |name: &str| flag("tls", &secrets.join(name));
    let mut cluster = Cluster::builder()
        .name("demo")
        .shards(&[&[NODE]])
        .argument("--log-segment-bytes=4MiB")
        .argument(&tls(NODE))
        .start();
    let mut balancer = cluster.prepare_balancer(&[&tls(BALANCER)]);
    balancer.set_program(balancer_script);
    balancer.start();
    let mut control =
        cluster.control_with(&[&tls(CONTROL), &flag("token-file", &secrets.join("token/tokens"))]);
    let api = format!("127.0.0.1:{}", control.http_address().1);
    for (file, text) in bundle.files() {
        write("ca", file, &text.replace(UNKNOWN_API, &api));
    }
    control.kill_9();
    control.set_program(control_script);
    control.set_argument(&flag("ca", &secrets));
    control.start();

    let command = |line: &str| {
        let mut command = nbdctl_with(&control, &secrets.join(CONTROL));
        command.args(line.split(' ')).env("NBDCTL_TOKEN", TOKEN);
        command
    };
    let run = |line: &str| String::from_utf8(exits(&mut command(line), 0).0).unwrap();
    wait_until("the record", || command("ca list").output().unwrap().status.success());
    wait_until("the load balancer", || run("balancer list").contains(" up"));
    run("volume create vol1 --size=1MiB");
    run("token create admin ops");
    let attach =
        |dir: &Path| balancer.target().with_tls(Tls::open_client(dir).unwrap()).connect("vol1");
    for (kind, name) in [("client", "web"), ("admin", "ann")] {
        let invited: serde_json::Value =
            serde_json::from_str(&run(&format!("invite {kind} {name} --json"))).unwrap();
        let dir = root.path().join(name);
        exits(nbdctl().args(["join", invited["token"].as_str().unwrap(), &flag("dir", &dir)]), 0);
        let mut connection = attach(&dir.join("tls")).unwrap();
        run(&format!("ca revoke {name}"));
        wait_until("the end of the connection", || connection.read(0, 512).is_err());
        assert!(attach(&dir.join("tls")).is_err());
    }
    for (line, reason) in [
        ("invite machine", "cluster.nodes"),
        ("invite client driver --replace", "pods need the name"),
        ("invite client nbd-9", "pods need the name"),
        ("ca revoke driver", "driver.key"),
        ("ca rotate", "tls: auto"),
    ] {
        let errors = exits(&mut command(line), 3).1;
        assert!(errors.contains(reason), "{line}: {errors}");
    }
    attach(&secrets.join("driver")).unwrap().write(0, &[7; 512]).unwrap();
    let health = run("health --json");
    for kind in ["revocations_outdated", "renewal_fails", "tls_file_invalid", "certificate_lacks"] {
        assert!(!health.contains(kind), "{health}");
    }
    for log in [control.stderr(), balancer.stderr()] {
        assert!(!log.contains("Read-only file system"), "{log}");
    }

    // The disk outlasts all Secrets. Only a cluster that can sign again removes a token.
    let mut remove_token = command("token rm ops");
    control.kill_9();
    balancer.kill_9();
    cluster.node_mut().kill_9();
    fs::remove_dir_all(secrets.join("ca")).unwrap();
    create_secrets(&api, write);
    cluster.node_mut().start();
    balancer.start();
    control.start();
    wait_until("the new CA", || remove_token.output().unwrap().status.success());
    let target = balancer.target().with_tls(Tls::open_client(&secrets.join("driver")).unwrap());
    assert_eq!(target.connect("vol1").unwrap().read(0, 512).unwrap(), [7; 512]);
}
