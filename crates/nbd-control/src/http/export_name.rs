//! Resolves names of the form `VOLUME` or `VOLUME@SNAPSHOT`.

use nbd_model::ShardId;

use super::problem::ErrorResponse;
use super::volumes::id_of;
use super::{Api, Deadline};

/// A volume, or the name of one of its snapshots.
#[derive(Debug, Clone)]
pub(super) struct Export {
    pub(super) shard: ShardId,
    /// The id of the volume.
    pub(super) volume: u64,
    /// The unchecked text after the `@`. `None` for the volume's current content.
    pub(super) snapshot: Option<String>,
}

/// Finds the volume of `text`. A volume with exactly this name comes first, because earlier
/// releases allowed `@` in names.
pub(super) async fn resolve(
    api: &Api,
    text: &str,
    deadline: Deadline,
) -> Result<Export, ErrorResponse> {
    let whole = id_of(api, text, deadline).await;
    let ((shard, volume), snapshot) = match (whole, text.rsplit_once('@')) {
        (Err(error), Some((name, snapshot))) if error.is_not_found() => {
            (id_of(api, name, deadline).await?, Some(snapshot.to_owned()))
        }
        (whole, _) => (whole?, None),
    };
    Ok(Export { shard, volume, snapshot })
}
