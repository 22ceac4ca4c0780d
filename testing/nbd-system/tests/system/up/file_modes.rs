//! The modes and owners of new and replaced files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nbd_testkit::{nbdctl, noise, require_tools};
use tempfile::TempDir;

use crate::up::backup::Site;
use crate::up::support::{Up, exits};

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

/// Checks that `replace` puts a new file at `path`, with the mode and owner of the old one.
#[track_caller]
fn assert_keeps_rights(path: &Path, mode: u32, replace: impl FnOnce()) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    if rustix::process::geteuid().is_root() {
        chown(path, Some(1234), Some(5678)).unwrap();
    }
    let old = fs::File::open(path).unwrap();
    replace();
    let (old, new) = (old.metadata().unwrap(), path.metadata().unwrap());
    assert_ne!(new.ino(), old.ino());
    assert_eq!((new.mode(), new.uid(), new.gid()), (old.mode(), old.uid(), old.gid()));
}

#[test]
fn an_export_keeps_the_rights_of_the_file_that_it_replaces() {
    require_tools!["qemu-img", "qemu-nbd"];
    let site = Site::start("--shards=1");
    site.create("v", 8 << 20, &[], &noise(1, 8 << 20));
    fs::write(site.path("image"), "").unwrap();
    for (format, old_mode) in [("raw", 0o600), ("qcow2", 0o660), ("vmdk", 0o440)] {
        assert_keeps_rights(&site.path("image"), old_mode, || {
            let line = format!("export v image --overwrite --format={format}");
            site.interrupt(&line);
            assert_eq!(mode(&site.path("image.part")), 0o600, "{format}");
            site.copy(&line, 0, &[]);
        });
    }
}

#[test]
fn data_is_private_and_replaced_settings_keep_their_rights() {
    let directory = TempDir::new().unwrap();
    let [usual, parent, data] = ["usual", "a", "a/b"].map(|name| directory.path().join(name));
    fs::create_dir(&usual).unwrap();
    drop(Up::start(&data, &["--replicas=1"]));
    assert_eq!(mode(&parent), mode(&usual));
    let modes = ["", "nbd-1-1", "nbd-1-1/data", "sealing.key"].map(|name| mode(&data.join(name)));
    assert_eq!(modes, [0o700, 0o700, 0o600, 0o600]);

    let grow = || drop(Up::start(&data, &["--replicas=2"]));
    assert_keeps_rights(&data.join("cluster.toml"), 0o640, grow);
    let ca = |words: &[&str]| drop(exits(nbdctl().arg("ca").args(words).current_dir(&data), 0));
    ca(&["issue", "client", "me"]);
    assert_keeps_rights(&data.join("tls/me/client-key.pem"), 0o640, || ca(&["renew", "me"]));
}
