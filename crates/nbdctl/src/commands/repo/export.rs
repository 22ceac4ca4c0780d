//! `nbdctl repo export`.

use std::path::PathBuf;

use nbd_copy::export::{Options, Source};
use nbd_copy::repository::with_leases;
use nbd_copy::{BackupImage, RAW, export_name, format};
use serde_json::json;

use super::Target;
use crate::api::ApiFlags;
use crate::commands::export;
use crate::copying::{ChoiceFlags, ProgressDisplay, is_stream, launch_child, print_json};
use crate::failure::Failure;

/// Flags of `nbdctl repo export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The image is written to FILE.part, and renamed when it is complete. Repeat the command to resume an
interrupted export.

Examples:
  nbdctl repo export s3://bucket/prod db db.img
  nbdctl repo export /mnt/repo db - --at 2026-12-18 | sha256sum")]
pub(super) struct Args {
    #[command(flatten)]
    repository: Target,

    /// The name of the volume.
    volume: String,

    /// The image file, or - for standard output.
    pub(super) file: PathBuf,

    #[command(flatten)]
    choice: ChoiceFlags,

    /// The image format: raw, or any format that qemu-img can write, such as qcow2.
    #[arg(long, default_value = RAW, value_parser = format::writable)]
    format: String,

    /// Replace an existing file.
    #[arg(long)]
    overwrite: bool,
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let (Args { volume, file, overwrite, .. }, choice) = (args, args.choice.get());
    let raw = Options::raw(export_name(volume)?, file.clone());
    let options = Options {
        format: args.format.clone(),
        launcher: launch_child,
        overwrite: *overwrite,
        zero_damaged: choice.zero_damaged,
        ..raw
    };
    export::check_target(&options, progress)?;
    let repository = args.repository.open(api_flags).await?;
    let backup = choice.require(&repository, &[volume], progress).await?.remove(0);
    let zeroed = with_leases(progress, async |leases| {
        let image = BackupImage::leased(&repository, &backup, choice.zero_damaged, &leases).await?;
        progress.info(&format!("reading {}", image.title));
        export::write(&options, Source::backup(&image), progress).await?;
        Ok::<_, Failure>(image.report_zeroed(progress))
    });
    let zeroed = zeroed.await?;
    if is_stream(file) {
        return Ok(());
    }
    print_json(api_flags, progress, &json!({"volume": volume, "id": backup.id, "zeroed": zeroed}))
}
