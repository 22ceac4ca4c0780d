//! Finds the shard of a volume by the volume's name.
//!
//! A name hashes to its home shard. Only a clone can live in another shard, and the home shard then
//! answers with a redirect; see [`nbd_model::redirect`].

use nbd_model::{VolumeInfo, shard_of};
use nbd_proto::ExportRefusal;
use nbd_service::tasks::TaskSet;
use tokio::time::timeout;

use super::Front;
use crate::limits::CLONE_SEARCH_MAX;
use crate::local::Described;
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;

pub(super) const OTHER_SHARD: ExportRefusal = ExportRefusal::Platform(
    "this node does not host the volume's shard: attach through a load balancer",
);

/// The result of looking for a volume by its exact name.
pub(super) enum Lookup {
    /// The volume, and the shard that holds it.
    Found(ShardClient, Box<VolumeInfo>),
    /// No volume has the name. A new one would belong to this shard.
    Free(ShardClient),
    /// This node cannot ask the shard.
    NotHosted,
}

/// Every name of a volume in a handshake is resolved here.
pub(super) async fn look_up(front: &Front, name: &str) -> Result<Lookup, ExportRefusal> {
    let Some(home) = front.shards.get(shard_of(name.as_bytes(), front.shard_count)) else {
        return Ok(search_clone(front, name).await);
    };
    // Such a name usually means a volume of another shard, which must not depend on this one.
    if name.contains('@') && home.excludes_at_names() {
        return Ok(Lookup::Free(home));
    }
    let stopped = |GroupStopped| ExportRefusal::Shutdown;
    let (shard, described) = match home.describe(name).await.map_err(stopped)? {
        Described::Redirect(clone) => {
            let shard = front.shards.get(clone.shard()).ok_or(OTHER_SHARD)?;
            (shard.clone(), shard.describe(name).await.map_err(stopped)?)
        }
        described => (home.clone(), described),
    };
    Ok(described.volume().map_or(Lookup::Free(home), |volume| Lookup::Found(shard, volume)))
}

/// Looks for a clone in the shards of a node that does not host the home shard. A load balancer in
/// `splice` mode sends clients to such nodes.
///
/// A clone is visible only while it has its name, so the home shard need not confirm the result.
async fn search_clone(front: &Front, name: &str) -> Lookup {
    let mut requests = TaskSet::new();
    for shard in front.shards.all() {
        let name = name.to_owned();
        requests.spawn(async move { timeout(CLONE_SEARCH_MAX, shard.describe(&name)).await });
    }
    while let Some(answer) = requests.join_next().await {
        if let Ok(Ok(Ok(Described::Volume(clone)))) = answer
            && let Some(shard) = front.shards.get(clone.id.shard())
        {
            return Lookup::Found(shard, clone);
        }
    }
    Lookup::NotHosted
}
