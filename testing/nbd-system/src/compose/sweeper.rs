//! Removes the resources of a run, even if the run is killed.
//!
//! The sweeper is a separate process that waits until its standard input closes. This happens
//! whenever the run exits, for any reason. The sweeper then removes everything that carries the
//! project's name. Successful runs use the same path, so it is always exercised.

use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::compose::engine::{docker, ids};

/// Delay before checking for resources that appeared during a sweep.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of sweeps.
const ROUNDS_MAX: u32 = 10;

/// A handle to the sweeper process.
#[derive(Debug)]
pub(crate) struct Sweeper {
    child: Child,
}

impl Sweeper {
    /// Starts the sweeper process for a project.
    pub(crate) fn start(project: &str) -> anyhow::Result<Self> {
        let program = nbd_testkit::binary("nbd-system");
        let mut command = Command::new(program);
        // Use a new process group, because Ctrl-C goes to the whole foreground group.
        command.args(["sweep", project]).stdin(Stdio::piped()).process_group(0);
        Ok(Self { child: command.spawn().context("start the sweeper")? })
    }

    /// Triggers the cleanup, and waits until it is done.
    ///
    /// # Errors
    /// If resources remain.
    pub(crate) fn sweep(mut self) -> anyhow::Result<()> {
        drop(self.child.stdin.take());
        let status = self.child.wait().context("wait for the sweeper")?;
        if !status.success() {
            bail!("the sweeper failed: {status}");
        }
        Ok(())
    }
}

/// The entry point of the sweeper process.
///
/// # Errors
/// If resources remain.
pub fn sweep_after_stdin(project: &str) -> anyhow::Result<()> {
    // The input is ignored. A read error also counts as the end of the run.
    let _ = io::stdin().read_to_end(&mut Vec::new());
    // An interrupted compose command may still be creating or removing resources, so repeat until
    // none are left.
    for _ in 0..ROUNDS_MAX {
        match sweep(project) {
            Ok(false) => return remove(&["rmi", "--force"], &images(project)?),
            Ok(true) => {}
            Err(error) => eprintln!("cleanup of {project} failed, retrying: {error:#}"),
        }
        thread::sleep(POLL_INTERVAL);
    }
    bail!("containers, networks or volumes of {project} are left")
}

/// Removes as many containers, networks and volumes as possible. Returns whether any existed.
fn sweep(project: &str) -> anyhow::Result<bool> {
    let kinds = [
        (&["ps", "--all"][..], &["rm", "--force", "--volumes"][..]),
        (&["network", "ls"], &["network", "rm"]),
        (&["volume", "ls"], &["volume", "rm"]),
    ];
    let (mut found, mut failed) = (false, None);
    for (listing, removal) in kinds {
        let removed = ids(listing, project).and_then(|ids| {
            found |= !ids.is_empty();
            remove(removal, &ids)
        });
        failed = failed.or_else(|| removed.err());
    }
    failed.map_or(Ok(found), Err)
}

/// The tags of the run's images.
fn images(project: &str) -> anyhow::Result<Vec<String>> {
    let listed = docker(&["image", "ls", "--format", "{{.Repository}}:{{.Tag}}"])?;
    Ok(listed.lines().filter(|tag| is_image_of(tag, project)).map(str::to_owned).collect())
}

/// The image of a project's containers.
pub(crate) fn image_of(project: &str) -> String {
    format!("{project}:test")
}

fn is_image_of(tag: &str, project: &str) -> bool {
    tag.strip_prefix(project).is_some_and(|rest| rest.starts_with(':'))
}

fn remove(args: &[&str], names: &[String]) -> anyhow::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    docker(&[args, &names].concat()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_projects_own_images_are_removed() {
        let project = "cinderblock-test-1";
        assert!(is_image_of(&image_of(project), project));
        assert!(is_image_of(&(image_of(project) + "-prebuilt"), project));
        for other in ["cinderblock:dev", "cinderblock-test-12:test", "x/cinderblock-test-1:test"] {
            assert!(!is_image_of(other, project), "{other}");
        }
    }
}
