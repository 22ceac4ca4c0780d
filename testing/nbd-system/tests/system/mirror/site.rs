//! A cluster whose control API is behind a gate. Its volume is named `db`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use nbd_testkit::{Cluster, Snapshots, nbdctl, wait_until};
use serde_json::{Value, json};

use crate::support::gate::Gate;
use crate::support::small_disk::SmallDisk;
use crate::up::support::exits;

pub(crate) const CHUNK: u64 = 64 << 10;

/// The largest read that a server allows.
const PIECE: usize = 32 << 20;

pub(crate) struct Site {
    pub(crate) api: Snapshots,
    pub(crate) cluster: Cluster,
    pub(crate) gate: Gate,
    pub(crate) config: PathBuf,
}

/// A source with data in the chunks 0 and 15 of 16, and a cluster with its standby.
pub(crate) fn mirrored() -> (Site, Site) {
    mirrored_with(true)
}

/// Without a fill, only labels make the standby, as below format level 7.
pub(crate) fn mirrored_with(has_fill: bool) -> (Site, Site) {
    let (a, b) = (Site::start(), Site::start());
    b.gate.hide_fills(!has_fill);
    a.api.create_volume("db", 16 * CHUNK);
    a.write(&[0, 15], 1);
    assert!(a.round(&b, &[])["base"].is_null());
    (a, b)
}

impl Site {
    pub(crate) fn start() -> Self {
        Self::of(Cluster::start())
    }

    /// A site whose node has its data on `disk`.
    pub(crate) fn on(disk: &SmallDisk) -> Self {
        let mut cluster = Cluster::builder().prepare();
        let data = format!("--data-dir={}", disk.path().join("data").display());
        let log =
            ["--log-bytes-max=16MiB", "--log-segment-bytes=4MiB", "--checkpoint-log-bytes=4MiB"];
        for flag in log.into_iter().chain(["--space-reserve=4MiB", &data]) {
            cluster.node_mut().set_argument(flag);
        }
        cluster.node_mut().spawn();
        cluster.wait_until_serving();
        Self::of(cluster)
    }

    pub(crate) fn of(cluster: Cluster) -> Self {
        let api = Snapshots::of(&cluster);
        let gate = Gate::new(api.control().http_address());
        let site = Self { config: cluster.directory().join("nbdctl.toml"), api, cluster, gate };
        site.configure(site.gate.port, site.nbd_port(), "");
        site
    }

    pub(crate) fn nbd_port(&self) -> u16 {
        self.cluster.front().nbd_address().1
    }

    pub(crate) fn configure(&self, api: u16, nbd: u16, more: &str) {
        let text = format!("server = 'http://127.0.0.1:{api}'\nnbd = '127.0.0.1:{nbd}'\n{more}");
        fs::write(&self.config, text).unwrap();
    }

    pub(crate) fn nbdctl(&self, arguments: &[&str]) -> Command {
        let mut command = nbdctl();
        command.args(arguments).arg("--config").arg(&self.config);
        command.env("XDG_STATE_HOME", self.cluster.directory().join("state"));
        command.current_dir(self.cluster.directory());
        command
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        self.nbdctl(&Vec::from_iter(line.split(' ')))
    }

    /// Runs a command that must exit with `code` and print `text`. Returns its standard output.
    #[track_caller]
    pub(crate) fn run(&self, line: &str, code: i32, text: &str) -> String {
        let (output, messages) = exits(&mut self.command(line), code);
        let output = String::from_utf8_lossy(&output).into_owned();
        assert!(output.contains(text) || messages.contains(text), "{line}: {output}{messages}");
        output
    }

    /// The kinds of the warnings that name `db`.
    pub(crate) fn warnings(&self) -> Vec<Value> {
        let health = self.api.get("/cluster/health");
        let all = health["warnings"].as_array().unwrap().iter();
        let about_db = all.filter(|it| it["message"].as_str().unwrap().contains("\"db\""));
        about_db.map(|it| it["kind"].clone()).collect()
    }

    pub(crate) fn mirror(&self, to: &Self, flags: &[&str]) -> Command {
        let mut command = self.nbdctl(&["mirror", "db"]);
        command.arg("--to").arg(&to.config).args(flags);
        command
    }

    /// Runs a round, checks that both volumes are equal, and returns the report.
    #[track_caller]
    pub(crate) fn round(&self, to: &Self, flags: &[&str]) -> Value {
        let (report, _) = exits(self.mirror(to, flags).arg("--json"), 0);
        assert!(to.read("ro") == self.read("ro"), "the standby differs");
        serde_json::from_slice(&report).unwrap()
    }

    /// Runs a round that must end with a conflict, and must not change the data of `to`.
    #[track_caller]
    pub(crate) fn refuses(&self, to: &Self, reason: &str) {
        let before = to.read("ro");
        let (_, errors) = exits(&mut self.mirror(to, &[]), 3);
        assert!(errors.contains(reason), "{errors}");
        assert!(to.read("ro") == before, "the refused round has written");
    }

    pub(crate) fn promotion(&self) -> Command {
        self.nbdctl(&["volume", "promote", "db", "--json"])
    }

    #[track_caller]
    pub(crate) fn promote(&self) -> Value {
        serde_json::from_slice(&exits(&mut self.promotion(), 0).0).unwrap()
    }

    /// Writes the first block of these chunks.
    #[track_caller]
    pub(crate) fn write(&self, chunks: &[u64], byte: u8) {
        let mut client = self.cluster.front().connect("db").unwrap();
        chunks.iter().for_each(|chunk| client.write(chunk * CHUNK, &[byte; 4096]).unwrap());
        client.disconnect().unwrap();
    }

    /// The content of a snapshot, or with `ro` of the volume.
    #[track_caller]
    pub(crate) fn read(&self, suffix: &str) -> Vec<u8> {
        let mut client = self.cluster.front().connect(&format!("db@{suffix}")).unwrap();
        let (size, mut content) = (usize::try_from(client.size()).unwrap(), Vec::new());
        for at in (0..size).step_by(PIECE) {
            content.extend(client.read(at as u64, PIECE.min(size - at)).unwrap());
        }
        client.disconnect().unwrap();
        content
    }

    /// What a standby holds now, even during a round.
    #[track_caller]
    pub(crate) fn present(&self) -> Vec<u8> {
        self.api.create("db", "present");
        let content = self.read("present");
        self.run("snapshot rm db@present --force", 0, "");
        content
    }

    pub(crate) fn resize(&self, size: u64) {
        let body = json!({"size": size, "force": true}).to_string();
        let response = self.api.control().send("POST", "/api/v1/volumes/db/resize", &[], &body);
        assert_eq!(response.status, 200, "{}", response.body);
    }

    pub(crate) fn fence(&self) {
        exits(&mut self.nbdctl(&["volume", "fence", "db"]), 0);
    }

    pub(crate) fn labels(&self) -> Value {
        self.api.get("/volumes/db")["labels"].take()
    }

    /// Oldest first.
    pub(crate) fn snapshots(&self) -> Vec<Value> {
        let mut page = self.api.get("/volumes/db/snapshots?limit=1000");
        serde_json::from_value(page["items"].take()).unwrap()
    }

    /// Waits until no session is left. A mirror deletes no snapshot that has one.
    pub(crate) fn wait_idle(&self) {
        wait_until("the end of all sessions", || self.api.get("/sessions")["items"] == json!([]));
    }

    /// Deletes the newest snapshot, and takes one with the same name and labels.
    pub(crate) fn replace_snapshot(&self) {
        let old = self.snapshots().pop().unwrap();
        self.api.delete(old["id"].as_str().unwrap());
        let body = json!({"name": old["name"], "labels": old["labels"]}).to_string();
        let response = self.api.control().send("POST", "/api/v1/volumes/db/snapshots", &[], &body);
        assert_eq!(response.status, 201, "{}", response.body);
    }
}
