//! Commands in the forms of `rbd`, Longhorn and Docker.

use tempfile::TempDir;

use super::assert_refused;
use crate::up::managed::{fails, json, succeeds};
use crate::up::support::{Up, exits};

#[test]
fn forms_of_other_tools_work_or_name_the_command() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    let nbd = format!("--nbd=127.0.0.1:{}", up.nbd);
    let state = format!("--state-dir={}", directory.path().join("devices").display());
    for (command, text) in [
        ("volume create v 2M", "v created: 2MiB"),
        ("volume snapshot create v s", "v@s created"),
        ("snapshot show v s", "v@s, read-only"),
        ("snap rollback v@s", "v rolled back to s"),
        ("volume rollback v@s", "v rolled back to s"),
        ("volume rollback v v@s", "v rolled back to s"),
        ("snapshot clone v@s a", "a cloned from v@s"),
        ("volume create b --from v@s", "b cloned from v@s"),
        ("volume label b k=v", "its labels: k=v"),
        (&format!("volume export v - {nbd}"), "\0\0\0"),
        (&format!("volume attach v --print {nbd}"), "-name v"),
        (&format!("device list {state} --format json"), "["),
        ("cluster status", "3 volumes"),
    ] {
        let printed = succeeds(&up, command);
        assert!(printed.contains(text), "{command}: {printed}");
    }
    assert_eq!(succeeds(&up, "volume ls -q --filter label=k=v"), "b\n");
    for (command, text) in [
        ("cp v c", "`nbdctl volume clone v c`"),
        ("snapshot restore v s", "`nbdctl volume rollback v@s`"),
        ("snapshot restore v@s c", "`nbdctl volume clone v@s c`"),
        ("volume detach v", "`nbdctl detach --volume v`"),
        ("snapshot rm v", "`nbdctl snapshot purge v`"),
        ("snapshot clone v s", "VOLUME@NAME"),
        ("volume create c 1G --from v", "cannot be used with"),
        ("volume ls --filter name=v", "--prefix"),
    ] {
        assert_refused(&up, command, 64, text);
    }
    assert!(!fails(&up, "complete").1.contains("complete-names"));
    for (size, warns) in [("8192", true), ("8192B", false), ("1048576", false)] {
        let (_, errors) = exits(&mut up.nbdctl(&["create", size, "--size", size]), 0);
        assert_eq!(errors.contains("has no unit"), warns, "{size}: {errors}");
    }
}

#[test]
fn a_purge_deletes_the_unused_snapshots_of_one_volume() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    succeeds(&up, "volume create v");
    for name in ["a", "b", "c", "d"] {
        succeeds(&up, &format!("snapshot create v {name}"));
    }
    succeeds(&up, "volume clone v@a w");
    succeeds(&up, "snapshot create w a");
    assert_refused(&up, "snapshot rm v@b c", 64, "VOLUME@NAME");
    assert_eq!(succeeds(&up, "snapshot rm v b c"), "v@b deleted\nv@c deleted\n");
    assert_refused(&up, "snapshot purge v", 3, "v@a: clones need");
    assert_eq!(succeeds(&up, "snapshot list -q"), "v@a\nw@a\n");
    assert_eq!(succeeds(&up, "snapshot purge v --when-unused"), "v@a deleted\n");
    assert_eq!(succeeds(&up, "snapshot purge v"), "v has no snapshots\n");
    assert_eq!(json(&up, "volume show w")["snapshots"]["count"], 1);
}
