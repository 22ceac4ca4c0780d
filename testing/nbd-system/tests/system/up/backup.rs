//! `nbdctl backup` and `nbdctl restore`.

use std::fs;
use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{nbdctl, noise, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::up::support::{Up, exits, wait};

/// A cluster and a directory for its data and for backups.
pub(super) struct Site {
    pub(super) up: Up,
    directory: TempDir,
}

impl Site {
    pub(super) fn start(shards: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let up = Up::start(&directory.path().join("data"), &["--replicas=1", shards]);
        Self { up, directory }
    }

    /// Like [`Self::start`], but waits until all shards can take snapshots.
    pub(super) fn with_snapshots(shards: &str) -> Self {
        let site = Self::start(shards);
        wait_until("the latest format level", || {
            let output = site.up.nbdctl(&["cluster", "upgrade", "--check", "-J"]).output().unwrap();
            let upgrade: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            upgrade["level"] == nbd_model::FormatLevel::LATEST.get()
        });
        site
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> Vec<u8> {
        let mut command = self.up.nbdctl(&line.split(' ').collect::<Vec<_>>());
        exits(command.env("XDG_STATE_HOME", self.path("state")), 0).0
    }

    pub(super) fn snapshots(&self) -> Vec<Value> {
        serde_json::from_slice(&self.run("snapshot list -J")).unwrap()
    }

    /// Starts a slow backup, and returns once it has attached its new snapshot.
    pub(super) fn begin(&self, line: &str) -> (Child, Value) {
        let (earlier, mut snapshot) = (self.snapshots(), None);
        let is_new = |it: &Value| earlier.iter().all(|old| old["id"] != it["id"]);
        let backup = self.copy_through(self.up.nbd, line).spawn().unwrap();
        wait_until("the backup to attach a snapshot", || {
            snapshot = self.snapshots().into_iter().find(|it| is_new(it) && it["sessions"] != 0);
            snapshot.is_some()
        });
        (backup, snapshot.unwrap())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A copy through the NBD server at `port`.
    pub(super) fn copy_through(&self, port: u16, line: &str) -> Command {
        self.through(self.up.nbdctl(&line.split(' ').collect::<Vec<_>>()), port)
    }

    pub(super) fn through(&self, mut command: Command, port: u16) -> Command {
        command.arg(format!("--nbd=127.0.0.1:{port}")).current_dir(&self.directory);
        command.env("XDG_STATE_HOME", self.path("state"));
        command
    }

    /// Runs a copy that must exit with `code` and print all `texts`.
    #[track_caller]
    pub(super) fn copy(&self, line: &str, code: i32, texts: &[&str]) {
        let (_, messages) = exits(&mut self.copy_through(self.up.nbd, line), code);
        assert!(texts.iter().all(|text| messages.contains(text)), "{line}: {messages}");
    }

    /// Kills a copy after one of its connections has moved 1 MiB.
    pub(super) fn interrupt(&self, line: &str) {
        self.interrupt_command(|port| self.copy_through(port, line));
    }

    /// Like [`Self::interrupt`]. `copy` gets the port of the NBD server.
    pub(super) fn interrupt_command(&self, copy: impl FnOnce(u16) -> Command) {
        let (listener, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), self.up.nbd);
        let port = listener.local_addr().unwrap().port();
        let has_stalled = Arc::new(AtomicBool::new(false));
        let stalled = Arc::clone(&has_stalled);
        let proxy = thread::spawn(move || {
            let mut sockets = Vec::new();
            for client in listener.incoming().take_while(|_| !stalled.load(Ordering::SeqCst)) {
                let pair = [client.unwrap(), TcpStream::connect(("127.0.0.1", server)).unwrap()];
                for from in [0, 1] {
                    let [from, to] = [from, 1 - from].map(|end| pair[end].try_clone().unwrap());
                    let stalled = Arc::clone(&stalled);
                    thread::spawn(move || match io::copy(&mut (&from).take(1 << 20), &mut &to) {
                        Ok(0x10_0000) => stalled.store(true, Ordering::SeqCst),
                        _ => _ = to.shutdown(Shutdown::Write),
                    });
                }
                sockets.extend(pair);
            }
            sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
        });
        let mut copy = copy(port).spawn().unwrap();
        wait_until("the copy to stall", || has_stalled.load(Ordering::SeqCst));
        copy.kill().unwrap();
        assert!(!copy.wait().unwrap().success());
        // A last connection ends the proxy, unless the copy has already made one.
        let _ = TcpStream::connect(("127.0.0.1", port));
        proxy.join().unwrap();
        self.wait_detached();
    }

    /// Creates a volume with `data` at its start, and leaves no client attached.
    pub(super) fn create(&self, name: &str, size: usize, flags: &[&str], data: &[u8]) {
        let mut create = self.up.nbdctl(&["volume", "create", &format!("--size={size}")]);
        exits(create.args(flags).args(["--", name]), 0);
        let mut client = self.up.connect(name);
        client.write(0, data).unwrap();
        client.disconnect().unwrap();
        self.wait_detached();
    }

    pub(super) fn content(&self, volume: &str) -> Vec<u8> {
        let mut client = self.up.connect(volume);
        client.read(0, usize::try_from(client.size()).unwrap()).unwrap()
    }

    pub(super) fn wait_detached(&self) {
        wait_until("all clients to leave", || self.list().iter().all(|it| it["attached"] == 0));
    }

    pub(super) fn list(&self) -> Vec<Value> {
        serde_json::from_slice(&exits(&mut self.up.nbdctl(&["volume", "list", "-J"]), 0).0).unwrap()
    }

    /// Everything that a backup must preserve. Only the first 16 MiB of each volume are read.
    pub(super) fn volumes(&self) -> Vec<Value> {
        let describe = |volume: &Value| {
            let mut client = self.up.connect(volume["name"].as_str().unwrap());
            let data = client.read(0, usize::try_from(client.size().min(16 << 20)).unwrap());
            let sum = nbd_client::content::checksum(&data.unwrap());
            json!([volume["name"], volume["size"], volume["labels"], volume["description"], sum])
        };
        self.list().iter().map(describe).collect()
    }

    pub(super) fn manifest(&self, backup: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(backup).join("manifest.json")).unwrap()).unwrap()
    }
}

#[test]
fn all_volumes_return_in_another_cluster() {
    let (old, new) = (Site::with_snapshots("--shards=2"), Site::start("--shards=1"));
    let flags = ["--label=team=a", "--label=tier=gold", "--description=the\nshop"];
    old.create("db/main", 1 << 30, &flags, &noise(1, 1 << 20));
    let long = "ä".repeat(2000);
    for (seed, name) in (2..).zip(["../../x", "..", "-rf *", "db_main", "DB_MAIN", &long]) {
        old.create(name, 4608, &[], &noise(seed, 4608));
    }
    let client = old.up.connect("db/main");
    old.copy("backup b", 0, &["backed up 7 volumes to b\n"]);
    drop(client);
    let images = fs::read_dir(old.path("b/volumes")).unwrap();
    let blocks: Vec<u64> = images.map(|it| it.unwrap().metadata().unwrap().blocks()).collect();
    assert!(blocks.len() == 7 && blocks.iter().sum::<u64>() * 512 < 4 << 20, "{blocks:?}");
    old.copy("backup b", 3, &["b holds a complete backup"]);
    old.copy("backup data", 3, &["data is not empty"]);
    old.copy("backup unmounted/b", 1, &["create the directory unmounted/b"]);

    fs::rename(old.path("b"), new.path("b")).unwrap();
    new.copy("restore b --verify", 0, &["restored 7 volumes"]);
    assert_eq!(new.volumes(), old.volumes());
    new.copy("restore b", 0, &["restored 0 volumes from b, and kept 7"]);

    // The NBD server of the old cluster has volumes with the same names. The sessions of other
    // clients must not pass as those of nbdctl.
    let _client = new.up.connect("-rf *");
    for line in ["backup c", "restore b"] {
        let (_, messages) = exits(&mut new.copy_through(old.up.nbd, line), 3);
        assert_eq!(messages.matches("serves another cluster").count(), 1, "{messages}");
    }
    assert_eq!(fs::read_dir(new.path("c/volumes")).unwrap().count(), 0);
    exits(&mut new.up.nbdctl(&["volume", "rm", "db_main", "--force"]), 0);
    for line in ["restore b db_main", "restore b db_main --overwrite"] {
        let (_, messages) = exits(&mut new.copy_through(old.up.nbd, line), 3);
        assert!(messages.contains("serves another cluster"), "{messages}");
    }
}

#[test]
fn a_restore_replaces_a_volume_only_on_request_and_from_an_intact_image() {
    let site = Site::start("--shards=1");
    site.create("a", 1 << 20, &[], &noise(1, 8192));
    site.create("b", 1 << 20, &[], &noise(2, 8192));
    site.copy("backup b", 0, &[]);
    let original = site.volumes();
    exits(&mut site.up.nbdctl(&["volume", "rm", "a", "--force"]), 0);
    let mut client = site.up.connect("b");
    client.write(512 << 10, &[9; 512]).unwrap();
    let changed = site.volumes();
    site.copy("restore b", 3, &["b differs from the backup"]);
    site.copy("restore b c", 2, &["no volume \"c\""]);
    site.copy("restore data", 2, &["there is no backup in data"]);
    assert_eq!(site.volumes(), changed);
    site.copy("restore b --skip-existing", 0, &["restored 1 volume from b, and kept 1"]);
    site.copy("restore b --overwrite", 3, &["b: the volume has attached clients"]);
    client.disconnect().unwrap();

    let mut manifest = site.manifest("b");
    let image = site.path("b/volumes").join(manifest["volumes"][1]["file"].as_str().unwrap());
    let image = fs::File::options().write(true).open(image).unwrap();
    image.write_all_at(&[1], 700_000).unwrap();
    site.copy("restore b --overwrite", 1, &["is damaged"]);
    let check = || nbdctl().args(["restore", "--check"]).arg(site.path("b")).output().unwrap();
    assert_eq!(check().status.code(), Some(1));
    assert_eq!(site.volumes(), [original[0].clone(), changed[0].clone()]);
    // Written zeroes have the same checksum as the hole.
    image.write_all_at(&[0], 700_000).unwrap();
    assert_eq!(check().status.code(), Some(0));
    site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
    assert_eq!(site.volumes(), original);

    manifest["volumes"][0]["file"] = "../manifest.json".into();
    let newer = json!({"version": 2}).to_string();
    for (text, error) in [(manifest.to_string(), "not the name of a file"), (newer, "version 2")] {
        fs::write(site.path("b/manifest.json"), text).unwrap();
        site.copy("restore b", 1, &[error]);
    }
}

#[test]
fn interrupted_backups_and_restores_continue() {
    let site = Site::with_snapshots("--shards=1");
    site.create("a", 4096, &[], &noise(1, 4096));
    site.create("large", 8 << 20, &["--description=ours"], &noise(2, 8 << 20));
    let original = site.volumes();
    site.interrupt("backup b");
    assert!(!site.path("b/manifest.json").exists());
    site.copy("restore b", 3, &["the backup in b is unfinished"]);
    site.copy("restore b --check --allow-unfinished", 0, &["verified 1 image"]);
    site.copy("backup b", 0, &["keeping the image of a", "backed up 2 volumes"]);
    assert_eq!(fs::read_dir(site.path("b")).unwrap().count(), 2, "the manifest and the images");
    assert_eq!(fs::read_dir(site.path("b/volumes")).unwrap().count(), 2);

    exits(&mut site.up.nbdctl(&["volume", "rm", "a", "large", "--force"]), 0);
    site.interrupt("restore b");
    assert_eq!(site.list()[1]["fill"]["kind"], "restore");
    assert!(site.list()[1]["description"].as_str().unwrap().starts_with("Do not use"));
    assert!(!site.path("state").exists(), "any machine can continue");
    site.copy("restore b", 0, &["keeping a, which equals the backup", "restored 1 volume"]);
    assert_eq!(site.volumes(), original);
}

#[test]
fn an_image_shows_one_instant_and_no_snapshot_stays() {
    let (site, data) = (Site::with_snapshots("--shards=1"), noise(1, 3 << 20));
    site.create("v", data.len(), &[], &data);
    for (signal, left) in [(Signal::INT, 0), (Signal::KILL, 1)] {
        let (mut backup, _) = site.begin("backup b --limit-rate 4KiB");
        send_signal(backup.id(), signal);
        assert!(!wait(&mut backup).success());
        assert_eq!(site.snapshots().len(), left);
    }
    let (mut backup, _) = site.begin("backup b --limit-rate 512KiB");
    site.up.connect("v").write(0, &noise(2, data.len())).unwrap();
    assert!(wait(&mut backup).success());
    let file = site.manifest("b")["volumes"][0]["file"].clone();
    assert!(fs::read(site.path("b/volumes").join(file.as_str().unwrap())).unwrap() == data);
    assert!(site.snapshots().is_empty());
}

#[test]
fn a_repeated_backup_deletes_no_finished_image() {
    let (old, new) = (Site::start("--shards=1"), Site::start("--shards=1"));
    old.create("a", 4096, &[], &noise(1, 4096));
    old.create("large", 8 << 20, &[], &noise(2, 8 << 20));
    old.interrupt("backup b");
    fs::rename(old.path("b"), new.path("b")).unwrap();
    new.copy("backup b", 3, &["a is not in the cluster", "--restart"]);
    // The rebuilt cluster gives this volume the id of the old one.
    new.create("a", 4096, &[], &noise(3, 4096));
    new.copy("backup b", 3, &["a was recreated or resized"]);
    new.copy("restore b --check --allow-unfinished", 0, &["verified 1 image"]);
    exits(&mut new.up.nbdctl(&["volume", "rm", "a", "--force"]), 0);
    new.copy("backup b --restart", 0, &["backed up 0 volumes"]);
    assert_eq!(fs::read_dir(new.path("b/volumes")).unwrap().count(), 0);
}

#[test]
fn a_continued_restore_keeps_foreign_data() {
    let (site, data) = (Site::start("--shards=1"), noise(1, 8192));
    site.create("a", 1 << 20, &["--description=ours"], &data);
    site.copy("backup b", 0, &[]);
    let (original, manifest) = (site.volumes(), site.manifest("b"));
    let sum = manifest["volumes"][0]["checksum"].as_str().unwrap();
    let begun = format!("--description=Do not use: nbdctl restore is still writing image {sum}");
    let leave = |data: &[u8]| {
        exits(&mut site.up.nbdctl(&["volume", "rm", "a", "--force"]), 0);
        site.create("a", 1 << 20, &[&begun], data);
        site.list()[0]["id"].clone()
    };
    // Only the description is missing.
    let id = leave(&data);
    site.copy("restore b", 0, &["restored 1 volume"]);
    assert_eq!((site.volumes(), &site.list()[0]["id"]), (original.clone(), &id));

    leave(&noise(2, 8192));
    let foreign = site.volumes();
    site.copy("restore b", 3, &["a differs from the backup"]);
    site.copy("restore b --skip-existing", 0, &["kept 1"]);
    assert_eq!(site.volumes(), foreign);
    site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
    assert_eq!(site.volumes(), original);
}

#[test]
fn a_volume_is_copied_beside_its_single_writer() {
    let site = Site::start("--shards=1");
    exits(&mut site.up.nbdctl(&["volume", "create", "v", "--size=1MiB"]), 0);
    let mut writer = None;
    wait_until("format level 3", || {
        writer = nbd_testkit::NbdClient::connect(("127.0.0.1", site.up.nbd), "v@single").ok();
        writer.is_some()
    });
    let mut writer = writer.unwrap();
    writer.write(0, &[7; 512]).unwrap();
    site.copy("backup saved", 0, &["backed up 1 volume"]);
    site.copy("export v v.raw", 0, &[]);
    assert_eq!(fs::read(site.path("v.raw")).unwrap()[..512], [7; 512]);
    writer.write(0, &[8; 512]).unwrap();
}

#[test]
fn a_restore_replaces_the_volume_of_a_lost_device_only_after_a_fence() {
    let site = Site::start("--shards=1");
    exits(&mut site.up.nbdctl(&["volume", "create", "v", "--size=1MiB"]), 0);
    site.copy("backup saved", 0, &[]);
    let (export, mut writer) = (format!("v@single:{}", "1".repeat(32)), None);
    wait_until("format level 3", || {
        writer = nbd_testkit::NbdClient::connect(("127.0.0.1", site.up.nbd), &export).ok();
        writer.is_some()
    });
    writer.unwrap().write(0, &[7; 512]).unwrap();
    site.copy("restore saved --overwrite", 3, &["nbdctl volume fence"]);
    exits(&mut site.up.nbdctl(&["volume", "rm", "v", "--yes"]), 3);
    exits(&mut site.up.nbdctl(&["volume", "fence", "v"]), 0);
    site.copy("restore saved --overwrite", 0, &[]);
}

#[test]
fn copies_escape_the_names_that_they_print() {
    let (site, name) = (Site::start("--shards=1"), "a\nforged\x1b[2J\x07\u{202e}");
    site.create(name, 4096, &[], &[1; 512]);
    let check = |line: &str, code| {
        let line = line.replace("NAME", name);
        let (_, messages) = exits(&mut site.copy_through(site.up.nbd, &line), code);
        let has_raw = messages.contains(['\x1b', '\x07', '\u{202e}']) || messages.contains("a\nf");
        assert!(!has_raw && messages.contains(r"\u{202e}"), "{line:?}: {messages:?}");
    };
    check("backup b", 0);
    check("export NAME -", 0);
    check("export NAME NAME", 0);
    check("export NAME NAME", 3);
    check("import NAME NAME", 3);
    check("import NAME NAME --overwrite", 0);
    exits(&mut site.up.nbdctl(&["volume", "rm", name, "--force"]), 0);
    check("restore b", 0);
}
