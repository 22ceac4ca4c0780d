//! `cargo xtask dist`: makes the packages of a release.
//!
//! - `program` builds the static program, or inspects a given one. `pgo` trains it first.
//! - `manual` and `licences` generate man pages, completions and the list of licences.
//! - `tree` lays out the files that the archive and the deb share.
//! - `archive`, `deb`, `image` and `chart` each make one kind of package.
//! - `push` sends the images and the chart to a registry.

mod archive;
mod chart;
mod deb;
mod image;
mod licences;
mod manual;
mod pgo;
mod program;
mod push;
#[cfg(test)]
mod tests;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::Context as _;

use self::image::{Image, NODE_BASE, has_docker, has_node_base};
use self::manual::Manual;
pub(crate) use self::program::{Program, build_static, commit};
use self::push::Registry;
use crate::{process, test};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The links to `nbdctl`.
const SERVICES: [&str; 8] = [
    "nbd-replica",
    "nbd-lb",
    "nbd-control",
    "nbd-attach",
    "nbd-csi",
    "nbd-docker",
    "nbd-kube",
    "nbd-socket",
];

/// The file with the checksums of all packages.
const CHECKSUMS: &str = "SHA256SUMS";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Package this `nbdctl`, which was built from this checkout and runs on this machine. Default:
    /// a new static build with the profile `dist`.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Write the packages to this directory, and remove its older packages. Default: target/dist.
    #[arg(long, value_name = "DIRECTORY")]
    output: Option<PathBuf>,
    /// Also push both images and the chart to this registry, such as registry.example/storage. The
    /// chart then uses these images by default.
    #[arg(long, value_name = "REGISTRY")]
    push: Option<Registry>,
}

/// What a package is made from.
#[derive(Debug)]
struct Release<'a> {
    /// The checkout.
    root: &'a Path,
    program: &'a Program,
    manual: &'a Manual,
    /// The text of `THIRD-PARTY-LICENSES.txt`.
    licences: String,
    /// The time of all files, in seconds since 1970. The same inputs thus give the same package.
    time: u64,
}

/// Writes all packages and their checksums.
pub(crate) fn run(root: &Path, args: &Args) -> anyhow::Result<()> {
    let helm = args.push.as_ref().map(|_| push::prepare(root)).transpose()?;
    let output = &match &args.output {
        Some(output) => std::path::absolute(output)?,
        None => test::target_directory(root)?.join("dist"),
    };
    let program = match &args.program {
        Some(path) => Program::inspect(path)?,
        None => Program::build(root, &process::host()?)?,
    };
    println!("size of the program: {}", megabytes(fs::metadata(&program.path)?.len()));
    let manual = Manual::generate(&program.path)?;
    let release = Release::new(root, &program, &manual)?;
    remove_old_packages(output)?;

    let archive = archive::make(&release, output)?;
    let deb = if crate::tools::find("dpkg-deb").is_some() {
        let (deb, bytes) = deb::make(&release, output)?;
        println!("installed size of the deb: {}", megabytes(bytes));
        Some(deb)
    } else {
        skip("the deb", "dpkg-deb is not installed")
    };
    let image = match (program.is_static, has_docker()) {
        (false, _) => skip("the images", "the program is not statically linked"),
        (true, false) => skip("the images", "Docker does not answer"),
        (true, true) => Some(image::make(&release, Image::Plain, output)?),
    };
    let node_image = match image {
        Some(_) if has_node_base() => Some(image::make(&release, Image::Node, output)?),
        Some(_) => skip("the node image", &format!("run `docker pull {NODE_BASE}` first")),
        None => None,
    };
    // Docker may still have the images of an earlier build.
    anyhow::ensure!(
        args.push.is_none() || node_image.is_some(),
        "--push needs both images: correct the reason for which they were skipped"
    );
    let chart = chart::make(&release, args.push.as_ref(), output)?;
    let arm = match args.program {
        Some(_) => None,
        None => arm_archive(&release, output)?,
    };
    let files = [Some(archive), deb, image, node_image, Some(chart.clone()), arm];
    write_checksums(output, &files.iter().flatten().collect::<Vec<_>>())?;
    if let Some((registry, helm)) = args.push.as_ref().zip(helm) {
        registry.push(&helm, &[Image::Plain.tag(), Image::Node.tag()], &chart)?;
    }
    Ok(())
}

impl<'a> Release<'a> {
    fn new(root: &'a Path, program: &'a Program, manual: &'a Manual) -> anyhow::Result<Self> {
        let licences = licences::collect(root, program)?;
        let time = match program::git(root, &["log", "-1", "--format=%ct"]) {
            Some(time) => time.parse().context("read the time of the commit")?,
            None => fs::metadata(&program.path)?.modified()?.duration_since(UNIX_EPOCH)?.as_secs(),
        };
        Ok(Self { root, program, manual, licences, time })
    }
}

/// Cross-compiles for aarch64. Man pages and completions are the same for all processors.
fn arm_archive(host: &Release<'_>, output: &Path) -> anyhow::Result<Option<PathBuf>> {
    if host.program.target() == program::ARM {
        return Ok(None);
    }
    if let Some(reason) = program::missing_for_arm() {
        return Ok(skip("the archive for aarch64", &reason));
    }
    let program = Program::build(host.root, program::ARM)?;
    archive::make(&Release::new(host.root, &program, host.manual)?, output).map(Some)
}

fn skip(package: &str, reason: &str) -> Option<PathBuf> {
    println!("SKIPPED {package}: {reason}");
    None
}

/// Keeps all other files, because cargo uses `target/dist` for the macros of the profile `dist`.
fn remove_old_packages(output: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(output).with_context(|| format!("create {}", output.display()))?;
    for entry in fs::read_dir(output)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("cinderblock") || name == CHECKSUMS {
            fs::remove_file(entry.path()).with_context(|| format!("remove the old {name}"))?;
        }
    }
    Ok(())
}

fn write_checksums(output: &Path, packages: &[&PathBuf]) -> anyhow::Result<()> {
    let names = packages.iter().filter_map(|package| package.file_name());
    let sums = process::output(Command::new("sha256sum").current_dir(output).args(names))?;
    fs::write(output.join(CHECKSUMS), sums).context("write the checksums")?;
    for package in packages {
        println!("{:>9}  {}", megabytes(fs::metadata(package)?.len()), package.display());
    }
    Ok(())
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}
