//! `nbdctl repo export`.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;

use super::Target;
use crate::api::ApiFlags;
use crate::commands::copy::backup_choice::BackupChoice;
use crate::commands::copy::backup_image::BackupImage;
use crate::commands::copy::endpoint::Endpoint;
use crate::commands::copy::export::{self, Source};
use crate::commands::copy::managed::export_name;
use crate::commands::copy::progress::Progress;
use crate::commands::copy::{CopyFlags, is_stream, print_json};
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
    choice: BackupChoice,

    /// Replace an existing file.
    #[arg(long)]
    overwrite: bool,
}

pub(super) async fn run(
    args: &Args,
    quiet: bool,
    api_flags: &ApiFlags,
    progress: &Arc<Progress>,
) -> Result<(), Failure> {
    let Args { volume, file, choice, .. } = args;
    let common = CopyFlags::without_server(quiet);
    let mut flags = export::Args::raw(export_name(volume)?, file.clone(), common);
    (flags.overwrite, flags.zero_damaged) = (args.overwrite, choice.zero_damaged);
    export::check_target(&flags, progress)?;
    let repository = args.repository.open().await?;
    let backup = choice.require(&repository, volume).await?;
    let image = BackupImage::new(&repository, &backup, choice.zero_damaged);
    progress.info(&format!("reading {}", image.title));
    // A strict export must not continue an image that has zeroes in place of damage.
    let origin = format!("backup {}, zeroes {}", backup.id, choice.zero_damaged);
    let source = Source { endpoint: Endpoint::Backup(Arc::clone(&image)), id: None, origin };
    export::write_and_warn(&flags, source, progress).await?;
    let zeroed = image.report_zeroed(progress);
    if is_stream(file) {
        return Ok(());
    }
    print_json(api_flags, progress, &json!({"volume": volume, "id": backup.id, "zeroed": zeroed}))
}
