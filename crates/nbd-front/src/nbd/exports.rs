//! Lists, finds and creates the volumes that clients name in the handshake, and finds snapshots.
//!
//! A volume with exactly the name always comes first: before a suffix, and before a snapshot.

use std::sync::Arc;

use nbd_access::{Permission, Principal};
use nbd_model::{
    Access, Fill, FormatLevel, InvalidWriterId, Labels, NewVolume, Outcome, Rejection,
    SnapshotName, VolumeId, VolumeInfo, WriterMode, command,
};
use nbd_proto::{ExportInfo, ExportName, ExportRefusal};
use tokio::time::timeout;
use tracing::{info, warn};

use super::Front;
use super::export_name::Target;
use super::look_up::{Lookup, OTHER_SHARD, is_visible, look_up};
use crate::limits::{EXACT_NAME_MAX, LIST_MAX};
use crate::local::Subject;
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;
use crate::time::unix_time_ms;

/// Maximum name length for automatically created volumes, as the protocol recommends to clients.
/// Existing volumes with longer names are still served.
const CREATED_NAME_BYTES_MAX: usize = 256;

const OTHER_SHARD_COUNT: ExportRefusal = ExportRefusal::Platform(
    "this load balancer is configured with another number of shards than the cluster has",
);

const NAME_IN_USE: ExportRefusal = ExportRefusal::Platform(
    "a clone with this name is being created or deleted: try again in a few seconds",
);

const OVER_QUOTA: ExportRefusal = ExportRefusal::Forbidden(
    "no such volume, and a new one would exceed the project's quota: see `nbdctl project list`",
);

const QUOTA_UNCHECKED: ExportRefusal = ExportRefusal::Platform(
    "cannot check the project's quota for a new volume while a shard is down: try again later",
);

const JUST_RECOVERED: ExportRefusal = ExportRefusal::Missing(
    "no such volume, and a recent recovery of its shard may have lost it: restore it, or create it \
     with `nbdctl volume create`",
);

const BAD_WRITER_ID: ExportRefusal = ExportRefusal::Invalid(
    "expected VOLUME@single:ID or VOLUME@single:ID,resume, where ID has 32 lower-case hexadecimal \
     digits and is not 0; migratable or incoming can replace resume",
);

const NO_SNAPSHOT: ExportRefusal = ExportRefusal::Missing(
    "the volume has no snapshot with this name: `nbdctl snapshot list VOLUME` shows its snapshots",
);

const NO_VOLUME_OR_SNAPSHOT: ExportRefusal = ExportRefusal::Missing(
    "no such volume or snapshot, and an attach creates no volume with @ in its name: \
     `nbdctl snapshot list` shows all snapshots",
);

const SNAPSHOT_WRITER: ExportRefusal = ExportRefusal::Forbidden(
    "a snapshot is read-only: attach it without @single, or clone it with `nbdctl volume clone`",
);

/// A volume or snapshot that exists.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) id: VolumeId,
    /// The name without a suffix of access.
    name: String,
    description: String,
    size: u64,
    pub(super) is_snapshot: bool,
    /// The name of the volume, also for a snapshot.
    pub(super) volume: Arc<str>,
    /// The id of that volume.
    pub(super) volume_id: VolumeId,
    /// The labels of that volume.
    labels: Arc<Labels>,
    /// Set for a standby and for an unfinished volume, but not for their snapshots.
    pub(super) fill: Option<Arc<Fill>>,
}

impl Export {
    pub(super) fn permission(&self, who: &Principal) -> Permission {
        who.permission(&self.volume, &self.labels)
    }

    /// Turns a standby into its last complete round. Returns whether it has one.
    pub(super) fn select_round(&mut self, wants_branch: bool) -> bool {
        let round = self.fill.as_ref().filter(|fill| fill.is_standby()).and_then(|it| it.snapshot);
        let Some((id, size)) = round else { return false };
        (self.id, self.size, self.is_snapshot) = (id, size, true);
        if wants_branch {
            // A device must not continue with another round.
            self.description = snapshot_description(id);
        }
        true
    }
}

impl From<VolumeInfo> for Export {
    fn from(volume: VolumeInfo) -> Self {
        let VolumeInfo { id, name: volume, description, size, labels, fill, .. } = volume;
        let (name, description) = (volume.to_string(), description.to_string());
        Self {
            id,
            name,
            description,
            size,
            is_snapshot: false,
            volume,
            volume_id: id,
            labels,
            fill,
        }
    }
}

/// Fails if this process would look for volumes in the wrong shards.
pub(super) fn check_shard_count(front: &Front) -> Result<(), ExportRefusal> {
    let Some(check) = &front.shard_count_check else { return Ok(()) };
    check.check().map_err(|_| OTHER_SHARD_COUNT)
}

/// Lists the exports of all shards that answer in time. An incomplete list comes with a reason.
pub(super) async fn list(
    front: &Front,
    who: &Principal,
) -> (Vec<(ExportName, String)>, Option<ExportRefusal>) {
    if let Err(refusal) = check_shard_count(front) {
        return (Vec::new(), Some(refusal));
    }
    let ask =
        |shard: ShardClient| async move { (shard.id(), timeout(LIST_MAX, shard.volumes()).await) };
    let mut answers = front.shards.ask_all(ask);
    let (mut exports, mut refusal) = (Vec::new(), None);
    while let Some((shard, answer)) = answers.next().await {
        let Ok(Ok(volumes)) = answer else {
            warn!(%shard, "shard did not list its exports");
            refusal = Some(ExportRefusal::Platform("exports of a shard are missing"));
            continue;
        };
        exports.extend(volumes.iter().filter(|it| is_visible(who, it)).filter_map(|volume| {
            let name = ExportName::from_bytes(volume.name.as_bytes()).ok()?;
            Some((name, volume.description.to_string()))
        }));
    }
    exports.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
    // Both shards of a split may have listed a volume.
    exports.dedup_by(|(a, _), (b, _)| a == b);
    (exports, refusal)
}

/// Finds what an export name means. A volume with exactly this name comes first, so that names
/// from before the suffixes stay valid.
pub(super) async fn target<'a>(
    front: &Front,
    who: &Principal,
    name: &'a ExportName,
) -> Result<Target<'a>, ExportRefusal> {
    let (plain, parsed) = (Target::plain(name.as_str()), Target::parse(name.as_str()));
    if parsed != Ok(plain) {
        let exact = look_up(front, who, plain.volume);
        let exact = if parsed.is_ok_and(|target| target.mode == WriterMode::Resume) {
            // The whole name may belong to another shard, whose outage must not stop a device. The
            // log admits only the volume's last writer, so a wrong guess does no harm.
            timeout(EXACT_NAME_MAX, exact).await.unwrap_or(Ok(Lookup::NotHosted))
        } else {
            exact.await
        };
        if matches!(exact?, Lookup::Found(..)) {
            return Ok(plain);
        }
    }
    parsed.map_err(|InvalidWriterId| BAD_WRITER_ID)
}

/// Returns the client of the target's shard, and the volume or snapshot. It is `None` if an attach
/// would create a volume.
pub(super) async fn find(
    front: &Front,
    who: &Principal,
    target: &Target<'_>,
) -> Result<(ShardClient, Option<Export>), ExportRefusal> {
    let free_in = match look_up(front, who, target.volume).await? {
        Lookup::Found(shard, volume) => return Ok((shard, Some((*volume).into()))),
        Lookup::Free(shard) => Some(shard),
        Lookup::NotHosted => None,
    };
    let missing = match SnapshotName::parse(target.volume) {
        None => NO_VOLUME_OR_SNAPSHOT,
        Some(name) => match look_up(front, who, name.volume).await? {
            Lookup::Found(shard, volume) => match find_snapshot(&shard, *volume, name).await? {
                Some(_) if target.is_single() => return Err(SNAPSHOT_WRITER),
                Some(snapshot) => return Ok((shard, Some(snapshot))),
                None => NO_SNAPSHOT,
            },
            Lookup::Free(_) => NO_VOLUME_OR_SNAPSHOT,
            // Shards raise their levels one by one, so that shard may have the snapshot already.
            Lookup::NotHosted => return Err(OTHER_SHARD),
        },
    };
    let shard = free_in.ok_or_else(|| match target.access {
        Access::Shared if target.volume.contains('@') => missing.clone(),
        Access::Shared => ExportRefusal::Unknown,
        // A device would conclude that its volume was deleted, and fail for good.
        Access::ReadOnly | Access::Single(_) => OTHER_SHARD,
    })?;
    if target.volume.contains('@') && (shard.excludes_at_names() || has_snapshots(&shard).await?) {
        // The new volume would hide a snapshot, and a mistyped name would read as zeroes.
        return Err(missing);
    }
    if may_create(front, who, target) { Ok((shard, None)) } else { Err(ExportRefusal::Unknown) }
}

async fn find_snapshot(
    shard: &ShardClient,
    volume: VolumeInfo,
    name: SnapshotName<'_>,
) -> Result<Option<Export>, ExportRefusal> {
    let found = shard.describe_snapshot(volume.id, name.snapshot).await;
    let found = found.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    Ok(found.map(|snapshot| Export {
        id: snapshot.id,
        name: name.to_string(),
        description: snapshot_description(snapshot.id),
        size: snapshot.size,
        is_snapshot: true,
        fill: None,
        ..volume.into()
    }))
}

/// Clients compare this text to tell snapshots of the same name apart. Never change it.
fn snapshot_description(id: VolumeId) -> String {
    format!("snapshot {}", id.0)
}

/// The description of `VOLUME@ro,branch`. A rollback or a new volume of the same name changes it.
/// It is empty if the leader runs an earlier release.
pub(super) async fn describe_branch(
    shard: &ShardClient,
    volume: VolumeId,
) -> Result<String, ExportRefusal> {
    let state = shard.writer(volume).await.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    // Devices compare this text. Never change it.
    Ok(state.branch.map(|branch| format!("branch {}", branch.0)).unwrap_or_default())
}

/// Whether the shard's format level allows snapshots.
async fn has_snapshots(shard: &ShardClient) -> Result<bool, ExportRefusal> {
    let state = shard.writer(VolumeId(0)).await.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    Ok(state.level >= FormatLevel::SNAPSHOTS)
}

/// Describes `export`, or the volume that an attach would create.
pub(super) fn export_info(
    front: &Front,
    target: &Target<'_>,
    export: Option<&Export>,
) -> Result<ExportInfo, ExportRefusal> {
    let default_size = || front.cluster.current().volumes().default_size.bytes();
    let (name, description, size) = match export {
        Some(export) => (export.name.as_str(), export.description.clone(), export.size),
        None => (target.volume, String::new(), default_size()),
    };
    let name = ExportName::from_bytes(name.as_bytes()).map_err(|_| ExportRefusal::Unknown)?;
    Ok(ExportInfo { name, description, size, read_only: target.access == Access::ReadOnly })
}

fn may_create(front: &Front, who: &Principal, target: &Target<'_>) -> bool {
    front.cluster.current().volumes().auto_create
        && who.manages(target.volume)
        && target.may_create()
        && target.volume.len() <= CREATED_NAME_BYTES_MAX
        && !target.volume.chars().any(char::is_control)
}

/// Creates a volume of the default size, or returns the one that another client has just created.
/// Also returns its shard, which a split may have changed.
pub(super) async fn create(
    front: &Front,
    shard: &ShardClient,
    name: &str,
) -> Result<(ShardClient, Export), ExportRefusal> {
    if let Some(check) = &front.shard_count_check {
        // The nodes may have started after the last round of questions.
        check.ask().await.map_err(|_| OTHER_SHARD_COUNT)?;
    }
    let size = front.cluster.current().volumes().default_size.bytes();
    let (labels, now_ms) = (Labels::new(), unix_time_ms());
    let new = NewVolume { name, size, description: "", labels: &labels, key: None, now_ms };
    let command = command::encode_new_volume(&new).map_err(|_| ExportRefusal::Unknown)?;
    let created = shard.run_at_owner(&command, Subject::Named).await;
    let (shard, outcome) = created.map_err(|GroupStopped| ExportRefusal::Shutdown)?;
    match outcome {
        Outcome::VolumeCreated(volume) => {
            info!(volume = %volume.name, size = volume.size, "created a volume");
            Ok((shard, (*volume).into()))
        }
        Outcome::VolumeExists(volume) | Outcome::VolumeRepeated(volume) => {
            Ok((shard, (*volume).into()))
        }
        Outcome::Rejected(Rejection::Redirected) => Err(NAME_IN_USE),
        Outcome::Rejected(Rejection::UnknownVolume) => Err(JUST_RECOVERED),
        Outcome::Rejected(Rejection::OverQuota) => Err(OVER_QUOTA),
        Outcome::Rejected(Rejection::QuotaUnchecked) => Err(QUOTA_UNCHECKED),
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
        let who = Principal::default();
        for export in ["v@ro", "v@monday@ro", "v@single:0000000000000000000000000000000a,resume"] {
            let refusal = find(&front, &who, &Target::parse(export).unwrap()).await.err();
            assert!(matches!(refusal, Some(ExportRefusal::Platform(_))), "{export}: {refusal:?}");
        }
        let refusal = find(&front, &who, &Target::plain("v")).await.err();
        assert!(matches!(refusal, Some(ExportRefusal::Unknown)), "{refusal:?}");
        let refusal = find(&front, &who, &Target::plain("v@monday")).await.err();
        assert_eq!(refusal, Some(OTHER_SHARD));
    }
}
