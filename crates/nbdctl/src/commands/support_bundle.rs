//! `nbdctl support-bundle`: collects what a maintainer needs in one archive.
//!
//! `collect` asks the control API.

mod collect;

use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use nbd_api::Timestamp;
use nbd_service::{HumanDuration, stderr};
use nbd_sys::whole_file::{self, Options};
use tempfile::NamedTempFile;

use self::collect::Bundle;
use crate::api::{ApiFlags, Settings};
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::human;
use crate::output::CommandContext;

pub(crate) const HELP: &str = "\
The bundle contains no volume data and no tokens. It does contain addresses, and the names, labels
and descriptions of volumes. It needs no majority: missing.txt in the archive lists what could not
be collected, and the exit code is still 0.

Examples:
  nbdctl support-bundle
  nbdctl support-bundle - | gzip > bundle.tar.gz";

/// Flags of `nbdctl support-bundle`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The tar archive to create, or - for standard output. Default: support-bundle-TIME.tar.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    /// Stop collecting after this time, and write what has arrived. From 1s to 1h.
    #[arg(long, default_value = "60s", value_name = "TIME")]
    timeout: HumanDuration,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    if !(1000..=3_600_000).contains(&args.timeout.get().as_millis()) {
        return Err(Failure::usage(format!("--timeout is {}: must be 1s to 1h", args.timeout)));
    }
    let CommandContext { client, mut out } = CommandContext::new(api_flags)?;
    let default = || out.now.strftime("support-bundle-%Y%m%dT%H%M%SZ.tar").to_string().into();
    let path = args.file.clone().unwrap_or_else(default);
    let is_stdout = path.as_os_str() == "-";
    if is_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("an archive cannot go to a terminal; name a file"));
    }
    if !is_stdout {
        check_target(&path)?;
    }
    let bundle = collect::collect(client.settings(), args.timeout.get())?;
    let archive = archive(&bundle, client.settings(), out.now)?;
    for line in &bundle.missing {
        stderr::print_line(&format!("warning: not collected: {line}"));
    }
    if is_stdout {
        let mut stdout = io::stdout();
        return Ok(stdout.write_all(&archive).and_then(|()| stdout.flush())?);
    }
    save(&path, &archive).map_err(|error| cannot_write(&path, &error))?;
    if out.is_json() {
        let result = serde_json::json!({"file": path.to_string_lossy(), "missing": bundle.missing});
        return out.print(&format!("{result}\n"));
    }
    let size = human::amount(archive.len() as u64);
    out.print_message(&format!("Wrote {} ({size}).", path.display()))
}

/// Finds a bad path before the collection, which can take a minute.
fn check_target(path: &Path) -> Result<(), Failure> {
    nbd_backup::store::refuse_remote(path)?;
    let compressed = ["gz", "tgz", "xz", "zst", "bz2", "zip"];
    if path.extension().is_some_and(|extension| compressed.iter().any(|it| extension == *it)) {
        return Err(Failure::usage("the bundle is not compressed, so name the file NAME.tar")
            .hint("`nbdctl support-bundle - | gzip > NAME.tar.gz` compresses it"));
    }
    if path.symlink_metadata().is_ok() {
        let message = format!("{} exists already", path.display());
        return Err(Failure::new(CONFLICT, message).hint("name a new file"));
    }
    temporary_beside(path).map(drop).map_err(|error| cannot_write(path, &error))
}

/// Creates a file that only its owner can read.
fn temporary_beside(path: &Path) -> io::Result<NamedTempFile> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    NamedTempFile::new_in(directory.unwrap_or_else(|| Path::new(".")))
}

/// Creates the file completely or not at all.
fn save(path: &Path, archive: &[u8]) -> io::Result<()> {
    whole_file::write(path, archive, Options::NEW_SECRET)
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    // The text of the error would name the temporary file.
    let why = match error.kind() {
        io::ErrorKind::NotFound => "its directory does not exist".to_owned(),
        kind => kind.to_string(),
    };
    Failure::new(FAILED, format!("cannot write {}: {why}", path.display()))
}

fn archive(bundle: &Bundle, settings: &Settings, now: Timestamp) -> io::Result<Vec<u8>> {
    let about =
        format!("time: {now}\nserver: {}\nnbdctl: {}\n", settings.server, crate::LONG_VERSION);
    let missing: String = bundle.missing.iter().map(|line| format!("{line}\n")).collect();
    let own = [("about.txt", about.as_str()), ("missing.txt", missing.as_str())];
    let collected = bundle.files.iter().map(|(name, text)| (name.as_str(), text.as_str()));
    nbd_control::support_bundle_archive(own.into_iter().chain(collected), now)
}
