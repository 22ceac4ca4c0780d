//! Mounts at boot. Each has a file with its [`Plan`], and a unit that carries it out.
//!
//! The plan is written first and removed last, so `umount` finds what a killed command has left.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result};

use super::plan::Plan;
use super::point::shown;
use super::{require_kernel, unit};
use crate::api::open_tls;
use crate::commands::attach::warn;
use crate::commands::setup::{files, systemd};
use crate::failure::{CONFLICT, Failure};
use crate::{human, shell};

const PLANS: &str = "/etc/cinderblock/mounts";
const UNITS: &str = "/etc/systemd/system";

/// Enables and starts the unit of a mounted volume, and returns the unit's name.
pub(super) fn add(plan: &Plan) -> Result<String> {
    let name = unit::name(&plan.directory);
    let (plan_file, unit_file) = files_of(&name);
    let is_new = !plan_file.exists();
    let install = || -> Result<()> {
        let program = env::current_exe().context("locate the nbdctl executable")?;
        let mut nodes = files::names_in(&Path::new(UNITS).join("multi-user.target.wants"));
        nodes.retain(|name| name.starts_with("nbd-replica@"));
        files::create_directory(Path::new(PLANS), 0o700)?;
        files::write(&plan_file, &toml::to_string(plan)?, 0o600)?;
        files::write(&unit_file, &unit::text(plan, &plan_file, &program, &nodes), 0o644)?;
        systemd::enable(std::slice::from_ref(&name))
    };
    install().inspect_err(|_| {
        if is_new {
            // The first error explains more than a second one.
            let _ = remove(&plan.directory);
        }
    })?;
    Ok(format!("{name}.service"))
}

/// Also stops a unit that still waits for the cluster.
pub(super) fn remove(directory: &Path) -> Result<()> {
    let name = unit::name(directory);
    let (plan_file, unit_file) = files_of(&name);
    if unit_file.exists() {
        systemd::systemctl(&["disable", "--now"], &[name])?;
    }
    for path in [unit_file, plan_file] {
        match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.with_context(|| format!("cannot remove {}", path.display()))?,
        }
    }
    systemd::systemctl(&["daemon-reload"], &[])
}

/// All stored plans. A damaged one must not stop the commands for other directories.
pub(super) fn plans() -> Vec<Plan> {
    let names =
        files::names_in(Path::new(PLANS)).into_iter().filter(|name| name.ends_with(".toml"));
    let plans = names.map(|name| read(&Path::new(PLANS).join(name)));
    plans.filter_map(|it| it.inspect_err(|error| warn(&format!("{error:#}"))).ok()).collect()
}

/// What each mount at boot attaches.
pub(crate) fn targets() -> Vec<nbd_attach::Target> {
    plans().into_iter().map(|plan| plan.target).collect()
}

/// Fails if anything but `volume` is mounted at `directory` at boot. That mount may still wait.
pub(crate) fn refuse_other(directory: &Path, volume: Option<&str>) -> Result<(), Failure> {
    let is_other = |it: &Plan| it.directory == directory && Some(&*it.target.volume) != volume;
    let Some(other) = plans().into_iter().find(is_other) else { return Ok(()) };
    let (name, at) = (human::name(&other.target.volume), shown(directory));
    let umount = shell::nbdctl("umount", &[&*directory.to_string_lossy()]);
    Err(Failure::new(CONFLICT, format!("volume {name} is mounted at {at} at each boot"))
        .hint(format!("`{umount}` ends that")))
}

pub(crate) fn start(file: &Path) -> Result<(), Failure> {
    let plan = read(file)?;
    require_kernel()?;
    // This keeps the certificate and addresses current during the wait. The mount reports errors.
    let _tls = plan.target.tls.as_deref().map(open_tls);
    println!("{}", plan.describe(plan.mount_at_boot()?));
    Ok(())
}

pub(crate) fn stop(file: &Path) -> Result<(), Failure> {
    read(file)?.unmount()
}

fn read(file: &Path) -> Result<Plan> {
    let text = files::read(file)?.with_context(|| format!("{} is missing", file.display()))?;
    toml::from_str(text.trim_start_matches('\u{feff}'))
        .with_context(|| format!("{} is not valid", file.display()))
}

/// The plan and the unit.
fn files_of(name: &str) -> (PathBuf, PathBuf) {
    (format!("{PLANS}/{name}.toml").into(), format!("{UNITS}/{name}.service").into())
}
