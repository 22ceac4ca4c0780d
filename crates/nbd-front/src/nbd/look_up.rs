//! Finds the shard of a volume by the volume's name.
//!
//! A name hashes to its home shard. Only a clone can live in another shard, and the home shard then
//! answers with a redirect; see [`nbd_model::redirect`].

use nbd_access::{Permission, Principal};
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
    /// This node cannot ask the shard that may have the volume.
    NotHosted,
}

/// Every name of a volume in a handshake is resolved here. A volume that `who` may not read gives
/// the same result as a missing one.
pub(super) async fn look_up(
    front: &Front,
    who: &Principal,
    name: &str,
) -> Result<Lookup, ExportRefusal> {
    let Some(home) = front.shards.get(shard_of(name.as_bytes(), front.shard_count)) else {
        return Ok(search_clone(front, who, name).await);
    };
    // Such a name usually means a volume of another shard, which must not depend on this one.
    if name.contains('@') && home.excludes_at_names() {
        return Ok(Lookup::Free(home));
    }
    let stopped = |GroupStopped| ExportRefusal::Shutdown;
    let (shard, described) = match home.describe(name).await.map_err(stopped)? {
        Described::Redirect(clone) => match front.shards.get(clone.creator()) {
            Some(shard) => (shard.clone(), shard.describe(name).await.map_err(stopped)?),
            None if who.manages(name) => return Err(OTHER_SHARD),
            // This node cannot read the clone's rules, and must not reveal that it exists.
            None => return Ok(Lookup::NotHosted),
        },
        described => (home.clone(), described),
    };
    let hosts_all_shards = || front.shards.all().len() >= front.shard_count.get() as usize;
    Ok(match described.volume().filter(|volume| is_visible(who, volume)) {
        Some(volume) => Lookup::Found(shard, volume),
        None if who.manages(name) || hosts_all_shards() => Lookup::Free(home),
        // The name must look like a shared clone in another shard, whose device must not give up.
        None => Lookup::NotHosted,
    })
}

pub(super) fn is_visible(who: &Principal, volume: &VolumeInfo) -> bool {
    who.permission(&volume.name, &volume.labels) >= Permission::Read
}

/// Looks for a clone in the shards of a node that does not host the home shard. A load balancer in
/// `splice` mode sends clients to such nodes.
///
/// A clone is visible only while it has its name, so the home shard need not confirm the result.
async fn search_clone(front: &Front, who: &Principal, name: &str) -> Lookup {
    let mut requests = TaskSet::new();
    for shard in front.shards.all() {
        let name = name.to_owned();
        requests.spawn(async move { timeout(CLONE_SEARCH_MAX, shard.describe(&name)).await });
    }
    while let Some(answer) = requests.join_next().await {
        if let Ok(Ok(Ok(Described::Volume(clone)))) = answer
            && is_visible(who, &clone)
            && let Some(shard) = front.shards.get(clone.id.creator())
        {
            return Lookup::Found(shard, clone);
        }
    }
    Lookup::NotHosted
}
