//! Lists, finds and creates the volumes that clients name in the handshake.

use nbd_model::{
    Access, InvalidWriterId, Labels, NewVolume, Outcome, VolumeInfo, command, shard_of,
};
use nbd_proto::{ExportInfo, ExportName, ExportRefusal};
use nbd_service::tasks::TaskSet;
use tokio::time::timeout;
use tracing::{info, warn};

use super::Front;
use super::export_name::Target;
use crate::limits::{EXACT_NAME_MAX, LIST_MAX};
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;
use crate::time::unix_time_ms;

/// Maximum name length for automatically created volumes, as the protocol recommends to clients.
/// Existing volumes with longer names are still served.
const CREATED_NAME_BYTES_MAX: usize = 256;

const OTHER_SHARD_COUNT: ExportRefusal = ExportRefusal::Platform(
    "this load balancer is configured with another number of shards than the cluster has",
);

const OTHER_SHARD: ExportRefusal = ExportRefusal::Platform(
    "this node does not host the volume's shard: attach through a load balancer",
);

const BAD_WRITER_ID: ExportRefusal = ExportRefusal::Invalid(
    "expected VOLUME@single:ID or VOLUME@single:ID,resume, where ID has 32 lower-case hexadecimal \
     digits and is not 0",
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

/// Finds what an export name means. A volume with exactly this name comes first, so that names
/// from before the suffixes stay valid.
pub(super) async fn target<'a>(
    front: &Front,
    name: &'a ExportName,
) -> Result<Target<'a>, ExportRefusal> {
    let (plain, parsed) = (Target::plain(name.as_str()), Target::parse(name.as_str()));
    if parsed != Ok(plain)
        && let Some(shard) = shard_client(front, plain.volume)
    {
        let exact = shard.describe(plain.volume);
        let exact = if parsed.is_ok_and(|target| target.resumes) {
            // The whole name may belong to another shard, whose outage must not stop a device. The
            // log admits only the volume's last writer, so a wrong guess does no harm.
            timeout(EXACT_NAME_MAX, exact).await.unwrap_or(Ok(None))
        } else {
            exact.await
        };
        if exact.map_err(|GroupStopped| ExportRefusal::Shutdown)?.is_some() {
            return Ok(plain);
        }
    }
    parsed.map_err(|InvalidWriterId| BAD_WRITER_ID)
}

/// Returns the client of the target's shard, and the volume. The volume is `None` if an attach
/// would create it.
pub(super) async fn find<'a>(
    front: &'a Front,
    target: &Target<'_>,
) -> Result<(&'a ShardClient, Option<VolumeInfo>), ExportRefusal> {
    let shard = shard_client(front, target.volume).ok_or(match target.access {
        Access::Shared => ExportRefusal::Unknown,
        // A device would conclude that its volume was deleted, and fail for good.
        Access::ReadOnly | Access::Single(_) => OTHER_SHARD,
    })?;
    match shard.describe(target.volume).await.map_err(|GroupStopped| ExportRefusal::Shutdown)? {
        None if !may_create(front, target) => Err(ExportRefusal::Unknown),
        found => Ok((shard, found)),
    }
}

/// Describes the export of `volume`, or of the volume that an attach would create.
pub(super) fn export_info(
    front: &Front,
    target: &Target<'_>,
    volume: Option<&VolumeInfo>,
) -> Result<ExportInfo, ExportRefusal> {
    let name =
        ExportName::from_bytes(target.volume.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    let (description, size) = match volume {
        Some(volume) => (volume.description.to_string(), volume.size),
        None => (String::new(), front.cluster.current().volumes().default_size.bytes()),
    };
    Ok(ExportInfo { name, description, size, read_only: target.access == Access::ReadOnly })
}

fn shard_client<'a>(front: &'a Front, name: &str) -> Option<&'a ShardClient> {
    front.shards.get(&shard_of(name.as_bytes(), front.shard_count))
}

fn may_create(front: &Front, target: &Target<'_>) -> bool {
    front.cluster.current().volumes().auto_create
        && target.may_create()
        && target.volume.len() <= CREATED_NAME_BYTES_MAX
        && !target.volume.chars().any(char::is_control)
}

/// Creates a volume of the default size, or returns the one that another client has just created.
pub(super) async fn create(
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

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use nbd_service::{ClusterConfig, LiveCluster, Shutdown};

    use super::*;

    // A device fails for good if a server calls its volume unknown.
    #[tokio::test]
    async fn a_node_without_the_shard_lets_a_device_try_another_server() {
        let text = "name = 'demo'\n\
                    nodes = [{name = 'n', nbd = 'n:1', grpc = 'n:2', http = 'n:3'}]\n\
                    shards = [{replicas = ['n']}]";
        let cluster = ClusterConfig::from_toml(text, "cluster.toml".as_ref()).unwrap();
        let cluster = LiveCluster::fixed(cluster);
        let front = Front::new(cluster, HashMap::new(), 64 << 20, Shutdown::new());
        for export in ["v@ro", "v@single:0000000000000000000000000000000a,resume"] {
            let refusal = find(&front, &Target::parse(export).unwrap()).await.err();
            assert!(matches!(refusal, Some(ExportRefusal::Platform(_))), "{export}: {refusal:?}");
        }
        let refusal = find(&front, &Target::plain("v")).await.err();
        assert!(matches!(refusal, Some(ExportRefusal::Unknown)), "{refusal:?}");
    }
}
