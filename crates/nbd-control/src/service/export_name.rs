//! Resolves names of the form `VOLUME` or `VOLUME@SNAPSHOT`.

use nbd_access::Permission;
use nbd_model::ShardId;

use super::problem::{ErrorResponse, incomplete};
use super::scope::Scope;
use super::state::Deadline;
use super::volumes::find_with;

/// A volume, or the name of one of its snapshots.
#[derive(Debug, Clone)]
pub(crate) struct Export {
    pub(crate) shard: ShardId,
    /// The id of the volume.
    pub(crate) volume: u64,
    /// The unchecked text after the `@`. `None` for the volume's current content.
    pub(crate) snapshot: Option<String>,
}

/// Finds the volume of `text`. A volume with exactly this name comes first, because earlier
/// releases allowed `@` in names.
pub(crate) async fn resolve(
    api: &Scope,
    text: &str,
    needed: Permission,
    deadline: Deadline,
) -> Result<Export, ErrorResponse> {
    let whole = find_with(api, text, needed, deadline).await;
    let ((shard, reply), snapshot) = match (whole, text.rsplit_once('@')) {
        (Err(error), Some((name, snapshot))) if error.is_not_found() => {
            (find_with(api, name, needed, deadline).await?, Some(snapshot.to_owned()))
        }
        (whole, _) => (whole?, None),
    };
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?.id;
    Ok(Export { shard, volume, snapshot })
}
