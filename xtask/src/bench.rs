//! `cargo xtask bench`: runs the benchmarks against release builds of the servers.

use std::path::Path;
use std::process::Command;

use crate::process;
use crate::test::{BIN_DIR, target_directory};

const PROGRAM: &str = "cinderblock-benches";

/// Builds the benchmarks and the servers that they need, and runs the benchmarks with `args`.
pub(crate) fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let servers = servers_to_build(args);
    let mut build = process::cargo(root);
    build.args(["build", "--locked", "--release", "--workspace", "--bin", PROGRAM]);
    for server in servers {
        build.args(["--bin", server]);
    }
    process::run(&mut build)?;
    let binaries = target_directory(root)?.join("release");
    let mut program = Command::new(binaries.join(PROGRAM));
    program.current_dir(root).env(BIN_DIR, &binaries);
    if servers == ["nbdctl"] {
        program.arg("--nbdctl").arg(binaries.join("nbdctl"));
    }
    process::run(program.args(args))
}

fn servers_to_build(args: &[String]) -> &'static [&'static str] {
    let has = |word: &str| args.iter().any(|argument| argument.split('=').next() == Some(word));
    if has("--replica") {
        &["nbd-replica", "nbd-lb", "nbd-control"]
    } else if has("--nbdctl") || has("versus") || has("first-build") {
        &[]
    } else {
        &["nbdctl"]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_program_is_not_built() {
        let servers =
            |line: &str| servers_to_build(&line.split(' ').map(String::from).collect::<Vec<_>>());
        assert_eq!(servers("--quick"), ["nbdctl"]);
        assert_eq!(servers("--quick --nbdctl=/usr/bin/nbdctl"), [""; 0]);
        assert_eq!(servers("versus old new"), [""; 0]);
        assert!(servers("idle --replica target/release/nbd-replica").contains(&"nbd-lb"));
    }
}
