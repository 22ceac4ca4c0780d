//! Finds the shard of a volume by the volume's name.
//!
//! A name hashes to its home shard. A volume lives in the shard of its family. If that is another
//! one, the home shard answers with a redirect; see [`nbd_model::redirect`].

use std::time::Duration;

use nbd_access::{Permission, Principal};
use nbd_model::{ShardId, VolumeId, VolumeInfo};
use nbd_proto::ExportRefusal;
use tokio::time::{sleep, timeout};

use super::Front;
use crate::limits::CLONE_SEARCH_MAX;
use crate::local::{Described, Subject};
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;

pub(super) const OTHER_SHARD: ExportRefusal = ExportRefusal::Platform(
    "this node does not host the volume's shard: attach through a load balancer",
);

/// A handshake can look a name up twice, and a load balancer in `splice` mode gives a node 2 s.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(600);

/// Each waiting client asks all shards, so its searches become rare.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(30);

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
    // The shards on the way may be down, although that of the volume works.
    let search = async {
        let mut pause = SEARCH_PAUSE_MIN;
        loop {
            sleep(pause).await;
            if let found @ Lookup::Found(..) = search_clone(front, who, name).await {
                return found;
            }
            pause = (pause * 2).min(SEARCH_PAUSE_MAX);
        }
    };
    let has_others = front.cluster.current().shard_map().shards().nth(1).is_some();
    tokio::select! {
        biased;
        found = ask_home(front, who, name) => found,
        found = search, if has_others => Ok(found),
    }
}

async fn ask_home(front: &Front, who: &Principal, name: &str) -> Result<Lookup, ExportRefusal> {
    let home = front.cluster.current().shard_map().shard_of(name.as_bytes());
    let Some(home) = front.shards.get(home) else {
        return Ok(search_clone(front, who, name).await);
    };
    // Such a name usually means a volume of another shard, which must not depend on this one.
    if name.contains('@') && home.excludes_at_names() {
        return Ok(Lookup::Free(home));
    }
    let stopped = |GroupStopped| ExportRefusal::Shutdown;
    let (home, described) = home.describe(name, Subject::Named).await.map_err(stopped)?;
    let (shard, described) = match described {
        Described::Redirect(id, to) => {
            learn_shard(front, &home, (name, id), to).await.map_err(stopped)?;
            match front.shards.get(to) {
                Some(shard) => shard.describe(name, Subject::Volume(id)).await.map_err(stopped)?,
                None => return search_moved_clone(front, who, name).await,
            }
        }
        described => (home.clone(), described),
    };
    Ok(match described.volume().filter(|volume| is_visible(who, volume)) {
        Some(volume) => Lookup::Found(shard, volume),
        None if who.manages(name) || front.shards.is_complete() => Lookup::Free(home),
        // The name must look like a shared clone in another shard, whose device must not give up.
        None => Lookup::NotHosted,
    })
}

/// Waits until the process knows the shard `to`, to which a redirect of `home` leads.
async fn learn_shard(
    front: &Front,
    home: &ShardClient,
    (name, id): (&str, VolumeId),
    to: ShardId,
) -> Result<(), GroupStopped> {
    let mut live = front.cluster.clone();
    let is_known = || front.cluster.current().shard_map().nodes_of(to).is_some();
    if !is_known() {
        // If the home shard has given the volume away itself, it names the new shard at once.
        home.describe(name, Subject::Volume(id)).await?;
    }
    while !is_known() {
        live.changed().await;
    }
    Ok(())
}

/// For a redirect to a shard that this node does not host. A split of that shard may have passed
/// the volume on to one that it hosts.
async fn search_moved_clone(
    front: &Front,
    who: &Principal,
    name: &str,
) -> Result<Lookup, ExportRefusal> {
    let has_splits = !front.cluster.current().shard_map().origins().is_empty();
    let found = if has_splits { search_clone(front, who, name).await } else { Lookup::NotHosted };
    match found {
        Lookup::NotHosted if who.manages(name) => Err(OTHER_SHARD),
        // This node cannot read the clone's rules, and must not reveal to others that it exists.
        found => Ok(found),
    }
}

pub(super) fn is_visible(who: &Principal, volume: &VolumeInfo) -> bool {
    who.permission(&volume.name, &volume.labels) >= Permission::Read
}

/// Looks for a clone in the shards of a node that does not host the home shard. A load balancer in
/// `splice` mode sends clients to such nodes.
///
/// A clone is visible only while it has its name, so the home shard need not confirm the result.
async fn search_clone(front: &Front, who: &Principal, name: &str) -> Lookup {
    let mut answers = front.shards.ask_all(|shard| {
        let name = name.to_owned();
        async move { (timeout(CLONE_SEARCH_MAX, shard.search(&name)).await, shard) }
    });
    while let Some((answer, shard)) = answers.next().await {
        if let Ok(Ok(Described::Volume(clone))) = answer
            && is_visible(who, &clone)
        {
            return Lookup::Found(shard, clone);
        }
    }
    Lookup::NotHosted
}
