//! Lists, finds and creates the volumes that clients name in the handshake.

use nbd_model::{Labels, NewVolume, Outcome, VolumeInfo, command, shard_of, volume_name};
use nbd_proto::{ExportInfo, ExportName, ExportRefusal};
use nbd_service::tasks::TaskSet;
use tokio::time::timeout;
use tracing::{info, warn};

use super::Front;
use crate::limits::LIST_MAX;
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;
use crate::time::unix_time_ms;

/// Maximum name length for automatically created volumes, as the protocol recommends to clients.
/// Existing volumes with longer names are still served.
const CREATED_NAME_BYTES_MAX: usize = 256;

const OTHER_SHARD_COUNT: ExportRefusal = ExportRefusal::Platform(
    "this load balancer is configured with another number of shards than the cluster has",
);

/// Fails if this process would look for volumes in the wrong shards.
pub(super) fn check_shard_count(front: &Front) -> Result<(), ExportRefusal> {
    let Some(check) = &front.shard_count_check else { return Ok(()) };
    check.check().map_err(|_| OTHER_SHARD_COUNT)
}

/// Lists the exports of all shards that answer in time. An incomplete list comes with a reason.
pub(super) async fn list(front: &Front) -> (Vec<(ExportName, String)>, Option<ExportRefusal>) {
    if let Err(refusal) = check_shard_count(front) {
        return (Vec::new(), Some(refusal));
    }
    let mut requests = TaskSet::new();
    for (&id, shard) in &front.shards {
        let shard = shard.clone();
        requests.spawn(async move { (id, timeout(LIST_MAX, shard.volumes()).await) });
    }
    let (mut exports, mut refusal) = (Vec::new(), None);
    while let Some(Ok((shard, answer))) = requests.join_next().await {
        let Ok(Ok(volumes)) = answer else {
            warn!(%shard, "shard did not list its exports");
            refusal = Some(ExportRefusal::Platform("exports of a shard are missing"));
            continue;
        };
        exports.extend(volumes.iter().filter_map(|volume| {
            let name = ExportName::from_bytes(volume.name.as_bytes()).ok()?;
            Some((name, volume.description.to_string()))
        }));
    }
    exports.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
    (exports, refusal)
}

/// Describes the export that an attach would get, without creating the volume.
pub(super) async fn describe(
    front: &Front,
    name: &ExportName,
) -> Result<ExportInfo, ExportRefusal> {
    let name = volume_name(name.as_str());
    let shard = shard_client(front, name).ok_or(ExportRefusal::Unknown)?;
    let found = shard.describe(name).await.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    if let Some(volume) = found {
        return export_info(&volume);
    }
    if !may_create(front, name) {
        return Err(ExportRefusal::Unknown);
    }
    let name = ExportName::from_bytes(name.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    let size = front.cluster.current().volumes().default_size.bytes();
    Ok(ExportInfo { name, description: String::new(), size, read_only: false })
}

/// Returns the volume and its shard's client. Creates a missing volume if the policy allows.
pub(super) async fn find_or_create<'a>(
    front: &'a Front,
    name: &ExportName,
) -> Result<(&'a ShardClient, VolumeInfo), ExportRefusal> {
    let name = volume_name(name.as_str());
    let shard = shard_client(front, name).ok_or(ExportRefusal::Unknown)?;
    match shard.describe(name).await.map_err(|GroupStopped| ExportRefusal::Shutdown)? {
        Some(volume) => Ok((shard, volume)),
        None if may_create(front, name) => Ok((shard, create(front, shard, name).await?)),
        None => Err(ExportRefusal::Unknown),
    }
}

pub(super) fn export_info(volume: &VolumeInfo) -> Result<ExportInfo, ExportRefusal> {
    let name =
        ExportName::from_bytes(volume.name.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    let description = volume.description.to_string();
    Ok(ExportInfo { name, description, size: volume.size, read_only: false })
}

fn shard_client<'a>(front: &'a Front, name: &str) -> Option<&'a ShardClient> {
    front.shards.get(&shard_of(name.as_bytes(), front.shard_count))
}

fn may_create(front: &Front, name: &str) -> bool {
    front.cluster.current().volumes().auto_create
        && name.len() <= CREATED_NAME_BYTES_MAX
        && !name.chars().any(char::is_control)
}

async fn create(
    front: &Front,
    shard: &ShardClient,
    name: &str,
) -> Result<VolumeInfo, ExportRefusal> {
    if let Some(check) = &front.shard_count_check {
        // The nodes may have started after the last round of questions.
        check.ask().await.map_err(|_| OTHER_SHARD_COUNT)?;
    }
    let size = front.cluster.current().volumes().default_size.bytes();
    let (labels, now_ms) = (Labels::new(), unix_time_ms());
    let new = NewVolume { name, size, description: "", labels: &labels, key: None, now_ms };
    let command = command::encode_new_volume(&new).map_err(|_| ExportRefusal::Unknown)?;
    match shard.run(&command).await.map_err(|GroupStopped| ExportRefusal::Shutdown)? {
        Outcome::VolumeCreated(volume) => {
            info!(volume = %volume.name, size = volume.size, "created a volume");
            Ok(volume)
        }
        Outcome::VolumeExists(volume) | Outcome::VolumeRepeated(volume) => Ok(volume),
        other => {
            warn!(outcome = ?other, "cannot create a volume");
            Err(ExportRefusal::Policy)
        }
    }
}
