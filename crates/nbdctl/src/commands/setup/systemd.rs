//! Adapts the units of the package to this machine, and starts them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nbd_api_client::SERVER_ENV;

use super::files::{self, Account};
use super::layout::Layout;
use super::machine::Machine;
use crate::failure::Failure;

const USER: &str = "cinderblock";

pub(crate) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The account of the services. Fails unless this process can start their units.
pub(super) fn account() -> Result<Account, Failure> {
    let refusal = |problem: &str, remedy: &str| {
        Failure::usage(problem).hint(format!("{remedy}add --dir DIR to keep all files there"))
    };
    if !is_running() {
        return Err(refusal("systemd does not run on this machine", ""));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(refusal("only root can set up the services", "use sudo, or "));
    }
    let find = || -> Result<Account> {
        run("systemctl", &["cat", "nbd-lb.service"])?;
        fs::metadata("/etc/cinderblock")?;
        // A static program cannot load the system's name services.
        let (user, group) = (run("id", &["-u", USER])?, run("id", &["-g", USER])?);
        Ok(Account { user: user.parse()?, group: group.parse()? })
    };
    let problem = "the units, the user cinderblock or /etc/cinderblock are missing";
    find().map_err(|_| refusal(problem, "install the package, or "))
}

pub(super) fn units(machine: &Machine) -> [String; 3] {
    ["nbd-lb".to_owned(), "nbd-control".to_owned(), format!("nbd-replica@{}", machine.name)]
}

pub(super) fn configure_machine(layout: &Layout, machine: &Machine) -> Result<()> {
    let [balancer, control, node] = units(machine);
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
    let data_dir = fs::canonicalize(&machine.data_dir).context("cannot find the data directory")?;
    write_drop_in(&node, &format!("{}{hide_admins}", data_access(&data_dir)))?;
    write_drop_in(&balancer, &format!("{wait}{hide_admins}"))?;
    write_drop_in("nbd-lb-takeover", &hide_admins)?;
    write_drop_in("nbd-balance", &hide_admins)?;
    write_drop_in(&control, &wait)
}

/// The operator's `.env` files override these variables.
pub(super) fn configure_clients(docker: &[(&str, String)]) -> Result<()> {
    let backup = format!("# nbdctl.toml names the servers.\nEnvironment={SERVER_ENV}=\n");
    write_drop_in("nbd-backup", &backup)?;
    let lines = docker.iter().map(|(name, value)| format!("Environment={name}={value}\n"));
    write_drop_in("nbd-docker", &lines.collect::<String>())
}

/// Starts the units now, and at each boot.
pub(crate) fn enable(units: &[String]) -> Result<()> {
    systemctl(&["daemon-reload"], &[])?;
    systemctl(&["enable", "--now"], units)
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

/// The name sorts before `override.conf`, so `systemctl edit` has the last word.
fn write_drop_in(unit: &str, lines: &str) -> Result<()> {
    let directory = Path::new("/etc/systemd/system").join(format!("{unit}.service.d"));
    files::create_directory(&directory, 0o755)?;
    let text = format!("# `nbdctl init` or `nbdctl join` wrote this file.\n[Service]\n{lines}");
    files::write(&directory.join("10-setup.conf"), &text, 0o644)
}

fn run(program: &str, words: &[&str]) -> Result<String> {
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
