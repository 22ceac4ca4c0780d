//! `nbdctl volume clone --copy`: copies a snapshot into a new volume that shares no data with it.

use nbd_api::{CreateVolume, Volume};
use nbd_copy::clone;
use nbd_model::limits::DESCRIPTION_BYTES_MAX;

use crate::api::{ApiFlags, Reply};
use crate::copying::{self, CopyFlags, ProgressDisplay, RESUME_MESSAGE};
use crate::failure::Failure;
use crate::nbd_address::NbdServer;

/// `--copy` and its options. An ordinary clone must not depend on `NBDCTL_NBD`, so only the copy
/// reads that variable.
#[derive(Debug, clap::Args)]
#[command(mut_arg("chosen_nbd", |arg| arg.env(None).requires("copy")))]
#[command(mut_arg("verify", |arg| arg.requires("copy")))]
#[command(mut_arg("restart", |arg| arg.requires("copy")))]
#[command(mut_arg("retry_for", |arg| arg.requires("copy")))]
#[command(mut_arg("quiet", |arg| arg.requires("copy")))]
pub(super) struct CloneFlags {
    /// Copy all data, so that the clone needs no parent, and lives in the shard of its own name.
    #[arg(long, conflicts_with = "key")]
    pub(super) copy: bool,

    #[command(flatten)]
    common: CopyFlags,
}

/// Makes the volume of `request` from the snapshot or volume `source`. Returns the finished volume.
pub(super) fn clone(
    source: &str,
    request: &CreateVolume,
    CloneFlags { mut common, .. }: CloneFlags,
    api_flags: &ApiFlags,
) -> Result<Reply<Volume>, Failure> {
    // The cluster sees the description only after the copy, which can take hours.
    if request.description.len() > DESCRIPTION_BYTES_MAX {
        return Err(Failure::usage(format!("--description exceeds {DESCRIPTION_BYTES_MAX} bytes")));
    }
    if let (None, Ok(text)) = (&common.chosen_nbd, std::env::var("NBDCTL_NBD")) {
        let invalid = |why| Failure::usage(format!("invalid NBDCTL_NBD: {why}"));
        common.chosen_nbd = Some(NbdServer::parse_list(&text).map_err(invalid)?);
    }
    let progress = &ProgressDisplay::new(common.quiet);
    let cluster = &common.cluster(api_flags, None, progress)?;
    copying::run(progress, RESUME_MESSAGE, clone::run(source, request, cluster))
}
