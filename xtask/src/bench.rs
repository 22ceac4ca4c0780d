//! `cargo xtask bench`: runs the benchmarks against the program that ships.

use std::path::Path;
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
    let mut build = process::cargo(root);
    build.args(["build", "--locked", "--release", "--workspace", "--bin", PROGRAM]);
    let release_servers: &[&str] = match servers {
        Servers::Separate => &["nbd-replica", "nbd-lb", "nbd-control"],
        Servers::Quick => &["nbdctl"],
        Servers::None | Servers::Shipped => &[],
    };
    for server in release_servers {
        build.args(["--bin", server]);
    }
    process::run(&mut build)?;
    let binaries = target_directory(root)?.join("release");
    let mut program = Command::new(binaries.join(PROGRAM));
    program.current_dir(root).env(BIN_DIR, &binaries);
    if servers == Servers::Shipped {
        program.arg("--nbdctl").arg(dist::build_static(root, &process::host()?)?);
    } else if servers == Servers::Quick {
        program.arg("--nbdctl").arg(binaries.join("nbdctl"));
    }
    process::run(program.args(args))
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
