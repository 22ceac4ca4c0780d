//! Random histories of volumes and their backups, against a model.
//!
//! Volumes are written, renamed, deleted and created again under the same names. Backups, prunes
//! and restores run in between, and many are killed. The model knows each volume's *line*, which a
//! rename and a restore continue. After each step:
//!
//! - The newest backup of each line is listed, and no two lines share an identity.
//! - Each volume has the content that the model expects.
//! - A client gets the content from before or after a restore, and never a mix.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nbd_testkit::{Cluster, Target, noise};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::exits;
use crate::mirror::site::Site;
use crate::support::gate::CHANGE;

const NAMES: [&str; 3] = ["a", "b", "c"];
const CHUNK: usize = 64 << 10;
const CHUNKS: usize = 8;
const STEPS: usize = 120;

#[derive(Clone, PartialEq, Eq)]
struct Content {
    line: usize,
    /// Whether the volume was restored, and has had no backup since.
    is_heir: bool,
    bytes: Vec<u8>,
}

struct Backup {
    id: String,
    name: &'static str,
    identity: Value,
    content: Content,
}

struct History {
    site: Site,
    random: StdRng,
    volumes: BTreeMap<&'static str, Content>,
    /// All backups that were ever complete, oldest first.
    backups: Vec<Backup>,
    listed: Vec<String>,
    lines: usize,
}

/// The content of an export, or `None` if the server refuses it.
fn read(server: &Target, export: &str) -> Option<Vec<u8>> {
    let mut client = server.connect(export).ok()?;
    let bytes = client.read(0, CHUNKS * CHUNK).unwrap();
    client.disconnect().unwrap();
    Some(bytes)
}

impl History {
    fn step(&mut self) {
        let [name, other] = [(); 2].map(|()| *NAMES.choose(&mut self.random).unwrap());
        let (exists, action) = (self.volumes.contains_key(name), self.random.random_range(0..12));
        println!("action {action} on {name} and {other}");
        match action {
            0..4 => self.attach(name),
            4..7 => {
                let line = format!("backup r --keep last:{}", self.random.random_range(1..4));
                self.run_or_kill(&line);
            }
            7 => drop(exits(self.site.repo("prune r --keep last:1"), 0)),
            8 if exists && !self.volumes.contains_key(other) => {
                self.site.run(&format!("volume rename {name} {other}"), 0, "");
                let content = self.volumes.remove(name).unwrap();
                self.volumes.insert(other, content);
            }
            9 if exists => {
                self.site.api.delete_volume(name);
                self.volumes.remove(name);
            }
            _ => self.restore(),
        }
        self.check();
        self.site.wait_idle();
    }

    /// An attach creates a missing volume. Some clients write nothing.
    fn attach(&mut self, name: &'static str) {
        self.lines += 1;
        let empty = Content { line: self.lines, is_heir: false, bytes: vec![0; CHUNKS * CHUNK] };
        let content = self.volumes.entry(name).or_insert(empty);
        let mut client = self.site.cluster.front().connect(name).unwrap();
        for _ in 0..self.random.random_range(0..4) {
            let at = self.random.random_range(0..CHUNKS) * CHUNK;
            let data = noise(self.random.random(), CHUNK);
            client.write(at as u64, &data).unwrap();
            content.bytes[at..at + CHUNK].copy_from_slice(&data);
        }
        client.disconnect().unwrap();
    }

    /// Returns whether the command was killed.
    fn run_or_kill(&mut self, line: &str) -> bool {
        let step = self.random.random_range(0..10);
        let paused = self.site.gate.pause(&mut self.site.command(line), CHANGE, step);
        paused.map(|paused| paused.kill()).is_some()
    }

    fn restore(&mut self) {
        let Some(id) = self.listed.choose(&mut self.random) else { return };
        let backup = self.backups.iter().find(|backup| backup.id == *id).unwrap();
        let (name, wanted) = (backup.name, backup.content.clone());
        let before = self.volumes.get(name).cloned();
        // The line would fork, or the restore could keep an equal volume that has no line yet.
        let is_other_line = before.as_ref().is_some_and(|it| it.line != wanted.line || it.is_heir);
        if self.volumes.iter().any(|(other, it)| *other != name && it.line == wanted.line)
            || is_other_line && before.as_ref().is_some_and(|it| it.bytes == wanted.bytes)
        {
            return;
        }
        let line = format!("restore r {name} --overwrite --at {id}");
        let (server, is_done) = (self.site.cluster.front().target(), AtomicBool::new(false));
        let allowed = [before.as_ref().map(|it| &it.bytes), Some(&wanted.bytes)];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::SeqCst) {
                    let started_at = Instant::now();
                    if let Some(bytes) = read(&server, &format!("{name}@ro")) {
                        assert!(allowed.contains(&Some(&bytes)), "a client has seen a mix");
                    }
                    // The restore needs a moment without a client.
                    std::thread::sleep(5 * started_at.elapsed());
                }
            });
            let _stop = Stop(&is_done);
            if self.run_or_kill(&line) {
                // The lease of the killed restore, or else its completion, must outlast this.
                exits(self.site.repo("prune r --keep last:1"), 0);
                self.site.run(&line, 0, "");
            }
        });
        if let Some(before) = before.as_ref().filter(|before| before.bytes != wanted.bytes) {
            let snapshots = self.site.api.get(&format!("/volumes/{name}/snapshots?limit=1000"));
            let exports = snapshots["items"].as_array().unwrap().iter().map(|it| &it["export"]);
            let mut saved = exports.filter_map(Value::as_str).filter(|it| it.contains("@before-"));
            assert!(saved.any(|it| read(&server, it).as_ref() == Some(&before.bytes)));
        }
        // An overwritten volume keeps its line. One that has none yet succeeds nobody any more.
        self.lines += 1;
        let (line, is_heir) = match before {
            None => (wanted.line, true),
            Some(before) if before.is_heir => (self.lines, false),
            Some(before) => (before.line, false),
        };
        self.volumes.insert(name, Content { line, is_heir, bytes: wanted.bytes });
    }

    fn check(&mut self) {
        let listed: Vec<Value> =
            serde_json::from_slice(&exits(self.site.repo("list r --json"), 0)).unwrap();
        self.listed = listed.iter().map(|it| it["id"].as_str().unwrap().to_owned()).collect();
        for (entry, id) in listed.iter().zip(&self.listed) {
            if self.backups.iter().all(|known| known.id != *id) {
                let (name, content) =
                    self.volumes.get_key_value(entry["volume"].as_str().unwrap()).unwrap();
                let (id, identity, content) =
                    (id.clone(), entry["identity"].clone(), content.clone());
                let name = *name;
                self.volumes.get_mut(name).unwrap().is_heir = false;
                self.backups.push(Backup { id, name, identity, content });
            }
        }
        // The order must not depend on random identities, or a seed would not repeat.
        self.listed.sort_by_key(|id| {
            let known = self.backups.iter().enumerate().find(|(_, it)| it.id == *id).unwrap();
            (known.1.content.line, known.0)
        });
        let newest = BTreeMap::from_iter(self.backups.iter().map(|it| (it.content.line, it)));
        for (line, backup) in &newest {
            assert!(self.listed.contains(&backup.id), "line {line} has lost its newest backup");
            for other in &self.backups {
                assert_eq!(
                    other.identity == backup.identity,
                    other.content.line == *line,
                    "{line}"
                );
            }
        }
        let server = self.site.cluster.front().target();
        for (name, content) in &self.volumes {
            assert!(
                read(&server, &format!("{name}@ro")).as_ref() == Some(&content.bytes),
                "{name}"
            );
        }
    }
}

/// Ends the client's thread, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn random_histories_lose_no_last_copy() {
    let random = StdRng::seed_from_u64(nbd_testkit::seed());
    let site = Site::of(Cluster::builder().default_size("512KiB").start());
    exits(site.repo("init r --key-file key"), 0);
    let (volumes, backups, listed, lines) = Default::default();
    let mut history = History { site, random, volumes, backups, listed, lines };
    (0..STEPS).for_each(|_| history.step());
    for Backup { id, name, content, .. } in &history.backups {
        if history.listed.contains(id) {
            let export = history.site.repo(&format!("export r {name} - --at {id}"));
            assert!(exits(export, 0) == content.bytes, "backup {id}");
        }
    }
}
