//! Stores the settings of the cluster beside its backups.

use nbd_api::saved_settings::{SavedDefaults, SavedQuota, SavedSettings};
use nbd_backup::Repository;
use nbd_copy::{Failure, FailureKind};
use nbd_health::overview::placement::volume_policy;

use super::{Background, jobs, notifications, repositories};

/// Only a backup calls this. A repository that the cluster merely reads may be somebody else's.
pub(super) async fn store(api: &Background, repository: &Repository) -> Result<(), Failure> {
    let (map, id) = (api.cluster.map(), api.cluster.id_search().cluster().id());
    let Some((map, id)) = map.and_then(|map| map.cluster.or(id).map(|id| (map, id))) else {
        return Ok(());
    };
    let (auto_create, default_size) = volume_policy(&map).unzip();
    let quotas = map.quotas.iter().map(|(project, quota)| {
        (project.to_string(), SavedQuota { bytes: quota.bytes, volumes: quota.volumes })
    });
    let settings = SavedSettings {
        cluster: api.cluster.config().name().to_string(),
        repositories: repositories::saved(api),
        jobs: jobs::settings(api),
        quotas: quotas.collect(),
        receivers: notifications::settings(api),
        defaults: SavedDefaults {
            replace_after_seconds: Some(map.replace_after.as_secs()),
            keep_deleted_seconds: Some(map.keep_deleted.as_secs()),
            // 0 would keep a new cluster of `init` at one copy.
            replicas: Some(map.replicas.into()).filter(|count| *count > 0),
            auto_create,
            default_size,
            copy_rate: map.copy_rate.map(u64::from),
        },
    };
    repository.save_settings(&id.to_string(), settings).await.map_err(|error| {
        Failure::new(FailureKind::Other, format!("cannot store the cluster's settings: {error}"))
    })
}
