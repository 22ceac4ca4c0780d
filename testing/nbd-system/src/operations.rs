//! Runs the procedures of the manual on machines of the test, under a verified load.
//!
//! A [`Scenario`] sets up a cluster, causes an event, runs the commands of the page, and checks the
//! outcome. The commands exist only on the page, so a wrong command there fails a test.
//!
//! - `page` parses the code blocks.
//! - `machine`, `package` and `switch` make the machines. Each has its own namespaces and root
//!   directory, and runs the real systemd with the units of `deploy/systemd`.
//! - `loop_disk` gives a machine a disk with its own file system.
//! - `site` holds the machines of a scenario, and runs blocks of the page on them.
//! - `clients` is the load, and knows which disconnects the page allows.
//! - `ledger` is a client that can count the writes that a recovery has lost.
//! - `scenarios` lists the scenarios.
//! - [`tutorial`] runs the pages that need only one shell.

mod clients;
mod ledger;
mod loop_disk;
mod machine;
mod package;
mod page;
mod scenarios;
mod site;
mod switch;
pub mod tutorial;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_testkit::checkout;

use self::page::Page;
pub use self::scenarios::SCENARIOS;
use self::site::Site;

/// The machines share `/usr` with the host, and find their programs only there.
const PATH: &str = "/usr/sbin:/usr/bin";

/// The programs that the machines and the procedures need.
const PROGRAMS: [&str; 10] = [
    "/usr/lib/systemd/systemd",
    "bash",
    "curl",
    "ip",
    "jq",
    "nft",
    "nsenter",
    "pivot_root",
    "setpriv",
    "unshare",
];

/// How long a scenario waits for a condition.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// One event in the life of a cluster.
#[derive(Debug)]
pub struct Scenario {
    pub name: &'static str,
    /// The sections of the page that the scenario must use completely, each with its number of
    /// blocks. It may also use blocks of other sections.
    sections: &'static [(&'static str, usize)],
    /// The programs that it needs beyond [`PROGRAMS`].
    programs: &'static [&'static str],
    /// Creates the cluster, and starts the clients.
    set_up: fn(&mut Site),
    steps: fn(&mut Site),
}

impl Scenario {
    pub fn named(name: &str) -> Option<&'static Self> {
        SCENARIOS.iter().find(|scenario| scenario.name == name)
    }

    /// What this computer lacks to run the scenario.
    pub fn missing(&self) -> Option<String> {
        let mut programs = PROGRAMS.iter().chain(self.programs);
        let program = programs.find(|name| !succeeds(&format!("command -v {name}")));
        program.copied().or_else(missing_for_machines).map(str::to_owned)
    }

    /// Runs the scenario with `program`, an `nbdctl` or a Debian package. Returns what the clients
    /// have noticed, or `None` after a failure. A failure prints its cause and the journals.
    pub fn run(&self, program: &Path) -> Option<String> {
        let run = || {
            let mut site = Site::new(program);
            (self.set_up)(&mut site);
            (self.steps)(&mut site);
            site.finish(self.sections)
        };
        // The site moves its thread into another network namespace.
        thread::scope(|scope| scope.spawn(run).join().ok())
    }
}

/// Checks that the scenarios use every code block of the procedures. Needs no machines.
///
/// # Errors
/// Lists the differences.
pub fn check_page() -> Result<(), String> {
    let used: Vec<_> = SCENARIOS.iter().flat_map(|scenario| scenario.sections).copied().collect();
    let differences = Page::procedures()?.differences(&used);
    if differences.is_empty() {
        return Ok(());
    }
    Err(format!("the manual and its scenarios differ: {}", differences.join("; ")))
}

fn missing_for_machines() -> Option<&'static str> {
    let namespaces = "unshare --fork --pid --mount-proc --net --uts --ipc --cgroup sh -c '
        ip link add type bridge && ip link add type veth &&
        mount -t overlay -o lowerdir=/usr/share:/usr/lib overlay /usr/share'";
    if !rustix::process::geteuid().is_root() || !succeeds(namespaces) {
        return Some("root, namespaces, bridges and overlay mounts");
    }
    if !Path::new("/bin").is_symlink() {
        return Some("a system whose /bin is a link into /usr");
    }
    control_groups().is_none().then_some("writable control groups of version 2")
}

fn succeeds(script: &str) -> bool {
    let output = Command::new("/bin/sh").args(["-c", script]).env("PATH", PATH).output();
    output.is_ok_and(|output| output.status.success())
}

/// The control group of this process. Each machine gets a group below it, for its systemd.
fn control_groups() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mount = mounts.lines().find(|line| line.contains(" cgroup2 rw"))?.split(' ').nth(1)?;
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(Path::new(mount).join(own)).filter(|path| path.is_dir())
}

/// Repeats `attempt` until it succeeds. Its error describes the present state.
fn wait_until<T>(condition: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(state) => assert!(started.elapsed() < WAIT_MAX, "never: {condition}\n{state}"),
        }
        // Attempts start processes, so a long wait must not take the processors from the cluster.
        thread::sleep((started.elapsed() / 4).min(Duration::from_millis(500)));
    }
}
