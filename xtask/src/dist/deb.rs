//! The Debian package. Its own files are in `deploy/debian`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::tree::{Prefix, Tree, files_below};
use super::{Release, VERSION};
use crate::process;

/// The project has no mail address. `DEBFULLNAME` and `DEBEMAIL` name another maintainer.
const MAINTAINER: (&str, &str) = ("Cinderblock maintainers", "maintainers@cinderblock.invalid");

/// The files of the package in `/etc`, after their names in `deploy/debian`.
const SETTINGS: [(&str, &str); 2] = [
    ("libvirt-qemu.apparmor", "etc/apparmor.d/abstractions/libvirt-qemu.d/cinderblock"),
    ("needrestart.conf", "etc/needrestart/conf.d/cinderblock.conf"),
];

const CHANGELOG: &str = "usr/share/doc/cinderblock/changelog";

/// Returns the package, and its installed size in bytes.
pub(super) fn make(release: &Release<'_>, output: &Path) -> anyhow::Result<(PathBuf, u64)> {
    let (tree, debian) = (Tree::new()?, release.root.join("deploy/debian"));
    tree.install(release, "usr", Prefix::System)?;
    tree.copy(&debian.join("copyright"), "usr/share/doc/cinderblock/copyright")?;
    tree.copy(&debian.join("lintian-overrides"), "usr/share/lintian/overrides/cinderblock")?;
    SETTINGS.iter().try_for_each(|(from, to)| tree.copy(&debian.join(from), to))?;
    tree.write(CHANGELOG, changelog(release)?)?;
    let mut gzip = Command::new("gzip");
    gzip.current_dir(tree.path()).args(["-9", "--no-name", "--recursive"]);
    process::output(gzip.args(["usr/share/man", CHANGELOG]))?;

    let (mut names, mut kib) = (Vec::new(), 0);
    for file in files_below(tree.path())? {
        kib += fs::metadata(&file)?.len().div_ceil(1024);
        names.push(file.strip_prefix(tree.path())?.to_owned());
    }
    // dpkg keeps the checksums of configuration files elsewhere.
    names.retain(|name| !name.starts_with("etc"));
    let sums = process::output(Command::new("md5sum").current_dir(tree.path()).args(names))?;
    tree.write("DEBIAN/md5sums", sums)?;
    tree.write("DEBIAN/conffiles", SETTINGS.map(|(_, path)| format!("/{path}\n")).concat())?;
    tree.write("DEBIAN/control", control(release, &debian.join("control"), kib)?)?;
    for script in ["postinst", "prerm", "postrm"] {
        tree.copy_executable(&debian.join(script), &format!("DEBIAN/{script}"))?;
    }

    let deb = output.join(format!("cinderblock_{VERSION}_{}.deb", release.program.architecture));
    let mut build = Command::new("dpkg-deb");
    build.env("SOURCE_DATE_EPOCH", release.time.to_string());
    // Ubuntu's default is zstd, which Debian 11 cannot unpack.
    process::run(build.args(["--root-owner-group", "-Zxz", "--build"]).arg(tree.path()).arg(&deb))?;
    Ok((deb, kib * 1024))
}

fn control(release: &Release<'_>, template: &Path, kib: u64) -> anyhow::Result<String> {
    let template = fs::read_to_string(template).context("read deploy/debian/control")?;
    let libraries = if release.program.is_static { "" } else { "libc6, libgcc-s1, " };
    Ok(template
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", release.program.architecture)
        .replace("@MAINTAINER@", &maintainer())
        .replace("@KIB@", &kib.to_string())
        .replace("@LIBRARIES@", libraries))
}

/// Debian requires a changelog. The history is in git, so one entry suffices.
fn changelog(release: &Release<'_>) -> anyhow::Result<String> {
    let mut date = Command::new("date");
    date.args(["--utc", "--rfc-email", &format!("--date=@{}", release.time)]);
    let date = String::from_utf8(process::output(&mut date)?)?;
    Ok(format!(
        "cinderblock ({VERSION}) unstable; urgency=medium\n\n  \
         * Release {VERSION}. `nbdctl --version` prints the commit.\n\n -- {}  {date}",
        maintainer()
    ))
}

fn maintainer() -> String {
    let get = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    format!("{} <{}>", get("DEBFULLNAME", MAINTAINER.0), get("DEBEMAIL", MAINTAINER.1))
}
