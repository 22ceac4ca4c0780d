//! The packages under test.

use std::env::consts::ARCH;
use std::path::{Path, PathBuf, absolute};

use anyhow::Context as _;

use super::CHECKSUMS;
use crate::subprocess;

/// The packages for this machine. A package is `None` if its tools are missing.
#[derive(Debug)]
pub(super) struct Packages {
    pub(super) archive: PathBuf,
    pub(super) deb: Option<PathBuf>,
    pub(super) image: Option<PathBuf>,
}

impl Packages {
    /// Runs `cargo xtask dist`, and finds its packages in the list of checksums.
    pub(super) fn make(program: Option<&Path>, output: &Path) -> anyhow::Result<Self> {
        let mut dist = nbd_testkit::cargo();
        dist.args(["xtask", "dist", "--output"]).arg(output);
        if let Some(program) = program {
            dist.arg("--program").arg(absolute(program)?);
        }
        subprocess::run_visibly(&mut dist)?;
        let list = std::fs::read_to_string(output.join(CHECKSUMS)).context("read the checksums")?;
        let find = |ending: &str| {
            list.split_whitespace().find(|name| name.ends_with(ending)).map(|it| output.join(it))
        };
        let archive = find(&format!("-{ARCH}-linux.tar.gz")).context("there is no archive")?;
        Ok(Self { archive, deb: find(".deb"), image: find("-image.tar.gz") })
    }
}
