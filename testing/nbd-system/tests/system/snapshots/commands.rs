//! `nbdctl volume clone`, `rollback` and `flatten`.

use nbd_testkit::{noise, wait_until};
use tempfile::TempDir;

use crate::up::managed::{fails, json, succeeds};
use crate::up::support::Up;

#[test]
fn a_volume_is_cloned_rolled_back_and_flattened() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    let read = |export| up.connect(export).read(0, 1 << 20).unwrap();
    let (monday, tuesday) = (noise(1, 1 << 20), noise(2, 1 << 20));
    succeeds(&up, "volume create db --size 64MiB");
    let mut client = up.connect("db");
    client.write(0, &monday).unwrap();
    succeeds(&up, "snapshot create db monday");
    client.write(0, &tuesday).unwrap();

    let printed = succeeds(&up, "volume clone db@monday test --label team=a");
    assert_eq!(printed, "test cloned from db@monday: 64MiB, on shard 0\n");
    let shown = succeeds(&up, "volume show test");
    assert!(
        shown.lines().any(|it| it.starts_with("Parent") && it.ends_with(" db@monday")),
        "{shown}"
    );
    for (command, code, text) in [
        ("volume clone db test", 3, "exists"),
        ("volume create test --label team=a", 3, "exists"),
        ("volume clone db@friday other", 2, "no snapshot \"friday\""),
        ("volume rollback db friday", 2, "no snapshot \"friday\""),
        ("volume rollback db monday", 3, "--force"),
        ("volume flatten other", 2, "no volume"),
    ] {
        let (found, printed) = fails(&up, command);
        assert!(found == Some(code) && printed.contains(text), "{command}: {found:?} {printed}");
    }

    let printed = succeeds(&up, "volume rollback db monday --force --key once");
    assert!(client.write(0, &[1; 512]).is_err());
    assert!(read("db") == monday);
    assert_eq!(json(&up, "volume rollback db monday --key once")["repeated"], true);
    let (_, undo) = printed.trim_end().split_once("\nTo undo it: nbdctl ").unwrap();
    succeeds(&up, &format!("{undo} --force"));
    assert!(read("db") == tuesday);

    assert_eq!(
        succeeds(&up, "volume flatten test"),
        "flatten-test done: the volume has no parent\n"
    );
    assert_eq!(json(&up, "volume flatten test --no-wait")["state"], "done");
    succeeds(&up, "volume rm db --with-snapshots --force");
    assert!(read("test") == monday);
    wait_until("the copy", || json(&up, "volume show test")["allocated"] == 1 << 20);
}
