//! The commands that start a cluster. The program `nbd-system` runs them, and parses their flags.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::tools::{self, Tool};
use crate::{dist, process, test};

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Passed on to the scenario. `--help` lists its flags.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ComposeArgs {
    /// Path of a static `nbdctl` without symbols. Default: a new build with the profile `dist`.
    #[arg(long)]
    program: Option<PathBuf>,
}

/// Installs what the scenario `needs`, and returns whether it has passed.
pub(crate) fn run(
    root: &Path,
    scenario: &str,
    needs: &[Tool],
    args: &Args,
) -> anyhow::Result<bool> {
    let forbids_install = |arg: &String| ["--no-install", "--help", "-h"].contains(&arg.as_str());
    tools::ensure_programs(needs, !args.args.iter().any(forbids_install));
    let status = program(root)?.arg(scenario).args(&args.args).status();
    Ok(status.context("start nbd-system")?.success())
}

/// Tests the static program that ships.
pub(crate) fn compose(root: &Path, args: ComposeArgs) -> anyhow::Result<()> {
    let nbdctl = match args.program {
        Some(program) => program,
        None => dist::build_static(root, &process::host()?)?,
    };
    dist::Program::inspect(&nbdctl)?.check_for_release()?;
    process::run(program(root)?.args(["compose-test", "--shipped", "--program"]).arg(nbdctl))
}

fn program(root: &Path) -> anyhow::Result<Command> {
    // `--examples` enables the features of dev-dependencies, so that the tests share this build.
    let build = ["build", "--bin=nbd-system", "--bin=nbdctl", "--examples"];
    process::run(
        process::cargo(root).envs(test::compiler(root)).args(build).args(test::WORKSPACE),
    )?;
    let directory = test::target_directory(root)?.join("debug");
    let mut command = Command::new(directory.join("nbd-system"));
    command.env(test::BIN_DIR, directory).env_remove("PROTOC");
    Ok(command)
}
