//! The input that `mount` and `repo mount` refuse, before they need root or a cluster.

use std::fs;

use crate::support::{nbdctl, run};

#[test]
fn bad_input_for_a_mount_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    for (line, code, text) in [
        ("mount db . --size=1GiB", 3, "is not empty"),
        ("mount db file", 64, "Not a directory"),
        ("mount db a\nb", 64, "control characters"),
        ("mount db new --size=1MiB", 64, "at least 16MiB"),
        ("mount db new --size=64MiB --type=xfs", 64, "at least 301MiB"),
        ("mount db new --type=zfs", 64, "use ext4 or xfs"),
        ("mount db new --size=1GiB --options=noatime,ro", 64, "remove --size"),
        ("mount db@monday new --size=1GiB", 64, "remove --size"),
        ("repo mount repo db .", 3, "is not empty"),
        ("repo mount repo db new --options=rw", 64, "read-only"),
        ("repo mount repo db new --at=2027-01-03", 2, "no repository"),
    ] {
        let words: Vec<_> = line.split(' ').collect();
        run(nbdctl(&words).current_dir(directory.path())).fails(code, &[text]);
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}
