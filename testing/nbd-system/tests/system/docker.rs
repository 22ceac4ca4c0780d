//! The Docker plugin's protocol, with a real cluster. `kernel/` has the test with Docker itself.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use nbd_testkit::nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::{Cluster, ServerProcess, ServerSetup, Snapshots, binary, http, wait_until};
use serde_json::{Value, json};

use crate::support::MIB;
use crate::views::Operator;

/// A plugin whose socket is in the cluster's directory, where no Docker daemon looks.
struct Plugin {
    process: ServerProcess,
    socket: PathBuf,
}

impl Plugin {
    fn start(cluster: &Cluster, control: &ServerProcess, flags: &[String]) -> Self {
        let directory = cluster.directory().join("plugin");
        let socket = directory.join("socket");
        let mut arguments = vec![
            "service".to_owned(),
            "nbd-docker".to_owned(),
            "--retry-for=0s".to_owned(),
            format!("--server=127.0.0.1:{}", control.http_address().1),
            format!("--nbd=127.0.0.1:{}", cluster.front().nbd_address().1),
        ];
        let path = |flag| format!("--{flag}={}", directory.join(flag).display());
        arguments.extend(["socket", "engine-socket", "run-dir", "data-dir", "state-dir"].map(path));
        arguments.extend_from_slice(flags);
        let process = ServerProcess::new(ServerSetup {
            name: "plugin".to_owned(),
            nbd: 0,
            http: 0,
            program: binary("nbdctl"),
            arguments,
            environment: Vec::new(),
            directory,
        });
        let mut plugin = Self { process, socket };
        plugin.spawn();
        plugin
    }

    fn spawn(&mut self) {
        self.process.spawn();
        wait_until("the plugin's socket", || UnixStream::connect(&self.socket).is_ok());
    }

    fn post(&self, path: &str, body: &str) -> Result<Value, String> {
        let stream = UnixStream::connect(&self.socket).unwrap();
        let response = http::exchange(stream, "POST", path, &[], body.as_bytes()).unwrap();
        match response.status {
            200 => Ok(response.json()),
            _ => Err(response.json()["Err"].as_str().unwrap().to_owned()),
        }
    }

    fn call(&self, call: &str, name: &str) -> Result<Value, String> {
        self.post(&format!("/VolumeDriver.{call}"), &json!({"Name": name, "ID": "1"}).to_string())
    }

    fn create(&self, name: &str, options: Value) -> Result<Value, String> {
        self.post("/VolumeDriver.Create", &json!({"Name": name, "Opts": options}).to_string())
    }

    fn names(&self) -> Vec<Value> {
        let list = self.post("/VolumeDriver.List", "{}\n").unwrap();
        list["Volumes"].as_array().unwrap().iter().map(|volume| volume["Name"].clone()).collect()
    }
}

#[track_caller]
fn is_refused(result: Result<Value, String>, cause: &str) {
    let error = result.expect_err(cause);
    assert!(error.contains(cause), "{error}");
}

#[test]
fn options_reach_the_volume_and_mistakes_are_named() {
    let mut cluster = Cluster::start();
    cluster.wait_for_map();
    let api = Snapshots::of(&cluster);
    let mut plugin = Plugin::start(&cluster, api.control(), &["--project=shop".to_owned()]);
    assert_eq!(plugin.post("/Plugin.Activate", ""), Ok(json!({"Implements": ["VolumeDriver"]})));
    assert_eq!(plugin.call("Capabilities", "").unwrap()["Capabilities"]["Scope"], "global");

    let options = json!({
        "size": "409601KiB", "fs": "xfs", "snapshots": "daily:7", "iops": "500",
        "bandwidth": "2MiB/s",
    });
    plugin.create("db", options).unwrap();
    plugin.create("db", Value::Null).unwrap();
    let volume = api.get("/volumes/shop%2Fdb");
    let fields = ["size", "snapshot_schedule", "iops_limit", "bandwidth_limit"];
    assert_eq!(json!(fields.map(|it| &volume[it])), json!([401 * MIB, "daily:7", 500, 2 * MIB]));
    api.create("shop%2Fdb", "monday");
    plugin.create("copy", json!({"from": "db@monday"})).unwrap();
    assert_eq!(api.get("/volumes/shop%2Fcopy")["labels"]["docker/fs"], "xfs");
    let status = json!({"volume": "shop/copy", "size": 401 * MIB});
    assert_eq!(plugin.call("Get", "copy").unwrap()["Volume"]["Status"], status);

    for (options, cause) in [
        (json!({"sise": "1GiB"}), "\"sise\": the options are size,"),
        (json!({"size": "big"}), "option \"size\""),
        (json!({"size": "10"}), "ext4 needs 16MiB"),
        (json!({"size": "100MiB", "fs": "xfs"}), "xfs needs 301MiB"),
        (json!({"size": u64::MAX.to_string()}), "too large"),
        (json!({"fs": "vfat"}), "option \"fs\""),
        (json!({"iops": "-1"}), "whole number"),
        (json!({"iops": "1"}), "iops_limit: "),
        (json!({"snapshots": ""}), "no value"),
        (json!({"from": "db", "size": "1GiB"}), "omit size"),
        (json!({"from": "db@never"}), "never"),
        (json!({"size": 5}), "invalid request"),
    ] {
        is_refused(plugin.create("bad", options), cause);
    }
    for name in ["", "..", "a/b", "db@ro", &"x".repeat(256)] {
        for call in ["Create", "Mount", "Unmount", "Remove"] {
            is_refused(plugin.call(call, name), "name");
        }
    }
    is_refused(plugin.call("Mount", "bad"), "there is no volume shop/bad");
    is_refused(plugin.call("Mount", "db"), "no device manager");
    assert_eq!(plugin.call("Path", "db").unwrap()["Mountpoint"], "");
    plugin.call("Unmount", "db").unwrap();
    api.create_volume("shopping", MIB);
    api.create_volume("shop/not for Docker", MIB);
    assert_eq!(plugin.names(), ["copy", "db"]);
    assert!(plugin.process.terminate().success());
}

#[test]
fn docker_deletes_only_its_own_unused_volumes() {
    let cluster = Cluster::start();
    let api = Snapshots::of(&cluster);
    let plugin = Plugin::start(&cluster, api.control(), &[]);
    api.create_volume("docker/foreign", MIB);
    plugin.call("Create", "foreign").unwrap();
    is_refused(plugin.call("Remove", "foreign"), "Docker did not create");

    plugin.call("Create", "db").unwrap();
    // Base snapshots go with their volume, but not with a refused deletion.
    let snapshots = "/api/v1/volumes/docker%2Fdb/snapshots";
    for kind in ["backup", "mirror"] {
        let base = json!({"name": kind, "labels": {format!("cinderblock/{kind}"): "1"}});
        assert_eq!(api.control().send("POST", snapshots, &[], &base.to_string()).status, 201);
    }
    let client = cluster.front().connect("docker/db").unwrap();
    is_refused(plugin.call("Remove", "db"), "has a client");
    client.disconnect().unwrap();
    wait_until("the end of the session", || api.get("/volumes/docker%2Fdb")["sessions"] == 0);
    let snapshot = api.create("docker%2Fdb", "monday");
    is_refused(plugin.call("Remove", "db"), "has snapshots");
    api.delete(&snapshot);
    let reader = cluster.front().connect("docker/db@mirror").unwrap();
    is_refused(plugin.call("Remove", "db"), "is reading docker/db@mirror");
    reader.disconnect().unwrap();
    assert_eq!(api.get("/volumes/docker%2Fdb")["snapshots"]["count"], 2);
    wait_until("the end of the session", || api.get("/sessions")["items"] == json!([]));
    assert_eq!(plugin.names(), ["db", "foreign"]);

    plugin.call("Remove", "db").unwrap();
    plugin.call("Remove", "db").unwrap();
    api.delete_volume("docker%2Fforeign");
    assert!(plugin.names().is_empty());
}

#[test]
fn a_removed_volume_returns_with_its_base_snapshots() {
    let mut cluster = Cluster::start();
    cluster.wait_for_map();
    let operator = Operator::of(&cluster);
    let plugin = Plugin::start(&cluster, &operator.0, &[]);
    operator.run("cluster set --keep-deleted 1h", 0);
    plugin.call("Create", "db").unwrap();
    let base = json!({"name": "base", "labels": {"cinderblock/backup": "1"}}).to_string();
    let snapshots = "/api/v1/volumes/docker%2Fdb/snapshots";
    assert_eq!(operator.0.send("POST", snapshots, &[], &base).status, 201);
    plugin.call("Remove", "db").unwrap();
    assert!(plugin.names().is_empty());
    operator.run("volume undelete docker/db", 0);
    assert_eq!(operator.0.get(snapshots).json()["items"][0]["name"], "base");
}

#[test]
fn a_quota_refuses_only_new_volumes() {
    let cluster = Cluster::start();
    let control = cluster.control();
    let plugin = Plugin::start(&cluster, &control, &[]);
    let set = || control.send("PATCH", "/api/v1/projects/docker", &[], r#"{"max_volumes": 1}"#);
    wait_until("the quota", || set().status == 200);
    plugin.call("Create", "db").unwrap();
    plugin.call("Create", "db").unwrap();
    is_refused(plugin.call("Create", "more"), "quota of 1 volume and has 1");
}

#[test]
fn an_outage_hides_no_volume_from_docker() {
    let mut cluster = Cluster::builder().shards(&[&["a"], &["b"]]).start();
    let mut control = cluster.control();
    let mut plugin = Plugin::start(&cluster, &control, &[]);
    let names = ["v1", "v2", "v3", "v4"];
    for name in names {
        plugin.call("Create", name).unwrap();
    }
    let volume = |name: &str| control.get(&format!("/api/v1/volumes/docker%2F{name}")).json();
    let lost = names.into_iter().find(|name| volume(name)["shard"] == 1).unwrap();
    let before = plugin.call("Get", lost).unwrap();

    cluster.at_mut(1).kill_9();
    control.set_argument("--deadline=500ms");
    control.restart();
    assert_eq!(plugin.names(), names);
    assert_eq!(plugin.call("Get", lost).unwrap(), before);

    control.kill_9();
    plugin.process.kill_9();
    plugin.spawn();
    is_refused(plugin.call("Remove", lost), "no control API");
    is_refused(plugin.call("Get", "unknown"), "no control API");
    assert_eq!(plugin.names(), names);
    assert_eq!(plugin.call("Get", lost).unwrap(), before);
}

#[test]
fn a_new_token_or_certificate_needs_no_restart() {
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let cluster = Cluster::builder().tls(Policy::all(Mode::Allow)).start();
    let [tokens, token] = ["tokens", "token"].map(|name| cluster.directory().join(name));
    fs::write(&tokens, format!("admin/docker:plugin:{TOKEN}\n")).unwrap();
    let control = cluster.control_with(&[&format!("--token-file={}", tokens.display())]);

    fs::write(&token, "outdated").unwrap();
    let plugin = Plugin::start(&cluster, &control, &[format!("--token-file={}", token.display())]);
    is_refused(plugin.call("Create", "first"), "token");
    fs::write(&token, format!("\u{feff}{TOKEN}\r\n")).unwrap();
    plugin.call("Create", "first").unwrap();
    // The token of the project also deletes.
    plugin.call("Create", "brief").unwrap();
    plugin.call("Remove", "brief").unwrap();
    drop(plugin);

    let [client, admin] = [(Role::Client, "old"), (Role::Admin, "new")].map(|(role, name)| {
        cluster.authority().issue(role, name, &[], Validity::default()).unwrap().directory
    });
    let plugin = Plugin::start(&cluster, &control, &[format!("--tls={}", client.display())]);
    is_refused(plugin.call("Create", "second"), "token");
    // Like an outage, a refusal hides no volume.
    plugin.call("Get", "first").unwrap();
    for file in ["client-cert.pem", "client-key.pem"] {
        fs::rename(admin.join(file), client.join(file)).unwrap();
    }
    plugin.call("Create", "second").unwrap();
}
