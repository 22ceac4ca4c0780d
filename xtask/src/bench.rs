//! `cargo xtask bench`: runs the benchmarks against the program that ships.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::test::{BIN_DIR, target_directory};
use crate::{dist, process};

const PROGRAM: &str = "cinderblock-benches";

/// The servers that a benchmark needs built.
#[derive(Debug, PartialEq, Eq)]
enum Servers {
    None,
    /// `nbdctl` as in the packages.
    Shipped,
    /// `nbdctl` with the profile `release`, which builds minutes faster.
    Quick,
    /// One program for each service, with the profile `release`.
    Separate,
}

/// Builds the benchmarks and the servers that they need, and runs the benchmarks with `args`.
pub(crate) fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let servers = servers_to_build(args);
    let release_servers: &[&str] = match servers {
        Servers::Separate => &["nbd-replica", "nbd-lb", "nbd-control"],
        Servers::Quick => &["nbdctl"],
        Servers::None | Servers::Shipped => &[],
    };
    let binaries = build(root, release_servers)?;
    let mut program = command(&binaries);
    program.current_dir(root);
    if servers == Servers::Shipped {
        program.arg("--nbdctl").arg(dist::build_static(root, &process::host()?)?);
    } else if servers == Servers::Quick {
        program.arg("--nbdctl").arg(binaries.join("nbdctl"));
    }
    process::run(program.args(args))
}

/// Builds the benchmarks and `servers` with the profile `release`. Returns their directory.
pub(crate) fn build(root: &Path, servers: &[&str]) -> anyhow::Result<PathBuf> {
    let mut build = process::cargo(root);
    build.args(["build", "--locked", "--release", "--workspace", "--bin", PROGRAM]);
    for server in servers {
        build.args(["--bin", server]);
    }
    process::run(&mut build)?;
    Ok(target_directory(root)?.join("release"))
}

/// The command for the benchmarks in `binaries`.
pub(crate) fn command(binaries: &Path) -> Command {
    let mut program = Command::new(binaries.join(PROGRAM));
    program.env(BIN_DIR, binaries);
    program
}

fn servers_to_build(args: &[String]) -> Servers {
    let has = |word: &str| args.iter().any(|argument| argument.split('=').next() == Some(word));
    if has("--replica") {
        Servers::Separate
    } else if ["--nbdctl", "versus", "first-build", "--help", "-h", "help"].into_iter().any(has) {
        Servers::None
    } else if has("--quick") {
        Servers::Quick
    } else {
        Servers::Shipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_needed_servers_are_built() {
        let servers =
            |line: &str| servers_to_build(&line.split(' ').map(String::from).collect::<Vec<_>>());
        assert_eq!(servers("--quick"), Servers::Quick);
        assert_eq!(servers("--ceph"), Servers::Shipped);
        assert_eq!(servers("--help"), Servers::None);
        assert_eq!(servers("--quick --nbdctl=/usr/bin/nbdctl"), Servers::None);
        assert_eq!(servers("versus old new"), Servers::None);
        assert_eq!(servers("idle --replica target/release/nbd-replica"), Servers::Separate);
    }
}
