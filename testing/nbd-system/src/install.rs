//! `cargo xtask install-test`: installs Cinderblock in each way, and uses it without the checkout.
//!
//! - `shell` runs commands in an empty directory or in a container.
//! - `container` creates clean Debian containers with systemd.
//! - `up` tests `nbdctl up`, and `units` tests the systemd units.

mod container;
mod packages;
mod shell;
mod units;
mod up;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;

use self::container::Container;
use self::packages::Packages;
use self::shell::Shell;
use crate::{Totals, subprocess};

/// The tag of the image that `cargo xtask dist` makes.
const TAG: &str = concat!("cinderblock:", env!("CARGO_PKG_VERSION"));

/// The file with the checksums of all packages.
const CHECKSUMS: &str = "SHA256SUMS";

/// The timeout for commands that compile and download nothing.
const COMMAND_MAX: Duration = Duration::from_mins(10);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Test only these parts, separated by commas. Default: all.
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<Part>,

    /// Package this `nbdctl`. Default: a new static build with the profile `dist`.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The deb in a clean Debian container: `nbdctl up`, the units, an upgrade and a purge.
    Deb,
    /// The archive in an empty directory.
    Archive,
    /// The systemd units of the archive, in /usr/local of a clean Debian container.
    ArchiveUnits,
    /// The container image, after `docker load`.
    Image,
    /// `cargo install --git` of the last commit. It compiles the program, also with --program.
    Cargo,
}

/// The inputs of the parts.
struct Test<'a> {
    root: &'a Path,
    /// Keeps Debian's file system and the build of `cargo install` between runs.
    cache: PathBuf,
    /// `None` if no selected part needs them.
    packages: Option<Packages>,
    /// The commit that `--version` of the packages must name.
    commit: Option<String>,
}

/// Runs each part, even after a failure. Each part counts as one test.
pub fn run(args: &Args) -> anyhow::Result<Totals> {
    let parts = if args.only.is_empty() { Part::value_variants() } else { &args.only };
    let (root, target) = (nbd_testkit::checkout(), nbd_testkit::target_directory());
    let (cache, is_release) = (target.join("install-test"), args.program.is_none());
    // Packages of a given program must not replace those of the release.
    let output = if is_release { target.join("dist") } else { cache.join("packages") };
    let needs_packages = parts.iter().any(|part| *part != Part::Cargo);
    let packages =
        needs_packages.then(|| Packages::make(args.program.as_deref(), &output)).transpose()?;
    let test = Test { root, cache, packages, commit: commit(root).filter(|_| is_release) };

    let mut totals = Totals::default();
    for part in parts {
        let name = part.to_possible_value().context("a part has no name")?.get_name().to_owned();
        if let Some(need) = test.missing(*part) {
            println!("SKIPPED {name}: needs {need}");
            totals.skipped += 1;
            continue;
        }
        println!("==> {name}");
        let started = Instant::now();
        let result = test.run(*part).inspect_err(|error| println!("{error:#}"));
        let (status, count) = match result {
            Ok(()) => ("ok", &mut totals.passed),
            Err(_) => ("FAILED", &mut totals.failed),
        };
        *count += 1;
        println!("<== {name}: {status} in {:.1} s", started.elapsed().as_secs_f64());
    }
    Ok(totals)
}

impl Test<'_> {
    /// What this machine lacks for `part`.
    fn missing(&self, part: Part) -> Option<&'static str> {
        let packages = self.packages.as_ref();
        match part {
            Part::Deb if packages?.deb.is_none() => Some("dpkg-deb"),
            Part::Deb | Part::ArchiveUnits => container::missing(&self.cache),
            Part::Image => packages?.image.is_none().then_some("Docker and a static program"),
            Part::Cargo if commit(self.root).is_none() => Some("git and a checkout"),
            Part::Archive | Part::Cargo => {
                nbd_testkit::tools::tool("nbdcopy").is_none().then_some("nbdcopy")
            }
        }
    }

    fn run(&self, part: Part) -> anyhow::Result<()> {
        let packages = || self.packages.as_ref().context("there are no packages");
        match part {
            Part::Deb => self.deb(packages()?.deb.as_ref().context("there is no deb")?),
            Part::Archive => self.archive(&packages()?.archive),
            Part::ArchiveUnits => self.archive_units(&packages()?.archive),
            Part::Image => self.image(packages()?.image.as_ref().context("there is no image")?),
            Part::Cargo => self.cargo(),
        }
    }

    fn deb(&self, deb: &Path) -> anyhow::Result<()> {
        let container = Container::start(&self.cache)?;
        container.copy(deb, "/tmp/cinderblock.deb")?;
        let shell = container.shell();
        // The container has no network for the recommended packages.
        let install = "apt-get install --yes --no-install-recommends /tmp/cinderblock.deb";
        shell.run(install)?;
        check_version(&shell.run("nbdctl --version")?, self.commit.as_deref())?;
        shell.run("man nbdctl-volume-create | grep -e --size; man 8 nbd-lb | grep NBD_LB_MODE")?;
        units::check_none_is_enabled(&shell)?;
        up::survives_a_kill(&shell, &up::Ports::Default)?;
        units::with_journal(&shell, || {
            units::start(&shell, "/usr")?;
            units::survive_a_kill(&shell)?;
            units::upgrade(&shell, &format!("{install} --reinstall"))?;
            units::purge_and_install(&shell, install)
        })
    }

    fn archive(&self, archive: &Path) -> anyhow::Result<()> {
        let directory = tempfile::tempdir().context("create an empty directory")?;
        let name = archive.file_name().context("the archive has no name")?;
        for file in [archive.to_owned(), archive.with_file_name(CHECKSUMS)] {
            std::fs::copy(&file, directory.path().join(file.file_name().unwrap_or_default()))?;
        }
        let shell = Shell::Directory(directory.path());
        shell.run(&format!("sha256sum --check --ignore-missing {CHECKSUMS}"))?;
        shell.run(&format!("tar -xf {} --strip-components=1", name.display()))?;
        for program in [
            "nbdctl",
            "nbd-replica",
            "nbd-lb",
            "nbd-control",
            "nbd-attach",
            "nbd-csi",
            "nbd-docker",
        ] {
            let printed = shell.run(&format!("bin/{program} --version"))?;
            check_version(&printed, self.commit.as_deref())?;
        }
        up::survives_a_kill(&shell, &up::Ports::Free)
    }

    /// Follows the section "Archive" of docs/INSTALL.md.
    fn archive_units(&self, archive: &Path) -> anyhow::Result<()> {
        let container = Container::start(&self.cache)?;
        container.copy(archive, "/tmp/cinderblock.tar.gz")?;
        let shell = container.shell();
        let unpack = "tar -xf /tmp/cinderblock.tar.gz -C /usr/local --strip-components=1 \
                      --keep-directory-symlink";
        shell.run(unpack)?;
        shell.run("systemd-sysusers; systemd-tmpfiles --create cinderblock.conf")?;
        shell.run("systemctl daemon-reload")?;
        units::with_journal(&shell, || {
            units::start(&shell, "/usr/local")?;
            units::upgrade(&shell, unpack)
        })
    }

    /// `cargo xtask compose-test` runs a cluster from such an image.
    fn image(&self, image: &Path) -> anyhow::Result<()> {
        let docker = || Command::new("docker");
        // Without this, the test would also pass with the image that the build left in Docker.
        let _ = subprocess::output(docker().args(["image", "rm", TAG]), COMMAND_MAX);
        subprocess::run_visibly(docker().args(["load", "--input"]).arg(image))?;
        for program in ["nbdctl", "nbd-replica"] {
            let run = ["run", "--rm", "--network=none", TAG, program, "--version"];
            let printed = subprocess::output(docker().args(run), COMMAND_MAX)?;
            check_version(&printed, self.commit.as_deref())?;
        }
        Ok(())
    }

    fn cargo(&self) -> anyhow::Result<()> {
        let directory = tempfile::tempdir().context("create an empty directory")?;
        let mut install = nbd_testkit::cargo();
        install.current_dir(directory.path());
        install.env_remove("CINDERBLOCK_COMMIT").args(["install", "--locked", "--git"]);
        install.arg(format!("file://{}", self.root.display())).arg("nbdctl");
        install.arg("--root").arg(directory.path());
        subprocess::run_visibly(install.arg("--target-dir").arg(self.cache.join("cargo")))?;
        let shell = Shell::Directory(directory.path());
        let programs = shell.run("ls bin")?;
        ensure!(programs == "nbdctl", "cargo must install only nbdctl, but installed {programs}");
        check_version(&shell.run("nbdctl --version")?, commit(self.root).as_deref())?;
        up::survives_a_kill(&shell, &up::Ports::Free)
    }
}

/// The commit of the checkout, as `--version` prints it.
fn commit(root: &Path) -> Option<String> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["--git-dir=.git", "rev-parse", "HEAD"]);
    Some(subprocess::output(&mut git, COMMAND_MAX).ok()?.get(..12)?.to_owned())
}

fn check_version(printed: &str, commit: Option<&str>) -> anyhow::Result<()> {
    let commit = commit.map(|commit| format!(" ({commit}")).unwrap_or_default();
    let expected = format!(" {}{commit}", env!("CARGO_PKG_VERSION"));
    ensure!(printed.contains(&expected), "--version printed {printed:?}, without {expected:?}");
    Ok(())
}
