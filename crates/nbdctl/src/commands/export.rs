//! `nbdctl export`: copies a volume or snapshot into an image.
//!
//! - `offline`: a source in the data directory of a stopped node.

mod offline;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nbd_copy::export::{self, Options, Source};
use nbd_copy::volume_ref::volume_name;
use nbd_copy::{Call, Progress, RAW, format};
use nbd_proto::ExportName;

use self::offline::StoredVolume;
use crate::api::ApiFlags;
use crate::copying::{self, CopyFlags, ProgressDisplay, RESUME_MESSAGE, is_stream};
use crate::data_dir::DataDirFlags;
use crate::failure::Failure;

/// Flags of `nbdctl export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The image is written to FILE.part, and renamed when it is complete. While clients write to a
volume, export a snapshot of it. Otherwise the image may mix old and new data.

Repeat the command to resume an interrupted export. Resuming compares only samples (up to 64 pieces
of 1 MiB), so it can miss changes to the volume. Use --verify to compare all data, or --restart to
start over. An export to standard output cannot be resumed.

With --data-dir, nbdctl reads the volume from the directory of one stopped node, and needs no
cluster. The image lacks the writes that only other replicas have stored.

Examples:
  nbdctl export vol1 disk.img
  nbdctl export vol1@monday disk.img
  nbdctl export vol1 disk.qcow2 --format qcow2
  nbdctl export vol1 - | zstd > disk.img.zst
  nbdctl export --data-dir /var/lib/cinderblock/nbd-1-1 vol1 disk.img")]
pub(crate) struct Args {
    /// The name of the volume, or VOLUME@SNAPSHOT.
    volume: ExportName,

    /// The image file, or - to write a raw image to standard output.
    file: PathBuf,

    /// The image format: raw, or any format that qemu-img can write, such as qcow2.
    #[arg(long, default_value = RAW, value_parser = format::writable)]
    format: String,

    /// Replace an existing file.
    #[arg(long)]
    overwrite: bool,

    #[command(flatten)]
    common: CopyFlags,

    #[command(flatten)]
    stored: DataDirFlags,

    /// With --data-dir: export damaged blocks as zeroes, and list them, instead of failing.
    #[arg(long, requires = "data_dir")]
    zero_damaged: bool,
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let Args { volume, file, format, overwrite, common, stored, zero_damaged } = args;
    let (verify, restart, launcher) = (common.verify, common.restart, copying::launch_child);
    let options =
        &Options { volume, file, format, overwrite, verify, restart, zero_damaged, launcher };
    let (progress, interrupted) = (&ProgressDisplay::new(common.quiet), interrupted(&options.file));
    if let Some(dir) = stored.data_dir.clone() {
        let export = from_directory(options, dir, stored, api_flags.clone(), progress);
        return copying::run(progress, interrupted, export);
    }
    let cluster = common.cluster(api_flags, None, progress)?;
    check_target(options, progress)?;
    copying::run(progress, interrupted, async {
        write(options, Source::attach(&options.volume, &cluster).await?, progress).await
    })
}

async fn from_directory(
    options: &Options,
    dir: PathBuf,
    flags: DataDirFlags,
    api_flags: ApiFlags,
    progress: &Arc<Progress>,
) -> anyhow::Result<()> {
    if !is_stream(&options.file) {
        offline::refuse_target_within(&dir, export::directory_of(&options.file))?;
    }
    check_target(options, progress)?;
    let (name, zero_damaged) = (volume_name(&options.volume).to_owned(), options.zero_damaged);
    let shared = Arc::clone(progress);
    let open = move || {
        let store = flags.open(&dir, &api_flags)?;
        StoredVolume::new(store, &dir, &flags, &name, zero_damaged, &shared).map(Arc::new)
    };
    // Reading the log takes time.
    let volume = tokio::task::spawn_blocking(open).await??;
    let source = Source::local(volume.clone(), volume.origin().to_owned());
    volume.report_damage(write(options, source, progress).await, progress).await
}

/// The message for an interrupted export to `file`.
pub(super) fn interrupted(file: &Path) -> &'static str {
    if is_stream(file) {
        "interrupted; the image on standard output is incomplete, and the export cannot be resumed"
    } else {
        RESUME_MESSAGE
    }
}

/// Copies `source` to the file or stream that `options` name.
pub(super) fn write<'a>(
    options: &'a Options,
    source: Source,
    progress: &'a Arc<Progress>,
) -> Call<'a, ()> {
    if is_stream(&options.file) {
        export::to_stream(options, source, Box::new(tokio::io::stdout()), progress)
    } else {
        export::to_file(options, source, progress)
    }
}

/// Fails if the image cannot be written as `options` say.
pub(super) fn check_target(options: &Options, progress: &Progress) -> Result<(), Failure> {
    if !is_stream(&options.file) {
        return Ok(export::check_file(options, progress)?);
    }
    if options.format != RAW {
        let message = "standard output supports raw images only; export other formats to a file";
        return Err(Failure::usage(message));
    }
    if options.verify {
        let message = "--verify needs a file, because standard output cannot be read back";
        return Err(Failure::usage(message));
    }
    // A terminal changes line ends, so an image that passes through `ssh -t` would be damaged.
    if std::io::stdout().is_terminal() {
        let hint = "name a file or redirect the output; with ssh or docker, request no terminal";
        return Err(Failure::usage("cannot write an image to a terminal").hint(hint));
    }
    Ok(())
}
