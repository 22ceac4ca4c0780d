//! The files of the machines: what the package installs, and a minimal system around it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

const SERVICES: [&str; 5] = ["nbd-replica", "nbd-lb", "nbd-control", "nbd-attach", "nbd-socket"];

/// The only units of the host that the machines have, if the host has them.
const HOST_UNITS: [&str; 3] =
    ["systemd-journald.service", "systemd-journald.socket", "keepalived.service"];

/// Where the machines find the package's installation script.
const POSTINST: &str = "usr/share/cinderblock/postinst";

/// Stands in for the operator at the keyboard. A scenario prepares the result of each edit.
const EDITOR: &str =
    "#!/bin/sh\nset -e\ncat \"/edits/${1##*/}\" > \"$1\"\nrm \"/edits/${1##*/}\"\n";

/// Each machine sees `directory/usr` on top of the host's `/usr`, and only `directory/units`.
pub(super) fn create(directory: &Path, program: &Path) {
    if program.extension().is_some_and(|extension| extension == "deb") {
        unpack(directory, program);
    } else {
        assemble(directory, program);
    }
    write(&directory.join("boot.sh"), include_str!("boot.sh"));
    let bin = directory.join("usr/bin");
    write(&bin.join("editor"), EDITOR);
    set_mode(&bin.join("editor"), 0o755);

    let units = directory.join("units");
    for target in ["basic", "multi-user", "network-online"] {
        write(&units.join(format!("{target}.target")), "[Unit]\nWants=sysinit.target\n");
    }
    write(&units.join("sysinit.target"), "[Unit]\nWants=systemd-journald.service\n");
    for unit in HOST_UNITS {
        let path = Path::new("/usr/lib/systemd/system").join(unit);
        if path.exists() {
            copy(&path, &units.join(unit));
        }
    }
}

/// Takes the files of a Debian package. dpkg cannot install them, because `/usr` is read-only.
fn unpack(directory: &Path, deb: &Path) {
    let status = Command::new("dpkg-deb").arg("--raw-extract").args([deb, directory]).status();
    assert!(status.expect("start dpkg-deb").success(), "cannot unpack {}", deb.display());
    fs::rename(directory.join("usr/lib/systemd/system"), directory.join("units"))
        .expect("move the units");
    copy(&directory.join("DEBIAN/postinst"), &directory.join(POSTINST));
}

/// Takes the same files from the checkout, which saves the time to compress a package.
fn assemble(directory: &Path, program: &Path) {
    let bin = directory.join("usr/bin");
    create_directory(&bin);
    fs::copy(program, bin.join("nbdctl")).expect("copy nbdctl");
    set_mode(&bin.join("nbdctl"), 0o755);
    for service in SERVICES {
        symlink("nbdctl", bin.join(service)).expect("link a service");
    }
    let (units, deploy) = (directory.join("units"), super::checkout().join("deploy/systemd"));
    copy(&deploy.join("../debian/postinst"), &directory.join(POSTINST));
    let example = directory.join("usr/share/cinderblock/keepalived.conf");
    copy(&deploy.join("../keepalived/keepalived.conf"), &example);
    for entry in fs::read_dir(&deploy).expect("list deploy/systemd") {
        let name = entry.expect("list deploy/systemd").file_name();
        let name = name.to_str().expect("a name in UTF-8");
        let target = match name.rsplit_once('.') {
            Some((_, "service" | "socket" | "timer")) => units.join(name),
            Some((stem, kind @ ("sysusers" | "tmpfiles"))) => {
                directory.join(format!("usr/lib/{kind}.d/{stem}.conf"))
            }
            _ => directory.join("usr/share/cinderblock").join(name),
        };
        copy(&deploy.join(name), &target);
    }
}

/// Creates the root directory of a new machine.
pub(super) fn create_root(root: &Path) {
    let directories =
        "dev disks edits host mnt/backups proc root run srv sys tmp usr var/lib var/log var/tmp";
    for directory in directories.split(' ') {
        create_directory(&root.join(directory));
    }
    for link in ["bin", "sbin", "lib", "lib64"] {
        symlink(format!("usr/{link}"), root.join(link)).expect("link a directory");
    }
    write(&root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\n");
    write(&root.join("etc/group"), "root:x:0:\n");
    write(&root.join("etc/machine-id"), &format!("{:032x}\n", rand::random::<u128>()));
    write(&root.join("etc/mount-disks"), "");
}

/// Writes a file that all users may read, whatever the umask is.
pub(super) fn write(path: &Path, text: &str) {
    create_directory(path.parent().expect("a file is in a directory"));
    fs::write(path, text).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
    set_mode(path, 0o644);
}

fn copy(from: &Path, to: &Path) {
    let text = fs::read_to_string(from);
    write(to, &text.unwrap_or_else(|error| panic!("read {}: {error}", from.display())));
}

pub(super) fn create_directory(path: &Path) {
    if !path.exists() {
        create_directory(path.parent().expect("the root directory exists"));
        fs::create_dir(path).unwrap_or_else(|error| panic!("create {}: {error}", path.display()));
        set_mode(path, 0o755);
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("set permissions");
}
