//! `nbdctl repo keep`.

use nbd_backup::{Error, Id};
use serde_json::json;

use super::{LIST_HINT, Target};
use crate::api::ApiFlags;
use crate::copying::{ProgressDisplay, print_json};
use crate::failure::{Failure, NOT_FOUND};

/// Flags of `nbdctl repo keep`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Neither --keep, --keep-deleted nor `repo forget` deletes a kept backup. `repo list` shows the marks.

Examples:
  nbdctl repo keep s3://bucket/prod 5f0c2b7e9a1d4c38b6e07d21f4a9c853
  nbdctl repo keep s3://bucket/prod 5f0c2b7e9a1d4c38b6e07d21f4a9c853 --undo")]
pub(super) struct Args {
    #[command(flatten)]
    repository: Target,

    /// The backups, as `repo list` shows them.
    #[arg(value_name = "ID", required = true)]
    ids: Vec<Id>,

    /// Let the backups expire again.
    #[arg(long)]
    undo: bool,
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let repository = args.repository.open(api_flags).await?;
    for &id in &args.ids {
        let Some(volume) = repository.locate(id).await? else {
            let message = format!("the repository has no backup {id}");
            return Err(Failure::new(NOT_FOUND, message).hint(LIST_HINT));
        };
        if args.undo {
            repository.stop_keeping(volume, id).await?;
            progress.info(&format!("backup {id} can expire again"));
            continue;
        }
        repository.keep(volume, id).await.map_err(|error| match error {
            Error::Locked { .. } => Failure::from(error)
                .note("the mark is set, but a running prune may miss it; repeat this to be sure"),
            error => error.into(),
        })?;
        progress.info(&format!("keeping backup {id}"));
    }
    let entries = args.ids.iter().map(|id| json!({"id": id, "kept": !args.undo}));
    print_json(api_flags, progress, &entries.collect())
}
