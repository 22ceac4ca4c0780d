//! Repositories on real S3 servers.

mod policy;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_system::garage::{Garage, READER, SECRET, WRITER};
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::tools::{conda_tool, skip};
use nbd_testkit::{ServerProcess, ServerSetup, free_port, noise, require_tools, seed, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::serve::Server;
use super::{CHUNK, repo_in};
use crate::tls::https;
use crate::up::backup::Site;
use crate::up::support::exits;

/// The prefix needs escaping in URLs, in signatures and in listings.
const REPO: &str = "s3://backups/a+ä&%20/prod";

/// A cluster, and an S3 server with an empty repository.
struct World {
    garage: Garage,
    site: Site,
}

impl World {
    fn start() -> Option<Self> {
        let Some(program) = conda_tool("garage") else {
            skip(file!(), "needs micromamba");
            return None;
        };
        let site = Site::with_snapshots("--shards=1");
        let world = Self { garage: Garage::start(&program, &site.path("")).unwrap(), site };
        world.run(WRITER, "repo init REPO");
        Some(world)
    }

    /// `nbdctl` for the cluster of `site`, with the access key `key`.
    fn command_at(&self, site: &Site, key: &str, line: &str) -> Command {
        let mut command = command_in(site, line);
        command.envs(self.garage.variables(key)).env("NBDCTL_KEY_FILE", self.site.path("key"));
        command
    }

    fn command(&self, key: &str, line: &str) -> Command {
        self.command_at(&self.site, key, line)
    }

    #[track_caller]
    fn run(&self, key: &str, line: &str) -> Vec<u8> {
        exits(&mut self.command(key, line), 0).0
    }

    #[track_caller]
    fn backups(&self) -> Vec<Value> {
        serde_json::from_slice(&self.run(READER, "repo list REPO --json")).unwrap()
    }

    /// Kills a command when it has begun this many requests, unless it ends before.
    fn kill_after(&self, requests: usize, line: &str) {
        let last = self.garage.requests() + requests;
        let mut child = self.command(WRITER, line).spawn().unwrap();
        while self.garage.requests() < last && child.try_wait().unwrap().is_none() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(matches!(output.status.code(), None | Some(0)), "{line}: {output:?}");
    }

    /// Adds the content of each snapshot of `db`, by its time.
    fn record_snapshots(&self, contents: &mut BTreeMap<String, Vec<u8>>) {
        for snapshot in self.site.snapshots() {
            let export = format!("db@{}", snapshot["name"].as_str().unwrap());
            // The last request of a killed run may still delete a snapshot that no backup needs.
            let client = self.site.up.target().connect(&export);
            if let Ok(content) = client.and_then(|mut it| it.read(0, it.size().try_into().unwrap()))
            {
                contents.insert(snapshot["created"].to_string(), content);
            }
        }
    }
}

/// `nbdctl` in the directory of `site`, without settings for S3.
fn command_in(site: &Site, line: &str) -> Command {
    let line = line.replace("REPO", REPO);
    match line.strip_prefix("repo ") {
        Some(line) => repo_in(&site.path(""), line),
        None => site.copy_through(site.up.nbd, &line),
    }
}

#[track_caller]
fn fails(command: &mut Command, code: i32, cause: &str) {
    let (_, messages) = exits(command, code);
    assert!(messages.contains(cause), "{messages}");
    assert!(!messages.contains("GK") && !messages.contains(SECRET), "{messages}");
}

#[test]
fn backups_under_writes_and_kills_equal_their_snapshots() {
    let Some(world) = World::start() else { return };
    let (site, seed) = (&world.site, seed());
    let options =
        LoadOptions { volume: "db".into(), threads: 2, pace: 20, seed, ..LoadOptions::default() };
    // The end never changes, so each backup needs data that an earlier one has stored.
    let data = [vec![0; options.volume_bytes()], noise(seed, 16 * CHUNK)].concat();
    site.create("db", data.len(), &[], &data);
    let load = Load::start(&[site.up.target()], options);
    let (mut random, mut contents) = (StdRng::seed_from_u64(seed), BTreeMap::new());
    for _ in 0..6 {
        load.expect_answers(5);
        world.kill_after(random.random_range(1..18), "backup REPO");
        world.record_snapshots(&mut contents);
        world.kill_after(random.random_range(1..24), "repo prune REPO --keep=daily:1");
        world.run(WRITER, "backup REPO");
        world.record_snapshots(&mut contents);
        for backup in world.backups() {
            let id = backup["id"].as_str().unwrap();
            let image = world.run(READER, &format!("repo export REPO db - --at={id}"));
            assert!(image == contents[&backup["time"].to_string()], "{backup} has other data");
        }
    }
    load.stop().unwrap().verify(&site.up.target()).unwrap();
    world.run(WRITER, "repo prune REPO --keep=daily:1");
    world.run(READER, "repo check REPO --read-data=100%");
    let backups = world.backups();
    assert!(backups.len() <= 2, "{backups:?}");
    let newest = &contents[&backups.last().unwrap()["time"].to_string()];

    let other = Site::with_snapshots("--shards=2");
    exits(&mut world.command_at(&other, READER, "restore REPO"), 0);
    assert!(other.content("db") == *newest);
    let server = Server::start(world.command(READER, "repo serve REPO"));
    assert!(server.connect("db").unwrap().read(0, newest.len()).unwrap() == *newest);
}

#[test]
fn each_refusal_of_a_real_server_names_its_cause() {
    let Some(world) = World::start() else { return };
    let list = || world.command(READER, "repo list REPO");
    fails(list().env("AWS_ACCESS_KEY_ID", READER.replace('2', "3")), 5, "credentials are wrong");
    fails(list().env("AWS_SECRET_ACCESS_KEY", "mistyped"), 5, "credentials are wrong");
    fails(list().env("AWS_REGION", "eu-west-1"), 64, "set AWS_REGION");
    fails(&mut world.command(WRITER, "repo init s3://absent"), 2, "bucket does not exist");
    fails(&mut world.command(READER, "repo list s3://backups"), 2, "no repository");

    world.site.create("db", 64 * CHUNK, &[], &noise(1, 64 * CHUNK));
    fails(&mut world.command(READER, "backup REPO"), 5, "lack this permission");
    world.garage.manage("bucket set-quotas backups --max-size 1MiB").unwrap();
    fails(&mut world.command(WRITER, "backup REPO"), 1, "is full");
    assert!(world.backups().is_empty());
}

/// Starts MinIO with a node's certificate and the bucket `backups`. Garage has no TLS.
fn start_minio(program: PathBuf, home: &Path, certificates: &Path) -> ServerProcess {
    for directory in ["data/backups", "certs"] {
        fs::create_dir_all(home.join(directory)).unwrap();
    }
    for (ours, theirs) in [("server-cert.pem", "public.crt"), ("server-key.pem", "private.key")] {
        fs::copy(certificates.join(ours), home.join("certs").join(theirs)).unwrap();
    }
    let (port, path) = (free_port(), home.to_str().unwrap());
    let environment = [
        ("HOME", path),
        ("MINIO_ROOT_USER", WRITER),
        ("MINIO_ROOT_PASSWORD", SECRET),
        // The first two would connect to the makers of MinIO.
        ("MINIO_UPDATE", "off"),
        ("MINIO_CALLHOME_ENABLE", "off"),
        ("MINIO_BROWSER", "off"),
    ];
    let mut server = ServerProcess::new(ServerSetup {
        name: "minio".to_owned(),
        nbd: 0,
        http: port,
        program,
        arguments: vec![
            "server".to_owned(),
            format!("--address=127.0.0.1:{port}"),
            format!("--certs-dir={path}/certs"),
            format!("{path}/data"),
        ],
        environment: environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        directory: home.to_owned(),
    });
    server.spawn();
    let health = https::url(&server, "/minio/health/cluster");
    wait_until("MinIO", || https::answer(https::curl(certificates).arg(&health)).0 == 200);
    server
}

#[test]
fn a_second_kind_of_server_keeps_backups_over_https() {
    require_tools!["curl"];
    let Some(program) = conda_tool("minio") else { return skip(file!(), "needs micromamba") };
    let (site, ca) = (Site::with_snapshots("--shards=1"), https::strict_ca());
    let certificates = ca.directory(https::NODE);
    let server = start_minio(program, &site.path("minio"), &certificates);
    let command = |line: &str| {
        let mut command = command_in(&site, line);
        command.env("AWS_ENDPOINT_URL", https::url(&server, "")).env("AWS_REGION", "us-east-1");
        command.env("AWS_ACCESS_KEY_ID", WRITER).env("AWS_SECRET_ACCESS_KEY", SECRET);
        command.env_remove("AWS_SESSION_TOKEN").env("NBDCTL_KEY_FILE", "key");
        command.env("NBDCTL_CA_FILE", certificates.join("ca-cert.pem"));
        command
    };
    let run = |line: &str| exits(&mut command(line), 0).0;
    run("repo init REPO");
    site.create("db", 64 * CHUNK, &[], &noise(1, 64 * CHUNK));
    run("backup REPO");
    site.up.connect("db").write(4096, &[7; 512]).unwrap();
    run("backup REPO");
    let backups: Value = serde_json::from_slice(&run("repo list REPO --json")).unwrap();
    run(&format!("repo forget REPO db {}", backups[0]["id"].as_str().unwrap()));
    run("repo check REPO --read-data=100%");
    run("restore REPO db --as new");
    assert!(site.content("new") == site.content("db"));

    let list = || command("repo list REPO");
    fails(list().env_remove("NBDCTL_CA_FILE"), 5, "--ca-file");
    fails(list().env("NBDCTL_CA_FILE", "key"), 64, "PEM");
    fails(list().env("AWS_SECRET_ACCESS_KEY", "mistyped"), 5, "credentials are wrong");
    fails(&mut command("repo init s3://absent"), 2, "bucket does not exist");
    let no_store = https::cluster(&ca);
    let elsewhere = https::url(no_store.front(), "");
    fails(list().env("AWS_ENDPOINT_URL", elsewhere), 64, "the server answered: 404");
}
