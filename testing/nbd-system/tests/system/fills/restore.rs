//! `nbdctl restore`, above all with `--overwrite`.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nbd_testkit::{tools, wait_until};
use serde_json::{Value, json};

use super::{RELEASE, prepare, start};
use crate::mirror::site::{CHUNK, Site};
use crate::support::gate::CHANGE;
use crate::support::small_disk::SmallDisk;

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

impl Site {
    /// The largest pack of the repository.
    fn pack(&self) -> PathBuf {
        let files = files_below(&self.cluster.directory().join("r")).into_iter();
        files.max_by_key(|path| path.metadata().unwrap().len()).unwrap()
    }

    /// Makes a backup, and returns its id and its content.
    fn back_up(&self) -> (String, Vec<u8>) {
        let backup =
            (self.report("backup r db")["id"].as_str().unwrap().to_owned(), self.read("ro"));
        self.wait_idle();
        backup
    }

    fn snapshot_names(&self) -> Vec<String> {
        self.snapshots().iter().map(|it| it["name"].as_str().unwrap().to_owned()).collect()
    }

    #[track_caller]
    fn saved(&self, report: &Value) -> Vec<u8> {
        let name = report["saved_as"].as_str().unwrap();
        assert!(name.starts_with("before-restore-"), "{name}");
        self.read(name)
    }
}

#[test]
fn a_replaced_content_stays_in_a_snapshot_unless_it_is_discarded() {
    for has_fill in [true, false] {
        let site = start(16);
        site.gate.hide_fills(!has_fill);
        let (_, backup) = site.back_up();
        site.run("backup images", 0, "");
        let id = site.api.get("/volumes/db")["id"].clone();
        for source in ["r", "images"] {
            site.run("snapshot purge db --force", 0, "");
            site.scribble(3..5, 2);
            site.resize(20 * CHUNK);
            let newer = site.read("ro");
            let report = site.report(&format!("restore {source} --overwrite"));
            assert!(site.read("ro") == backup && site.saved(&report) == newer);
            assert_eq!(site.report(&format!("restore {source} --overwrite"))["result"], "kept");
            site.scribble(3..5, 3);
            let line = format!("restore {source} --overwrite --discard-current --verify");
            assert!(site.report(&line)["saved_as"].is_null() && site.read("ro") == backup);
            assert_eq!(site.snapshot_names(), [report["saved_as"].as_str().unwrap()]);
        }
        assert_eq!(site.api.get("/volumes/db")["id"], id, "a restore deletes no volume");
    }
}

#[test]
fn a_restore_keeps_what_an_interrupted_import_has_left() {
    let site = start(16);
    let (_, backup) = site.back_up();
    site.scribble(3..5, 2);
    let newer = site.read("ro");
    site.wait_idle();
    fs::write(site.cluster.directory().join("image"), [1; 512]).unwrap();
    site.pause_after_fill(site.command("import image db --overwrite")).kill();
    let report = site.report("restore r --overwrite");
    assert!(site.read("ro") == backup && site.saved(&report) == newer);
}

#[test]
fn a_damaged_backup_leaves_the_volume_as_it_was() {
    let site = start(512);
    site.back_up();
    site.run("snapshot purge db --force", 0, "");
    site.scribble(0..512, 2);
    site.run("volume set db --description=newer", 0, "");
    let (newer, pack) = (site.read("ro"), site.pack());
    // The restore has written most of the volume when it meets the end of the pack.
    let mut bytes = fs::read(&pack).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&pack, bytes).unwrap();
    for flags in ["--overwrite --discard-current", "--overwrite"] {
        site.wait_idle();
        site.run(&format!("restore r {flags}"), 1, "has the content from before the restore");
        assert!(site.read("ro") == newer, "{flags}");
        assert_eq!(site.api.get("/volumes/db")["description"], "newer");
    }
}

#[test]
fn a_restore_replaces_blocks_that_have_no_intact_copy() {
    for line in ["restore r --overwrite --verify", "restore images --overwrite"] {
        let mut site = start(16);
        let (_, backup) = site.back_up();
        site.run("backup images", 0, "");
        site.wait_idle();
        // After a clean stop, only the data file has the block.
        assert!(site.cluster.node_mut().terminate().success());
        let path = site.cluster.node().data_directory().join("data");
        let stored = fs::read(&path).unwrap();
        let block = stored.chunks(4096).position(|it| *it == backup[..4096]).unwrap();
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[!backup[0]], block as u64 * 4096).unwrap();
        site.cluster.node_mut().start();
        site.cluster.wait_until_serving();
        site.run("export db copy", 1, "input/output error");
        site.wait_idle();
        site.run(line, 0, "restored 1 volume");
        assert!(site.read("ro") == backup, "{line}");
    }
}

#[test]
fn a_restore_moves_only_the_chunks_that_differ() {
    let site = start(64);
    let first_pack = {
        site.back_up();
        site.pack()
    };
    site.scribble(1..3, 2);
    let (older_id, older) = site.back_up();
    site.scribble(1..2, 3);
    let (_, newest) = site.back_up();
    // The chunks that all backups share are not needed.
    let shared = fs::read(&first_pack).unwrap();
    fs::write(&first_pack, vec![0; shared.len()]).unwrap();
    site.scribble(2..3, 4);
    let line = format!("restore r db --overwrite --at {older_id}");
    site.run(&line, 0, "128KiB of data transferred");
    assert!(site.read("ro") == older);
    site.scribble(0..64, 5);
    site.resize(8 * CHUNK);
    site.run("restore r db --overwrite", 0, " 0 of data transferred");
    assert!(site.read("ro") == newest);

    // The volume is shorter than its base, and the wanted backup equals the base beyond that.
    fs::write(&first_pack, shared).unwrap();
    site.resize(8 * CHUNK + 512);
    site.run(&line, 0, "");
    assert!(site.read("ro") == older);
}

#[test]
fn clients_wait_for_a_restore_also_after_a_kill() {
    let site = start(16);
    let (_, backup) = site.back_up();
    site.run("snapshot purge db --force", 0, "");
    site.scribble(3..5, 2);
    let newer = site.read("ro");
    let running = site.gate.pause(&mut site.command("restore r --overwrite"), RELEASE, 0).unwrap();
    site.assert_closed();
    assert!(site.warnings().is_empty());
    site.run("restore r", 3, "another copy is the only writer");
    running.kill();
    site.assert_unfinished();
    site.run("snapshot purge db --force", 0, "stays");
    // A rollback gives the restore up.
    site.wait_idle();
    site.run(&format!("volume rollback db {}", site.snapshot_names()[0]), 0, "");
    assert!(site.read("ro") == newer);

    site.api.delete_volume("db");
    site.pause_after_fill(site.command("restore r")).kill();
    site.assert_unfinished();
    site.run("restore r", 0, "restored 1 volume");
    assert!(site.read("ro") == backup && site.snapshots().is_empty() && site.warnings().is_empty());
}

#[test]
fn a_restore_that_was_released_reports_no_success() {
    let site = start(16);
    site.back_up();
    site.scribble(0..1, 2);
    let newer = site.read("ro");
    site.wait_idle();
    // The end of this restore would roll back to the base.
    let restore = site.gate.pause(&mut site.command("restore r --overwrite"), RELEASE, 0).unwrap();
    site.run("volume release db", 0, "");
    let (code, errors) = restore.finish();
    assert!(code == 3 && !errors.contains("from before the restore"), "{errors}");
    assert!(site.read("ro") == newer);
}

#[test]
fn the_nbd_server_of_another_cluster_leaves_the_volume_open() {
    let (site, other) = (start(16), start(16));
    site.back_up();
    site.scribble(0..1, 2);
    let (before, snapshots) = (site.read("ro"), site.snapshot_names());
    site.wait_idle();
    site.configure(site.gate.port, other.nbd_port(), "");
    site.run("restore r --overwrite", 3, "serves another cluster");
    assert!(site.read("ro") == before && site.snapshot_names() == snapshots);
}

mod long {
    use super::*;

    const PROGRESS_LABEL: &str = "cinderblock/restored-until";

    /// A restore of this many chunks takes at least 6 s at the rate of [`Site::interrupt`].
    const LARGE: u64 = 768;

    impl Site {
        /// The offset up to which a restore has recorded its progress.
        fn restored_until(&self) -> Option<u64> {
            let labels = self.labels();
            labels[PROGRESS_LABEL].as_str()?.split(' ').next()?.parse().ok()
        }

        /// Kills a restore once it has recorded new progress, and returns that progress.
        fn interrupt(&self, line: &str) -> u64 {
            let running = self.pause_after_fill(self.command(&format!("{line} --retry-for=1s")));
            let before = self.labels()[PROGRESS_LABEL].clone();
            self.api.limit("db", 0, 8 << 20);
            running.proceed();
            wait_until("new progress", || self.labels()[PROGRESS_LABEL] != before);
            running.kill();
            self.wait_idle();
            self.api.limit("db", 0, 0);
            self.restored_until().unwrap()
        }

        /// Runs a restore to its end, and returns how many bytes of the volume it has compared.
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a counter")]
        fn compared_by(&self, line: &str) -> u64 {
            let metric = "nbd_request_bytes_total{op=\"read\"}";
            let before = self.cluster.front().metric(metric).unwrap();
            self.run(line, 0, "restored 1 volume");
            assert_eq!(self.restored_until(), None);
            // The writer also reads single sectors, to check its right.
            (self.cluster.front().metric(metric).unwrap() - before) as u64 / CHUNK * CHUNK
        }
    }

    // Bug: a resumed restore downloaded and compared all data again, so it might never end.
    #[test]
    fn a_resumed_restore_skips_what_earlier_runs_have_finished() {
        let site = start(LARGE);
        let (_, backup) = site.back_up();
        site.api.delete_volume("db");
        let first = site.interrupt("restore r");
        // A run that dies before its first write must hand the progress on.
        site.pause_after_fill(site.command("restore r")).kill();
        assert_eq!(site.restored_until(), Some(first));
        assert!(site.compared_by("restore r") <= LARGE * CHUNK - first && first > 0);
        assert!(site.read("ro") == backup);

        site.scribble(0..LARGE, 2);
        let newer = site.read("ro");
        site.wait_idle();
        let first = site.interrupt("restore r --overwrite");
        let second = site.interrupt("restore r --overwrite");
        assert!(0 < first && first < second, "{first} {second}");
        assert_eq!(site.compared_by("restore r --overwrite"), LARGE * CHUNK - second);
        assert!(site.read("ro") == backup && site.read(&site.snapshot_names()[0]) == newer);
    }

    // Bug: the copy stood still for `--retry-for` while the control API could not store the label.
    #[test]
    fn a_restore_does_not_wait_to_record_its_progress() {
        let site = start(LARGE);
        let (_, backup) = site.back_up();
        site.api.delete_volume("db");
        // The limit needs a volume. All data must remain, or the run could end without an update.
        site.pause_after_fill(site.command("restore r")).kill();
        site.api.limit("db", 0, 8 << 20);
        let restore = site.gate.pause(&mut site.command("restore r --retry-for=2s"), "PATCH", 0);
        site.api.limit("db", 0, 0);
        let (code, errors) = restore.expect("new progress").lose();
        assert!(code == 0 && errors.contains("cannot record the restore's progress"), "{errors}");
        assert!(site.read("ro") == backup);
    }

    // Bug: a lost connection left the volume without a holder, and the next step gave up.
    #[test]
    fn a_restore_shrinks_in_steps_and_outlasts_a_restart_between_them() {
        const GIB: u64 = 1 << 30;
        let disk = match SmallDisk::mount(16 * GIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut site = prepare(Site::on(&disk), 16);
        let (_, backup) = site.back_up();
        site.run("snapshot purge db --force", 0, "");
        site.resize(12 * GIB);
        let mut client = site.cluster.front().connect("db").unwrap();
        (0..12).for_each(|at| client.write_zeroes(at * GIB, GIB, true).unwrap());
        client.disconnect().unwrap();
        // A clean stop stores all chunks, and only stored ones need steps.
        let restart = |site: &mut Site| {
            assert!(site.cluster.node_mut().terminate().success());
            site.cluster.node_mut().start();
            site.cluster.wait_until_serving();
            site.wait_idle();
        };
        restart(&mut site);
        let restore = site.gate.pause(&mut site.command("restore r --overwrite"), "&branch=", 0);
        restart(&mut site);
        let (code, errors) = restore.expect("a second step").finish();
        assert!(code == 0 && site.read("ro") == backup, "{errors}");
    }

    #[test]
    fn the_progress_of_a_restore_is_void_after_any_other_change() {
        let site = start(LARGE);
        let (older, backup) = site.back_up();
        site.scribble(0..LARGE, 2);
        site.back_up();
        site.run("snapshot purge db --force", 0, "");
        let line = format!("restore r db --overwrite --at {older}");
        fs::write(site.cluster.directory().join("image"), vec![7; 1 << 20]).unwrap();
        let other_copies = ["restore r --overwrite --verify", "import image db --overwrite"];
        for other in other_copies.map(Some).into_iter().chain([None]) {
            site.scribble(0..LARGE, 3);
            site.interrupt(&line);
            match other {
                Some(other) => {
                    site.gate.pause(&mut site.command(other), RELEASE, 0).unwrap().kill()
                }
                None => {
                    site.run("volume release db", 0, "");
                    site.scribble(0..1, 4);
                }
            }
            // The volume is unfinished with the same backup again, and still has the label.
            site.pause_after_fill(site.command(&line)).kill();
            assert!(site.restored_until().is_some(), "{other:?}");
            assert_eq!(site.compared_by(&line), LARGE * CHUNK, "{other:?}");
            assert!(site.read("ro") == backup, "{other:?}");
            site.wait_idle();
        }
    }

    #[test]
    fn a_kill_at_each_step_costs_neither_content_nor_a_rule() {
        let site = start(16);
        site.run("volume grant db contractor --write", 0, "");
        let (_, backup) = site.back_up();
        site.run("volume revoke db contractor", 0, "");
        site.run("volume grant db audit --read", 0, "");
        for has_base in [true, false] {
            for step in 0.. {
                if !has_base {
                    site.run("snapshot purge db --force", 0, "");
                }
                site.scribble(3..5, 2 + step as u64);
                site.resize(20 * CHUNK);
                site.run("volume set db --description=newer --label newer=1", 0, "");
                let newer = site.read("ro");
                site.wait_idle();
                let mut restore = site.command("restore r --overwrite");
                let Some(killed) = site.gate.pause(&mut restore, CHANGE, step) else { break };
                killed.kill();
                if let Ok(client) = site.cluster.front().connect("db@ro") {
                    client.disconnect().unwrap();
                    assert!([&newer, &backup].contains(&&site.read("ro")), "step {step}");
                }
                site.run("restore r --overwrite", 0, "");
                let mut names = site.snapshot_names();
                names.retain(|name| name.starts_with("before-restore-"));
                assert!(site.read(names.last().unwrap()) == newer, "step {step}");
                assert!(site.read("ro") == backup, "step {step}");
                let mut labels = site.labels();
                labels.as_object_mut().unwrap().retain(|name, _| !name.contains("backup"));
                assert_eq!(labels, json!({"cinderblock/access/audit": "read"}), "step {step}");
            }
        }
    }

    #[test]
    fn a_restore_needs_space_only_for_the_difference_and_checks_it_first() {
        let disk = match SmallDisk::mount(128 << 20) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        // The data takes more than half of the space.
        let (chunks, site) = (896, Site::on(&disk));
        let site = prepare(site, chunks);
        let content = || super::super::exits(site.command("export db - --quiet"), 0);
        let (_, backup) = (site.report("backup r db"), content());
        for has_base in [true, false] {
            site.write(&[7], 2);
            site.wait_idle();
            site.run("restore r --overwrite", 0, "");
            assert!(content() == backup, "{has_base}");
            // The new volume has no base snapshot.
            site.api.delete_volume("db");
            site.run("restore r", 0, "");
        }

        site.scribble(0..chunks, 3);
        let newer = content();
        site.wait_idle();
        site.run("restore r --overwrite", 1, "--discard-current");
        assert!(content() == newer && site.snapshots().is_empty());
        site.wait_idle();
        // A clone can reuse none of the chunks that it inherits.
        site.run("volume clone db clone", 0, "");
        for name in ["db", "clone"] {
            let line = format!("restore r db --as {name} --overwrite --discard-current");
            site.run(&line, 1, "has the content from before the restore");
        }
        site.api.delete_volume("clone");
        site.run("restore r --overwrite --discard-current", 0, "");
        assert!(content() == backup);
    }

    #[test]
    fn a_resumed_restore_that_fits_compares_only_once() {
        let disk = match SmallDisk::mount(128 << 20) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let (chunks, original, site) = (896, start(896), Site::on(&disk));
        let (_, backup) = original.back_up();
        let repository = original.cluster.directory().join("r");
        let key = original.cluster.directory().join("key");
        let line = format!("restore {} --key-file {}", repository.display(), key.display());
        // The first run stops after so much data that all data no longer fits beside it.
        let (pack, size) = (original.pack(), chunks * CHUNK);
        let intact = fs::read(&pack).unwrap();
        fs::write(&pack, [&intact[..intact.len() - 1], &[!intact[intact.len() - 1]]].concat())
            .unwrap();
        site.run(&line, 1, "stays unfinished");
        fs::write(&pack, intact).unwrap();
        wait_until("less free space", || {
            site.api.get("/volumes/db")["writable"].as_u64().is_some_and(|free| free < size)
        });
        let read = || site.cluster.front().metric("nbd_request_bytes_total{op=\"read\"}").unwrap();
        let before = read();
        site.run(&line, 0, "restored 1 volume");
        let compared = read() - before;
        assert!(compared < (size + CHUNK) as f64, "{compared} bytes were compared");
        assert!(site.read("ro") == backup);
    }
}
