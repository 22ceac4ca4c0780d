//! Adapts the units to this machine, and starts and stops them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nbd_api_client::SERVER_ENV;

use super::files::{self, Account};
use super::hung_disk::unless_hung;
use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use crate::commands::up::print_err;
use crate::failure::Failure;

pub(super) const USER: &str = "cinderblock";

const BALANCER: &str = "nbd-lb";
const CONTROL: &str = "nbd-control";

const UNITS: &str = "/etc/systemd/system";

/// Where `systemctl enable` links the units.
const WANTS: [&str; 3] = ["multi-user.target.wants", "sockets.target.wants", "timers.target.wants"];

/// The name sorts before `override.conf`, so `systemctl edit` has the last word.
const DROP_IN: &str = "10-setup.conf";

pub(crate) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Fails unless this process can start and stop units.
pub(super) fn check_usable() -> Result<(), Failure> {
    if !is_running() {
        return Err(refusal("systemd does not run on this machine", ""));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(refusal("only root can set up the services", "use sudo, or "));
    }
    Ok(())
}

/// `remedy` precedes the advice to do without systemd.
pub(super) fn refusal(problem: &str, remedy: &str) -> Failure {
    Failure::usage(problem).hint(format!("{remedy}add --dir DIR to keep all files there"))
}

/// The account of the services.
pub(super) fn account() -> Result<Account> {
    // A static program cannot load the system's name services.
    let (user, group) = (run("id", &["-u", USER])?, run("id", &["-g", USER])?);
    Ok(Account { user: user.parse()?, group: group.parse()? })
}

pub(super) fn has_units() -> Result<bool> {
    let state = run("systemctl", &["show", "--value", "--property=LoadState", "nbd-lb.service"])?;
    Ok(state != "not-found")
}

/// The full names of the units that begin with `nbd-`, and that run, have failed or are enabled.
pub(super) fn used_units() -> Result<BTreeSet<String>> {
    let listed = run("systemctl", &["list-units", "--plain", "--no-legend", "--full", "nbd-*"])?;
    let started = listed.lines().filter_map(|line| line.split_whitespace().next());
    let enabled = WANTS.iter().flat_map(|wants| files::names_in(&Path::new(UNITS).join(wants)));
    Ok(started.map(str::to_owned).chain(enabled).filter(|it| it.starts_with("nbd-")).collect())
}

/// Stops the unit with this full name, and keeps it from starting at boot.
pub(super) fn disable(unit: &str) -> Result<()> {
    // `systemctl disable` needs the unit's file, which the removal of a package deletes.
    for wants in WANTS {
        files::remove(&Path::new(UNITS).join(wants).join(unit))?;
    }
    if is_active(unit)? {
        run("systemctl", &["stop", unit])?;
    }
    // This fails for a unit that has not failed, because systemd has then forgotten it.
    let _ = run("systemctl", &["reset-failed", unit]);
    Ok(())
}

/// Whether the unit runs, or is about to start or to stop.
pub(super) fn is_active(unit: &str) -> Result<bool> {
    let state = run("systemctl", &["show", "--value", "--property=ActiveState", unit])?;
    Ok(!matches!(state.as_str(), "inactive" | "failed"))
}

pub(super) fn node_unit(node: &Node) -> String {
    format!("nbd-replica@{}", node.name)
}

/// The units of the machine, except for those of disks that hang.
pub(super) fn units(machine: &Machine) -> Vec<String> {
    [BALANCER, CONTROL].map(str::to_owned).into_iter().chain(node_units(machine, false)).collect()
}

fn node_units(machine: &Machine, are_hung: bool) -> Vec<String> {
    let mut nodes = machine.nodes();
    nodes.retain(|node| unless_hung(&node.data_dir).is_none() == are_hung);
    nodes.iter().map(node_unit).collect()
}

pub(super) fn stop_machine(machine: &Machine) -> Result<()> {
    systemctl(&["stop"], &units(machine))?;
    queue_for_hung_disks(&["stop"], machine)
}

pub(super) fn enable_machine(machine: &Machine) -> Result<()> {
    let enabled = enable(&units(machine));
    queue_for_hung_disks(&["enable", "--now"], machine).and(enabled)
}

/// The nodes of such disks must get new settings too, but nothing may wait for them.
fn queue_for_hung_disks(words: &[&str], machine: &Machine) -> Result<()> {
    let units = node_units(machine, true);
    if units.is_empty() { Ok(()) } else { systemctl(&[&["--no-block"], words].concat(), &units) }
}

pub(super) fn configure_machine(layout: &Layout, machine: &Machine) -> Result<()> {
    let tls = layout.tls().display().to_string();
    let hide_admins = format!(
        "# Each of these certificates could get the CA's key.\n\
         InaccessiblePaths=-{tls}/{} -{tls}/{}\n",
        nbd_ca::ROOT,
        nbd_ca::CONTROL
    );
    let wait = format!(
        "# The certificates may be on a disk that is not mounted yet.\n\
         ExecStartPre=/bin/sh -c 'test -d {tls} || \
         (echo Waiting for the disk with {tls}.; sleep 5; exit 1)'\n"
    );
    for node in machine.nodes() {
        // A missing disk must not stop the others.
        let data_dir = unless_hung(&node.data_dir);
        if data_dir.is_none() && drop_ins_of(&node_unit(&node)).join(DROP_IN).exists() {
            continue;
        }
        let data_dir = data_dir.and_then(|dir| fs::canonicalize(dir).ok());
        let data_dir = data_dir.unwrap_or_else(|| node.data_dir.clone());
        write_drop_in(&node_unit(&node), &format!("{}{hide_admins}", data_access(&data_dir)))?;
    }
    write_drop_in(BALANCER, &format!("{wait}{hide_admins}"))?;
    write_drop_in("nbd-lb-takeover", &hide_admins)?;
    write_drop_in("nbd-balance", &hide_admins)?;
    write_drop_in(CONTROL, &wait)
}

/// The operator's `.env` files override these variables.
pub(super) fn configure_clients(
    docker: &[(&str, String)],
    attach: &[(&str, String)],
) -> Result<()> {
    let backup = format!("# nbdctl.toml names the servers.\nEnvironment={SERVER_ENV}=\n");
    write_drop_in("nbd-backup", &backup)?;
    let lines = |variables: &[(&str, String)]| {
        String::from_iter(variables.iter().map(|(name, it)| format!("Environment={name}={it}\n")))
    };
    write_drop_in("nbd-docker", &lines(docker))?;
    write_drop_in("nbd-attach", &lines(attach))
}

/// Undoes [`configure_machine`] and [`configure_clients`], except for the nodes.
pub(super) fn remove_drop_ins(is_machine: bool) -> Result<()> {
    let others = ["nbd-lb-takeover", "nbd-balance", "nbd-backup", "nbd-docker", "nbd-attach"];
    let own = [BALANCER, CONTROL].into_iter().filter(|_| is_machine);
    own.chain(others).try_for_each(remove_drop_in)?;
    systemctl(&["daemon-reload"], &[])
}

pub(super) fn remove_drop_in(unit: &str) -> Result<()> {
    let directory = drop_ins_of(unit);
    files::remove(&directory.join(DROP_IN))?;
    files::remove_if_empty(&directory);
    Ok(())
}

/// Starts the units now, and at each boot.
pub(crate) fn enable(units: &[String]) -> Result<()> {
    systemctl(&["daemon-reload"], &[])?;
    systemctl(&["enable", "--now"], units)
}

/// The host works without its local socket, so a failure is only a warning.
pub(super) fn enable_socket() {
    if let Err(error) = run("systemctl", &["enable", "--now", "nbd-socket.socket"]) {
        print_err(&format!("warning: virtual machines get no local socket here: {error:#}"));
    }
}

pub(crate) fn systemctl(words: &[&str], units: &[String]) -> Result<()> {
    let units: Vec<_> = units.iter().map(|unit| format!("{unit}.service")).collect();
    let words: Vec<_> = words.iter().copied().chain(units.iter().map(String::as_str)).collect();
    run("systemctl", &words).map(drop)
}

/// Opens the sandbox of the node for its data directory.
fn data_access(path: &Path) -> String {
    let is_below = |parents: &[&str]| parents.iter().any(|parent| path.starts_with(parent));
    let exception = if is_below(&["/home", "/root", "/run/user"]) {
        "ProtectHome=read-only\n"
    } else if is_below(&["/tmp", "/var/tmp"]) {
        "PrivateTmp=no\n"
    } else {
        ""
    };
    format!(
        "# Without the data disk, systemd must not create the directory on the root disk.\n\
         StateDirectory=\nReadWritePaths=\"-{}\"\n{exception}",
        path.display()
    )
}

fn drop_ins_of(unit: &str) -> PathBuf {
    Path::new(UNITS).join(format!("{unit}.service.d"))
}

fn write_drop_in(unit: &str, lines: &str) -> Result<()> {
    let directory = drop_ins_of(unit);
    files::create_directory(&directory, 0o755)?;
    let text = format!("# `nbdctl init` or `nbdctl join` wrote this file.\n[Service]\n{lines}");
    files::write(&directory.join(DROP_IN), &text, 0o644)
}

pub(super) fn run(program: &str, words: &[&str]) -> Result<String> {
    let failed = || format!("`{program} {}` failed", words.join(" "));
    let output = Command::new(program).args(words).output().with_context(failed)?;
    ensure!(output.status.success(), "{}: {}", failed(), String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sandbox_opens_only_as_far_as_the_data_needs() {
        assert!(data_access(Path::new("/srv/a b")).ends_with("ReadWritePaths=\"-/srv/a b\"\n"));
        assert!(data_access(Path::new("/home/a")).ends_with("ProtectHome=read-only\n"));
    }
}
