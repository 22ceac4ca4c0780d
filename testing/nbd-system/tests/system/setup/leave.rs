//! `nbdctl leave` undoes a setup, and deletes nothing that is still needed.

use std::fs;
use std::path::Path;
use std::process::Command;

use nbd_testkit::nbdctl;

use super::bad_input::refuses;
use super::support::{Client, Machine, Member};
use crate::up::support::exits;

fn leave(member: &impl Member, flags: &[&str]) -> Command {
    let mut command = nbdctl();
    command.arg("leave").args(flags).arg("--dir").arg(member.dir());
    command
}

#[track_caller]
fn leaves(member: &impl Member, flags: &[&str]) -> String {
    String::from_utf8(exits(&mut leave(member, flags), 0).0).unwrap()
}

fn names_in(dir: &Path) -> Vec<String> {
    let names = dir.read_dir().unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names
}

#[test]
fn a_client_becomes_a_machine_and_the_last_machine_keeps_its_data() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "vol1", "--size=1MiB"]);
    let client = Client::join(root.path(), "b", &a.invite(&["admin", "b", "--project=shop"]));
    let (mut b, token) = (Machine::new(root.path(), "b"), a.invite(&["machine"]));
    refuses(&mut b.command(&["join", &token]), 3, "nbdctl leave");
    assert!(leaves(&client, &[]).contains("nbdctl ca revoke b"));
    assert_eq!(names_in(&client.dir), [""; 0]);
    a.run(&["ca", "revoke", "b"]);
    b.start_with(&["join", &token]);
    assert!(a.errors().contains("/api/v1/invitations"), "the audit log is missing");

    refuses(&mut leave(&a, &["--force"]), 3, "runs in");
    a.stop();
    fs::write(a.dir.join("backup.key"), "precious").unwrap();
    let before = names_in(&a.dir);
    refuses(&mut leave(&a, &["--delete-data"]), 3, "nbdctl node remove a");
    assert_eq!(names_in(&a.dir), before);
    assert!(leaves(&a, &["--force"]).contains("Its data stays in"));
    assert!(leaves(&a, &[]).contains("no setup to undo"));
    refuses(&mut leave(&a, &["--force", "--delete-data"]), 3, "empty that directory");
    assert_eq!(names_in(&a.dir), ["a", "backup.key"]);
    let listed = exits(nbdctl().args(["volume", "list", "--data-dir"]).arg(a.dir.join("a")), 0).0;
    assert!(String::from_utf8(listed).unwrap().contains("vol1"));
}

#[test]
fn a_trial_starts_over_and_only_its_own_data_is_deleted() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    a.stop();
    refuses(&mut a.command(&["init", "test"]), 3, "nbdctl leave");
    refuses(&mut leave(&a, &["--delete-data"]), 3, "the only machine");

    let (data, unmounted) = (a.dir.join("a"), root.path().join("disk"));
    fs::rename(&data, &unmounted).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("photos"), "").unwrap();
    refuses(&mut leave(&a, &["--delete-data", "--force"]), 3, "does not have the data of node a");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&unmounted, &data).unwrap();

    leaves(&a, &["--delete-data", "--force"]);
    assert_eq!(names_in(&a.dir), [""; 0]);
    a.start_with(&["init", "test"]);
}

// Bug: a revocation counted as a removal, although a shard may have its only copy there.
#[test]
fn a_revoked_machine_keeps_its_data() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    let mut b = Machine::join(root.path(), "b", &a.token());
    b.stop();
    a.run(&["ca", "revoke", "b"]);
    refuses(&mut leave(&b, &["--delete-data"]), 3, "may still need its data");

    // No command can delete this as a file, so the first one stops halfway.
    let obstacle = b.dir.join("nbdctl.token");
    fs::create_dir(&obstacle).unwrap();
    assert!(!leave(&b, &[]).output().unwrap().status.success());
    fs::remove_dir(obstacle).unwrap();
    refuses(&mut leave(&b, &["--delete-data"]), 3, "was to keep the data");
    leaves(&b, &[]);
    assert!(b.dir.join("b/identity").exists());
}

#[test]
fn a_setup_with_files_stays() {
    let root = tempfile::tempdir().unwrap();
    let client = Client { dir: root.path().to_owned() };
    fs::write(client.dir.join("nbdctl.toml"), "").unwrap();
    refuses(&mut leave(&client, &["--force"]), 3, "is not from");
    assert_eq!(names_in(&client.dir), ["nbdctl.toml"]);
}

mod long {
    use nbd_testkit::{require_tools, wait_until, without_settings};

    use super::*;
    use crate::setup::support::three_machines;

    // Bug: the refused join used the invitation, and took the name.
    #[test]
    fn a_machine_that_was_off_at_its_removal_leaves_and_joins_again() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, _c] = three_machines(root.path());
        let mut d = Machine::join(root.path(), "d", &a.token());
        d.kill();
        refuses(&mut leave(&d, &[]), 3, "may still need d");
        a.run(&["node", "remove", "d", "--wait"]);
        let is_revoked = || {
            let all = a.json(&["ca", "list"]);
            let mut own = all.as_array().unwrap().iter().filter(|it| it["name"] == "d");
            own.all(|it| it["revoked_at"].is_string())
        };
        wait_until("the revocation", is_revoked);

        let token = a.invite(&["machine", "--uses=1"]);
        refuses(&mut d.command(&["join", &token]), 3, "nbdctl leave --delete-data --force");
        assert!(is_revoked());
        leaves(&d, &["--delete-data", "--force"]);
        assert_eq!(names_in(&d.dir), [""; 0]);
        d.start_with(&["join", &token]);
        a.run(&["node", "show", "d"]);
    }

    #[test]
    fn leave_can_be_repeated_after_each_deletion() {
        require_tools!("strace", "cp");
        let root = tempfile::tempdir().unwrap();
        let (mut a, saved) = (Machine::init(root.path(), "a"), root.path().join("saved"));
        a.stop();
        fs::rename(&a.dir, &saved).unwrap();
        let (flags, mut kills) = (["--delete-data", "--force"], 0);
        // strace counts each system call by itself.
        for calls in ["/^rename", "?unlink", "unlinkat"] {
            for count in 1.. {
                exits(Command::new("cp").arg("-aT").arg(&saved).arg(&a.dir), 0);
                let (command, mut strace) = (leave(&a, &flags), without_settings("strace"));
                strace.arg(format!("--trace={calls}"));
                strace.arg(format!("--inject={calls}:signal=KILL:when={count}"));
                let output = strace.arg(command.get_program()).args(command.get_args()).output();
                if output.unwrap().status.success() {
                    break;
                }
                kills += 1;
                if a.dir.join("leaving.toml").exists() {
                    refuses(&mut a.command(&["init", "prod"]), 3, "repeat `nbdctl leave`");
                }
                leaves(&a, &flags);
                // An empty data directory is all that a kill may leave.
                let _ = fs::remove_dir(a.dir.join("a"));
                assert_eq!(names_in(&a.dir), [""; 0], "{calls} {count}");
            }
        }
        assert!(kills > 30, "{kills}");
    }
}
