//! Machines with several disks.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use nbd_testkit::{nbdctl, wait_until};

use super::bad_input::refuses;
use super::support::{Machine, Member as _, SMALL_NODE, Sample};
use crate::up::support::exits;

/// The value of `field` for each node, in the order of `disk list`.
fn of_disks(machine: &Machine, field: &str) -> String {
    let disks = machine.json(&["disk", "list"]);
    let values = disks.as_array().unwrap().iter().map(|disk| disk[field].to_string());
    Vec::from_iter(values).join(" ").replace('"', "")
}

/// The names of the certificates that are not revoked.
fn valid_names(machine: &Machine) -> String {
    let all = machine.json(&["ca", "list"]);
    let valid = all.as_array().unwrap().iter().filter(|it| it["revoked_at"].is_null());
    let mut names = Vec::from_iter(valid.map(|it| it["name"].as_str().unwrap()));
    names.sort_unstable();
    names.join(" ")
}

fn disk_add(machine: &Machine, dir: &Path) -> Command {
    let mut command = nbdctl();
    command.args(["disk", "add", "--dir"]).arg(&machine.dir).arg(dir).envs(SMALL_NODE);
    command
}

/// The machines `a`, `b` and `c`, once they hold three copies.
fn three_with_disks(root: &Path, disks: &[u8]) -> [Machine; 3] {
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| Machine::for_disks(root, name, 4));
    a.start_with_disks(&["init", "prod"], disks);
    b.start_with_disks(&["join", &a.token()], disks);
    c.start_with_disks(&["join", &a.token()], disks);
    a.wait_for_three_copies();
    [a, b, c]
}

fn wait_for_health(machine: &Machine) {
    wait_until("a healthy cluster", || machine.can(&["health", "--strict"]));
}

#[test]
fn bad_directories_change_nothing() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::for_disks(root.path(), "a", 16);
    let init = |dirs: &[&Path]| {
        let mut command = a.command(&["init", "prod"]);
        command.args(dirs.iter().map(|dir| format!("--data-dir={}", dir.display())));
        command
    };
    let (one, two, link) = (a.disk(1), a.disk(2), root.path().join("link"));
    std::os::unix::fs::symlink(root.path(), &link).unwrap();
    for other in [one.clone(), one.join("inside"), link.join(one.file_name().unwrap())] {
        refuses(&mut init(&[&one, &other]), 64, "overlap");
    }
    let taken = TcpListener::bind(("127.0.0.1", a.other_ports[3] + 1)).unwrap();
    refuses(&mut init(&[&one, &two]), 3, "for disk2.a");
    drop(taken);
    let many = Vec::from_iter((1..=17).map(|number| a.disk(number)));
    refuses(&mut init(&Vec::from_iter(many.iter().map(|it| &**it))), 3, "at most 16 disks");
    fs::create_dir(&two).unwrap();
    fs::write(two.join("photo.jpg"), "mine").unwrap();
    refuses(&mut init(&[&one, &two]), 3, "empty directory");
    refuses(&mut Machine::new(root.path(), "disk2.b").command(&["init", "prod"]), 64, "--node");
    refuses(&mut disk_add(&a, &one), 3, "no machine is set up");
    assert!(!a.dir.exists() && !one.exists());
}

#[test]
fn commands_for_a_machine_mean_all_its_disks_and_it_outlives_its_first_one() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::for_disks(root.path(), "a", 3);
    a.start_with_disks(&["init", "prod"], &[1, 2]);
    let sample = Sample::store(&a);
    assert_eq!([of_disks(&a, "node"), of_disks(&a, "machine")], ["a disk2.a", "a a"]);
    a.line("node set disk2.a --zone rack");
    assert_eq!(of_disks(&a, "zone"), "rack rack");
    assert!(a.line("node drain a").contains("drain-a "));
    assert_eq!(of_disks(&a, "cordoned"), "true true");
    a.line("node uncordon a");
    assert_eq!(of_disks(&a, "cordoned"), "false false");

    a.line("disk rm a --wait");
    wait_until("the revocation", || valid_names(&a) == "control.a disk2.a lb.a root.a");
    refuses(&mut a.nbdctl(&["disk", "rm", "a"]), 2, "disk list");
    refuses(&mut a.nbdctl(&["disk", "rm", "disk2.a"]), 3, "`nbdctl node remove a`");
    refuses(&mut a.nbdctl(&["invite", "machine", "a"]), 3, "--replace");
    let (output, _) = exits(&mut a.nbdctl(&["node", "ok-to-stop", "a"]), 3);
    assert!(output.starts_with(b"not ok to stop disk2.a"));

    a.stop();
    a.start_with_disks(&["init", "prod"], &[1, 2, 3]);
    assert_eq!([of_disks(&a, "node"), of_disks(&a, "zone")], ["disk2.a disk3.a", "rack rack"]);
    let before = a.pids();
    a.line("cluster restart --force --timeout=90s");
    assert!(before.len() == 4 && a.pids().iter().all(|pid| !before.contains(pid)));
    sample.check(&a);

    a.stop();
    exits(nbdctl().args(["leave", "--force", "--delete-data", "--dir"]).arg(&a.dir), 0);
    assert_eq!([1, 2, 3].map(|disk| a.disk(disk).exists()), [true, false, false]);
    assert_eq!(a.dir.read_dir().unwrap().count(), 0);
}

mod long {
    use std::path::PathBuf;
    use std::time::{Duration, Instant};

    use nbd_testkit::{noise, require_tools, without_settings};

    use super::*;
    use crate::setup::support::Client;
    use crate::setup::traffic::{Traffic, target};

    fn voters(machine: &Machine) -> String {
        let shard = machine.json(&["shard", "show", "0"]);
        let members = shard["members"].as_array().unwrap().iter();
        let mut nodes = Vec::from_iter(members.map(|it| it["node"].as_str().unwrap()));
        nodes.sort_unstable();
        nodes.join(" ")
    }

    #[test]
    fn three_machines_heal_a_lost_disk_and_remove_a_whole_machine() {
        let root = tempfile::tempdir().unwrap();
        let [a, b, mut c] = three_with_disks(root.path(), &[1, 2]);
        let client = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
        let (sample, traffic) = (Sample::store(&a), Traffic::start(&client, &a));
        a.line("cluster set --replace-after 1s");
        c.kill();
        let has_first = voters(&a).split(' ').any(|node| node == "c");
        let (lost, lost_node, spare) =
            if has_first { (1, "c", "disk2.c") } else { (2, "disk2.c", "c") };
        fs::remove_dir_all(c.disk(lost)).unwrap();
        c.start();
        wait_until("the repair", || {
            voters(&a).split(' ').any(|it| it == spare) && a.can(&["health"])
        });
        assert!(!c.disk(lost).exists(), "a repeated join has filled a missing disk");
        let (_, warnings) = exits(&mut a.nbdctl(&["health"]), 0);
        assert!(warnings.contains(&format!("`nbdctl disk rm {lost_node}`")), "{warnings}");
        b.line(&format!("disk rm {lost_node} --wait"));
        wait_for_health(&c);

        let mut d = Machine::for_disks(root.path(), "d", 2);
        refuses(&mut a.nbdctl(&["node", "remove", "b"]), 3, "cannot remove");
        assert!(!of_disks(&a, "leaving").contains("true"));
        d.start_with_disks(&["join", &a.token()], &[1, 2]);
        a.line("node remove b --wait");
        let is_of_b = |name: &str| name.rsplit('.').next() == Some("b");
        wait_until("the revocation", || !valid_names(&a).split(' ').any(is_of_b));
        traffic.stop();
        a.line("ca revoke me");
        a.line("ca rotate");
        wait_for_health(&a);
        sample.check(&c);
    }

    /// A FUSE file system without a server, on which each call waits until this is dropped.
    struct HungDisk {
        path: PathBuf,
        device: Option<fs::File>,
    }

    impl HungDisk {
        fn mount(path: &Path) -> Result<Self, String> {
            let device = fs::File::options().read(true).write(true).open("/dev/fuse");
            let device = device.map_err(|error| format!("needs /dev/fuse: {error}"))?;
            let mut mount = without_settings("mount");
            mount.args([
                "-i",
                "-c",
                "-t",
                "fuse",
                "-o",
                "fd=0,rootmode=40000,user_id=0,group_id=0",
            ]);
            let status = mount.arg("hung").arg(path).stdin(device.try_clone().unwrap()).status();
            if !status.is_ok_and(|status| status.success()) {
                return Err("needs root, to mount".to_owned());
            }
            Ok(Self { path: path.to_owned(), device: Some(device) })
        }
    }

    impl Drop for HungDisk {
        fn drop(&mut self) {
            drop(self.device.take());
            let _ = without_settings("umount").args(["-c", "--lazy"]).arg(&self.path).status();
        }
    }

    #[test]
    fn a_disk_that_hangs_stops_no_command_and_no_other_disk() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_with_disks(root.path(), &[1, 2]);
        let sample = Sample::store(&a);
        c.stop();
        let hung = match HungDisk::mount(&c.disk(1)) {
            Ok(hung) => hung,
            Err(missing) => return nbd_testkit::tools::skip(file!(), &missing),
        };
        let warning = format!("the disk of {} has not answered", hung.path.display());
        assert!(exits(&mut disk_add(&c, &c.disk(3)), 0).1.contains(&warning));
        assert!(exits(&mut disk_add(&c, &hung.path), 4).1.contains("umount --lazy"));
        c.start();
        sample.check(&c);
        wait_until("the other disks", || of_disks(&a, "state").ends_with("down up up"));
        c.kill();
        let mut leave = nbdctl();
        assert!(
            exits(leave.args(["leave", "--force", "--dir"]).arg(&c.dir), 0).1.contains(&warning)
        );
    }

    #[test]
    fn a_follower_on_the_second_disk_serves_the_reads_of_its_machine() {
        let root = tempfile::tempdir().unwrap();
        let (a, mut b) = (Machine::init(root.path(), "a"), Machine::for_disks(root.path(), "b", 2));
        b.variables.push(("NBD_MACHINE", "b"));
        b.start_with_disks(&["join", &a.token()], &[1, 2]);
        let _c = Machine::join(root.path(), "c", &a.token());
        a.wait_for_three_copies();
        a.line("disk rm b --wait");
        a.line("node drain b --wait");
        a.line("node uncordon b");
        assert_eq!(voters(&a), "a c disk2.b");
        a.line("volume create v --size=1MiB");
        let target = target(&b.dir.join("tls/root"), &b);
        let mut writer = target.connect("v@single:0123456789abcdef0123456789abcdef").unwrap();
        writer.write(0, &[7; 4096]).unwrap();
        wait_until("local reads", || {
            (0..4).for_each(|_| assert!(writer.read(0, 4096).unwrap() == [7; 4096]));
            a.json(&["session", "list"])[0]["attachment"]["local_reads"].as_u64() > Some(0)
        });
    }

    #[test]
    fn a_machine_returns_with_its_disks_in_any_order_and_changes_its_address() {
        let root = tempfile::tempdir().unwrap();
        let [a, mut b, mut c] = three_with_disks(root.path(), &[1, 2, 3]);
        let sample = Sample::store(&a);
        a.line("disk rm b --wait");
        wait_for_health(&a);
        for machine in [&mut b, &mut c] {
            machine.kill();
            fs::remove_dir_all(&machine.dir).unwrap();
        }
        let copy = c.disk(4);
        exits(
            without_settings("cp").args(["-r", "--sparse=always"]).args([c.disk(2), copy.clone()]),
            0,
        );
        let mut twice = c.command(&["join", &a.token()]);
        twice.args([c.disk(2), copy].map(|dir| format!("--data-dir={}", dir.display())));
        refuses(&mut twice, 3, "leave the old copy out");
        // A script may still name the disk that was removed.
        for (machine, disks) in [(&mut b, [3, 1, 2]), (&mut c, [2, 1, 3])] {
            let token = a.invite(&["machine", &machine.name, "--replace"]);
            machine.start_with_disks(&["join", &token], &disks);
        }
        wait_for_health(&a);
        let nodes = "a disk2.a disk3.a disk2.b disk3.b c disk2.c disk3.c";
        assert_eq!(of_disks(&a, "node"), nodes);
        wait_until("no certificate for b", || valid_names(&a).split(' ').all(|name| name != "b"));

        b.stop();
        b.host = "127.0.0.2";
        b.start_with(&["join"]);
        wait_until("the new address", || of_disks(&a, "grpc").matches("127.0.0.2").count() == 2);
        wait_for_health(&b);
        sample.check(&b);

        // Neither a removed disk nor a dead first one keeps the others from a new join.
        a.line("disk rm disk3.c --wait");
        wait_for_health(&c);
        c.stop();
        fs::remove_dir_all(c.disk(1)).unwrap();
        fs::write(c.disk(1), "no directory").unwrap();
        c.start_with(&["join", &a.invite(&["machine", "c", "--replace"])]);
        assert!(!c.errors().contains("keeps its certificates"));
        wait_until("the second disk", || of_disks(&c, "state").ends_with("down up"));
    }

    #[test]
    fn disk_add_can_be_repeated_after_each_write() {
        require_tools!("strace");
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_with_disks(root.path(), &[1]);
        for write in 1.. {
            c.stop();
            let (add, mut strace) = (disk_add(&c, &c.disk(2)), without_settings("strace"));
            strace
                .arg("--trace=/^rename")
                .arg(format!("--inject=/^rename:signal=KILL:when={write}"));
            strace.arg(add.get_program()).args(add.get_args()).envs(SMALL_NODE);
            if strace.output().unwrap().status.success() {
                return assert!(write > 8, "the command has only {write} writes");
            }
            assert!(exits(&mut disk_add(&c, &c.disk(2)), 0).0.starts_with(b"disk2.c "), "{write}");
            c.start();
            let count = |machine: &Machine| {
                let all = machine.json(&["ca", "list", "--all"]);
                let own = all.as_array().unwrap().iter().filter(|it| it["name"] == "disk2.c");
                own.filter(|it| it["revoked_at"].is_null()).count()
            };
            wait_until("the certificate in the record", || count(&a) > 0);
            assert_eq!(count(&a), 1, "write {write}");
            assert_eq!(of_disks(&a, "state"), "up up up up");
            a.line("disk rm disk2.c --wait");
            wait_until("the revocation", || count(&a) == 0 && count(&c) == 0);
            c.stop();
            c.start();
            fs::remove_dir_all(c.disk(2)).unwrap();
        }
    }

    #[test]
    fn a_new_copy_rate_applies_to_a_running_copy() {
        let root = tempfile::tempdir().unwrap();
        let mut a = Machine::for_disks(root.path(), "a", 2);
        a.start_with_disks(&["init", "prod"], &[1, 2]);
        let image = root.path().join("image");
        fs::write(&image, noise(1, 256 << 20)).unwrap();
        a.run(&["import", image.to_str().unwrap(), "large", "--create"]);
        refuses(&mut a.nbdctl(&["cluster", "set", "--copy-rate=1000"]), 64, "--copy-rate");
        assert!(a.line("cluster set --copy-rate 1MiB").contains("1MiB/s"));
        a.line("disk rm a");
        let copied = || {
            let all = a.json(&["operation", "list"]);
            all.as_array().unwrap().iter().find_map(|it| it["progress"]["done"].as_u64())
        };
        wait_until("the copy", || copied() > Some(0));
        let (began, first) = (Instant::now(), copied().unwrap());
        std::thread::sleep(Duration::from_secs(20));
        let (bytes, seconds) = (copied().unwrap() - first, began.elapsed().as_secs() + 1);
        // A copy asks for several MiB at a time.
        assert!(bytes <= (seconds + 16) << 20, "{bytes} bytes in {seconds} s");
        a.line("cluster set --copy-rate 0");
        wait_until("the end of the removal", || of_disks(&a, "node") == "disk2.a");
        assert!(began.elapsed() < Duration::from_secs(200), "the old rate still applies");
    }
}
