//! `nbdctl import`: copies an image into a volume.

use std::path::PathBuf;

use nbd_copy::{format, import};
use nbd_proto::ExportName;
use nbd_service::ByteSize;

use crate::api::ApiFlags;
use crate::copying::{self, CopyFlags, ProgressDisplay, RESUME_MESSAGE, is_stream};
use crate::failure::Failure;

const STREAM_INTERRUPTED: &str = "\
interrupted; the volume holds a partial image. An import from standard input cannot be resumed: \
repeat the command with --overwrite and the whole image";

/// Flags of `nbdctl import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Repeat the command to resume an interrupted import. nbdctl compares the copied part with the image,
and recopies any differences. If the volume may have been replaced, the import starts over, and
needs --overwrite if the volume holds data. An import from standard input cannot be resumed.

Images in the formats of qemu-img are converted. For a packed image (gzip, xz, zip, ...), nbdctl
prints the command that unpacks it.

Examples:
  nbdctl import disk.img vol1 --create
  nbdctl import disk.vmdk vol1 --verify
  zstd -dc disk.img.zst | nbdctl import - vol1")]
pub(crate) struct Args {
    /// The image file, or - to read a raw image from standard input.
    file: PathBuf,

    /// The name of the volume. If the volume is larger than the image, the rest is zeroed.
    volume: ExportName,

    /// The image format: raw, or any format that qemu-img can read. With raw, the file is copied
    /// unchanged. Default: detected from the content.
    #[arg(long, value_parser = format::readable)]
    format: Option<String>,

    /// If FILE is a directory, such as an unpacked archive, import the only disk image in it.
    #[arg(long)]
    find_image: bool,

    /// Read the backing files and data files of the image even outside its directory. An image
    /// can name any file of this machine, so use this only for images that you trust.
    #[arg(long)]
    allow_outside_files: bool,

    /// Create the volume through the control API, with the size of the image.
    #[arg(long)]
    create: bool,

    /// The size of the new volume. Default: the size of the image.
    #[arg(long, requires = "create", value_name = "SIZE")]
    #[arg(value_parser = crate::size::parse_and_warn)]
    size: Option<ByteSize>,

    /// Overwrite existing data in the volume.
    #[arg(long)]
    overwrite: bool,

    /// Import beside attached clients, and admit new ones. They see a partial image.
    #[arg(long)]
    allow_clients: bool,

    #[command(flatten)]
    common: CopyFlags,
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let progress = &ProgressDisplay::new(args.common.quiet);
    let cluster = &args.common.cluster(api_flags, None, progress)?;
    let options = &import::Options {
        file: args.file,
        volume: args.volume,
        format: args.format,
        find_image: args.find_image,
        allow_outside_files: args.allow_outside_files,
        create: args.create,
        size: args.size.map(ByteSize::bytes),
        overwrite: args.overwrite,
        allow_clients: args.allow_clients,
        command_line: std::env::args_os().map(|it| it.to_string_lossy().into()).collect(),
        launcher: copying::launch_child,
    };
    if is_stream(&options.file) {
        let import = import::from_stream(options, Box::new(tokio::io::stdin()), cluster);
        return copying::run(progress, STREAM_INTERRUPTED, import);
    }
    copying::run(progress, RESUME_MESSAGE, import::from_file(options, cluster))
}
