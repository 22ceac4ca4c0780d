//! Installs this program, its units and its user in `/usr/local`, if no package has done so.
//!
//! The record names all files before the first one is written. So a killed run can be completed or
//! undone, and no file of a package or of the operator is ever replaced or deleted.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use nbd_sys::whole_file::{self, Options, Rights};
use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::{files, systemd};
use crate::commands::program::Service;
use crate::commands::up::print_err;
use crate::failure::{CONFLICT, Failure};

const PREFIX: &str = "/usr/local";
const LIBRARY: &str = "/usr/local/lib";
const PROGRAM: &str = "/usr/local/bin/nbdctl";
const RECORD: &str = "/usr/local/lib/cinderblock-installed.toml";
const SYSUSERS: &str = "/usr/local/lib/sysusers.d/cinderblock.conf";
const TMPFILES: &str = "/usr/local/lib/tmpfiles.d/cinderblock.conf";

/// This program, even if its file has been replaced.
const RUNNING: &str = "/proc/self/exe";

const HEADER: &str =
    "# `nbdctl init` or `nbdctl join` installed these. `nbdctl leave` removes them.\n";

/// The name and the text of a file in `deploy/systemd`.
macro_rules! deployed {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../../../deploy/systemd/", $name)))
    };
}

/// All units, in an order in which they can stop: each comes before those that it uses.
pub(super) const UNITS: [(&str, &str); 13] = [
    deployed!("nbd-backup.timer"),
    deployed!("nbd-backup.service"),
    deployed!("nbd-mirror@.service"),
    deployed!("nbd-volume@.service"),
    deployed!("nbd-docker.service"),
    deployed!("nbd-attach.service"),
    deployed!("nbd-socket.socket"),
    deployed!("nbd-socket.service"),
    deployed!("nbd-balance.service"),
    deployed!("nbd-lb-takeover.service"),
    deployed!("nbd-lb.service"),
    deployed!("nbd-control.service"),
    deployed!("nbd-replica@.service"),
];

/// What this program installs. It is empty with a package, and with `--dir`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Installation {
    files: Vec<PathBuf>,
    has_user: bool,
}

enum Content {
    Program,
    /// Gives the program the name of a service.
    Link,
    Text(String),
}

impl Installation {
    /// Finds out what is missing, and changes nothing.
    pub(super) fn plan(layout: &Layout) -> Result<Self, Failure> {
        if !layout.uses_systemd() {
            return Ok(Self::default());
        }
        let mut recorded = Self::recorded(layout)?;
        if !recorded.files.is_empty() {
            // A later release can have further units and links.
            let paths = contents().map(|(path, _)| path);
            let new = paths.filter(|path| is_free(path) && !recorded.files.contains(path));
            let new = Vec::from_iter(new);
            recorded.files.extend(new);
            return Ok(recorded);
        }
        let lacks_user = layout.account().is_err();
        if systemd::has_units()? {
            if lacks_user || !layout.config.exists() {
                let problem = "the user cinderblock or /etc/cinderblock is missing";
                let remedy = "run `systemd-sysusers; systemd-tmpfiles --create`, or ";
                return Err(systemd::refusal(problem, remedy));
            }
            return Ok(Self::default());
        }
        if let Err(error) = rustix::fs::access(PREFIX, Access::WRITE_OK) {
            let problem = format!("cannot install the services in {PREFIX}: {error}");
            return Err(systemd::refusal(&problem, "install the package, or "));
        }
        let mut files = Vec::new();
        for (path, content) in contents() {
            if is_free(&path) {
                files.push(path);
            } else if !content.is_at(&path) {
                let message = format!("{} is not from this program", path.display());
                return Err(Failure::new(CONFLICT, message)
                    .hint("move that file away, or install the package"));
            }
        }
        Ok(Self { files, has_user: lacks_user })
    }

    /// What an earlier run has installed, or has begun to install.
    pub(super) fn recorded(layout: &Layout) -> Result<Self> {
        let text = if layout.uses_systemd() { files::read(Path::new(RECORD))? } else { None };
        let parsed = text.map_or_else(|| Ok(Self::default()), |text| toml::from_str(&text));
        parsed.with_context(|| format!("{RECORD} is damaged"))
    }

    /// Writes the missing files, and creates the user and its directories.
    pub(super) fn complete(&self) -> Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        let record = Content::Text(format!("{HEADER}{}", toml::to_string(self)?));
        if !record.is_at(Path::new(RECORD)) {
            record.write(Path::new(RECORD))?;
            print_err(&format!("Installing nbdctl and its units in {PREFIX}."));
        }
        // The units follow an upgrade of the installed program, but no other copy may change them.
        let updates = Content::Program.is_at(Path::new(PROGRAM));
        for (path, content) in contents().filter(|(path, _)| self.files.contains(path)) {
            if !path.exists() || (updates && !content.is_at(&path)) {
                content.write(&path).with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        systemd::run("systemd-sysusers", &[SYSUSERS])?;
        systemd::run("systemd-tmpfiles", &["--create", TMPFILES])?;
        systemd::systemctl(&["daemon-reload"], &[])
    }

    /// Deletes the user and the groups, if this installation has created them.
    pub(super) fn remove_user(&self, layout: &Layout) -> Result<()> {
        if !self.has_user {
            return Ok(());
        }
        // A later group can get the same number, and the directory may still have keys.
        chown(&layout.config, None, Some(0))
            .with_context(|| format!("cannot set the owner of {}", layout.config.display()))?;
        if systemd::account().is_ok()
            && let Err(error) = systemd::run("userdel", &[systemd::USER])
        {
            print_err(&format!("warning: the user {} stays: {error:#}", systemd::USER));
        }
        // On most systems, `userdel` has deleted the group too.
        for group in [systemd::USER, nbd_socket::GROUP] {
            let _ = systemd::run("groupdel", &[group]);
        }
        Ok(())
    }

    /// The program is last, so that it can repeat an interrupted run.
    pub(super) fn remove_files(&self, layout: &Layout) -> Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        let (program, others): (Vec<_>, Vec<_>) = self.files.iter().partition(|it| *it == PROGRAM);
        for path in others {
            files::remove(path)?;
            let parents = path.ancestors().skip(1);
            for parent in parents.take_while(|it| it.starts_with(LIBRARY) && *it != LIBRARY) {
                files::remove_if_empty(parent);
            }
        }
        files::remove_if_empty(&layout.state);
        files::remove_if_empty(&layout.config);
        systemd::systemctl(&["daemon-reload"], &[])?;
        program.into_iter().try_for_each(|path| files::remove(path))?;
        files::remove(Path::new(RECORD))
    }
}

impl Content {
    fn is_at(&self, path: &Path) -> bool {
        match self {
            Self::Program => {
                let size = |path: &Path| fs::metadata(path).ok().map(|it| it.size());
                size(path) == size(Path::new(RUNNING))
                    && fs::read(path).is_ok_and(|it| fs::read(RUNNING).is_ok_and(|own| it == own))
            }
            Self::Link => fs::read_link(path).is_ok_and(|it| it == Path::new("nbdctl")),
            Self::Text(text) => fs::read_to_string(path).is_ok_and(|it| it == *text),
        }
    }

    fn write(&self, path: &Path) -> Result<()> {
        files::create_directory(path.parent().context("the path has no parent")?, 0o755)?;
        match self {
            Self::Program => {
                let options = Options::replacing_alone(Rights::OfDirectoryGroup(0o755));
                whole_file::write(path, &fs::read(RUNNING)?, options)?;
            }
            Self::Link => {
                files::remove(path)?;
                symlink("nbdctl", path).and_then(|()| files::sync_parent(path))?;
            }
            Self::Text(text) => files::write(path, text, 0o644)?,
        }
        Ok(())
    }
}

fn is_free(path: &Path) -> bool {
    !path.is_symlink() && !path.exists()
}

/// The files are where the archive would put them. The program is first.
fn contents() -> impl Iterator<Item = (PathBuf, Content)> {
    let services = Service::value_variants().iter();
    let links = services.map(|it| (Path::new(PROGRAM).with_file_name(it.name()), Content::Link));
    let units = UNITS.map(|(name, text)| {
        let text = text.replace("=/usr/bin/nbd", &format!("={PREFIX}/bin/nbd"));
        (Path::new(LIBRARY).join("systemd/system").join(name), Content::Text(text))
    });
    let account = [
        (SYSUSERS, deployed!("cinderblock.sysusers")),
        (TMPFILES, deployed!("cinderblock.tmpfiles")),
    ];
    let account = account.map(|(path, (_, text))| (path.into(), Content::Text(text.to_owned())));
    [(PROGRAM.into(), Content::Program)].into_iter().chain(links).chain(units).chain(account)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_units_are_installed_and_run_the_installed_program() {
        let mut deployed = files::names_in(&nbd_testkit::checkout().join("deploy/systemd"));
        deployed.retain(|name| name.starts_with("nbd-"));
        let mut listed = UNITS.map(|(name, _)| name);
        listed.sort_unstable();
        assert_eq!(deployed, listed);
        for (path, content) in contents() {
            let is_stale = matches!(content, Content::Text(text) if text.contains("/usr/bin/nbd"));
            assert!(path.starts_with(PREFIX) && !is_stale, "{}", path.display());
        }
    }
}
