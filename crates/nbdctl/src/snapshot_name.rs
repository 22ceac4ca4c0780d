//! Parses the name of a snapshot: `VOLUME@NAME`, or the two words `VOLUME NAME`.

use nbd_model::is_snapshot_name;
use nbd_model::snapshot::SNAPSHOT_NAME_RULE;

use crate::failure::Failure;

/// The arguments that name one snapshot.
#[derive(Debug, clap::Args)]
pub(crate) struct SnapshotArgs {
    /// The snapshot, or its volume.
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: String,
    /// The name of the snapshot, if the first argument is only the volume.
    #[arg(value_name = "SNAPSHOT")]
    name: Option<String>,
}

impl SnapshotArgs {
    /// The names of the volume and of the snapshot.
    pub(crate) fn names(&self) -> Result<(&str, &str), Failure> {
        let Some(name) = &self.name else { return split(&self.snapshot) };
        // Lists print the full name, so users paste it after the volume.
        let full = split(name).ok().filter(|(volume, _)| *volume == self.snapshot);
        Ok(full.unwrap_or((&self.snapshot, name)))
    }
}

/// Splits `VOLUME@NAME`. The names of old volumes can contain `@`, so the last one counts.
pub(crate) fn split(text: &str) -> Result<(&str, &str), Failure> {
    let reason = match text.rsplit_once('@').filter(|(volume, _)| !volume.is_empty()) {
        Some((volume, name)) if is_snapshot_name(name) => return Ok((volume, name)),
        Some(_) => SNAPSHOT_NAME_RULE,
        None => "expected VOLUME@NAME, as `nbdctl snapshot list` prints it",
    };
    Err(Failure::usage(format!("{text:?} is not the name of a snapshot: {reason}")))
}
