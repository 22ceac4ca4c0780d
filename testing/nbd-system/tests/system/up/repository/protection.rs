//! Leases, kept backups, chosen snapshots, repairs, unfinished imports and outages.

use std::fs;
use std::io::Read as _;

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{Cluster, NbdClient, nbdctl, noise, wait_until};
use serde_json::Value;

use super::serve::Server;
use super::{CHUNK, repo_in, start};
use crate::support::gate::{Gate, REQUEST};
use crate::up::support::{exits, wait};

#[test]
fn a_prune_spares_a_backup_while_it_is_read() {
    let data = noise(1, 2 << 20);
    let site = start(&data);
    let read = site.backup_id("backup r");
    site.report("backup r --full");
    for signal in [None, Some(Signal::INT)] {
        let line = format!("export r db - --at {read}");
        let mut export = repo_in(&site.path(""), &line).spawn().unwrap();
        let (mut output, mut image) = (export.stdout.take().unwrap(), vec![0]);
        output.read_exact(&mut image).unwrap();
        site.repo(&format!("forget r db {read}"), 3, "is being read");
        site.repo("prune r --keep last:1", 0, "stays while it is being read");
        match signal {
            Some(signal) => send_signal(export.id(), signal),
            None => assert!(output.read_to_end(&mut image).is_ok() && image == data),
        }
        assert_eq!(wait(&mut export).success(), signal.is_none());
        assert!(site.objects("locks").is_empty());
    }

    let server = Server::start(repo_in(&site.path(""), "serve r"));
    let mut client = server.connect(&format!("db@{read}")).unwrap();
    client.read(0, 512).unwrap();
    site.report("backup r --keep last:1");
    assert!(client.read(0, data.len()).unwrap() == data);
    drop(client);
    wait_until("the lease to end", || site.objects("locks").is_empty());
    site.report("backup r --keep last:1");
    assert!(site.listed(&read).is_none());
}

#[test]
fn a_restore_holds_a_lease() {
    let site = start(&noise(1, 8 << 20));
    let id = site.backup_id("backup r");
    site.interrupt("restore r db --as new");
    site.repo(&format!("forget r db {id}"), 3, "is being read");
    site.repo("unlock r", 0, "removed 1 lock");
    site.repo(&format!("forget r db {id}"), 0, "0 backups left");
}

#[test]
fn a_kept_backup_outlives_each_rule() {
    let site = start(&noise(1, CHUNK));
    let id = site.backup_id("backup r");
    site.repo(&format!("keep r {id}"), 0, "keeping");
    site.repo(&format!("keep r {}", "0".repeat(32)), 2, "has no backup");
    site.report("backup r --keep last:1");
    site.repo("forget r db --all", 3, "--undo");
    assert_eq!(site.listed(&id).unwrap()["kept"], true);
    site.repo(&format!("keep r {id} --undo"), 0, "");
    site.repo("prune r --keep last:1", 0, "1 backup left");
    site.repo("prune r --keep often:1", 64, "yearly:N");
}

#[test]
fn a_chosen_snapshot_stays_and_displaces_no_newer_backup() {
    let old = noise(1, 8 * CHUNK);
    let site = start(&old);
    site.run("snapshot create db monday");
    site.up.connect("db").write(0, &[7; 512]).unwrap();
    site.report("backup r");
    let before = (site.snapshots().len(), site.list()[0]["labels"].clone());
    let report = site.report("backup r db@monday --keep last:1 --verify");
    assert_eq!((&report["snapshot"], &report["read_bytes"]), (&"monday".into(), &CHUNK.into()));
    assert!(
        site.repo(&format!("export r db - --at {}", report["id"].as_str().unwrap()), 0, "") == old
    );
    site.assert_newest_backup(&site.content("db"));
    assert_eq!((site.snapshots().len(), site.list()[0]["labels"].clone()), before);
    assert_eq!(site.report("backup r")["read_bytes"], 0);
    assert_eq!(site.snapshots()[0]["name"], "monday");
    site.copy("backup r db@sunday", 2, &["no snapshot"]);
    site.copy("backup images db@monday", 64, &["needs a repository"]);
}

#[test]
fn damage_that_a_reader_meets_is_not_inherited() {
    let data = noise(1, 8 * CHUNK);
    let site = start(&data);
    site.report("backup r");
    let damage = || {
        let pack = site.objects("packs").remove(0);
        let mut content = fs::read(&pack).unwrap();
        content[3 * CHUNK + 1000] ^= 1;
        fs::write(&pack, content).unwrap();
    };
    damage();
    site.report("backup r --verify");
    site.repo("prune r --keep last:1", 0, "1 backup left");
    site.assert_newest_backup(&data);

    damage();
    site.repo("check r", 0, "read no chunk");
    site.repo("export r db db.img", 1, "is damaged");
    site.report("backup r");
    site.assert_newest_backup(&data);
}

#[test]
fn a_half_finished_import_is_not_backed_up() {
    let data = noise(1, 8 << 20);
    let site = start(&data);
    site.report("backup r");
    fs::write(site.path("new.img"), noise(2, data.len())).unwrap();
    site.interrupt("import new.img db --overwrite");
    for target in ["r", "images"] {
        site.copy(&format!("backup {target} db"), 3, &["cannot back up the volume"]);
        site.copy(&format!("backup {target}"), 0, &["skipping db", "backed up 0 volumes"]);
    }
    site.assert_newest_backup(&data);
    assert_eq!(site.snapshots().len(), 1);
}

mod long {
    use super::*;

    #[test]
    fn a_backup_repeats_each_request_that_the_control_api_loses() {
        let site = start(&noise(1, CHUNK));
        site.report("backup r");
        let port = site.up.api_url().rsplit(':').next().unwrap().parse().unwrap();
        let (gate, mut backup) = (Gate::new(("127.0.0.1", port)), nbdctl());
        backup.args(["backup", "r"]).arg(format!("--nbd=127.0.0.1:{}", site.up.nbd));
        backup.arg(format!("--server=127.0.0.1:{}", gate.port)).current_dir(site.path(""));
        backup.env("XDG_STATE_HOME", site.path("state"));
        for skip in 0.. {
            let Some(paused) = gate.pause(&mut backup, REQUEST, skip) else { break };
            let (code, errors) = paused.lose();
            assert!(code == 0 && !errors.contains("warning"), "request {skip}: {errors}");
        }
    }

    #[test]
    fn the_outage_of_a_shard_fails_only_its_volumes() {
        let mut cluster = Cluster::builder().shards(&[&["a"], &["b"]]).start();
        let (control, balancer) = (cluster.control(), cluster.balancer());
        let directory = cluster.directory().to_owned();
        let command = |line: &str| {
            let mut command = nbdctl();
            command.arg(format!("--server=127.0.0.1:{}", control.http_address().1));
            command.env("NBDCTL_NBD", format!("127.0.0.1:{}", balancer.nbd_address().1));
            command.env("NBDCTL_KEY_FILE", "key").env("XDG_STATE_HOME", directory.join("state"));
            command.args(line.split(' ')).current_dir(&directory);
            command
        };
        let json = |line: &str, code| -> Vec<Value> {
            serde_json::from_slice(&exits(&mut command(line), code).0).unwrap()
        };
        exits(&mut command("repo init r"), 0);
        (0..8).for_each(|it| drop(NbdClient::connect(balancer.nbd_address(), &format!("v{it}"))));
        wait_until("a backup", || command("backup r").output().unwrap().status.success());
        let mut volumes = json("volume list --json", 0);
        volumes.sort_by_key(|volume| volume["shard"] == 0);
        let [lost, sound] = [0, 7].map(|at| volumes[at]["name"].as_str().unwrap());

        cluster.at_mut(1).kill_9();
        let done = json(&format!("backup r {lost} {sound} --retry-for 1s --json"), 4);
        assert!(done.len() == 1 && done[0]["volume"] == sound, "{done:?}");
        // The volumes of a silent shard are not deleted.
        json("backup r --retry-for 1s --keep-deleted 0s --json", 4);
        exits(&mut command(&format!("repo list r {lost}")), 0);
        assert_eq!(json("restore r --check --json", 0).len(), 8);
    }
}
