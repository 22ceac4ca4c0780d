//! The volumes that a job covers.

use nbd_api::text::clipped;
use nbd_api::{FillKind, Labels, Volume, human};
use xxhash_rust::xxh3::xxh3_64;

use crate::service::problem::ErrorResponse;
use crate::service::state::Api;
use crate::service::views::volume_view;
use crate::service::volumes::labelled;

const PAGE_VOLUMES: usize = 1000;
pub(super) const NAME_BYTES_MAX: usize = 80;

/// Stands for a volume, whatever its name is.
pub(super) type Key = u64;

#[derive(Debug, Default)]
pub(super) struct Covered {
    /// Without their labels and descriptions, which can be large.
    pub(super) volumes: Vec<Volume>,
    pub(super) missing_shards: Vec<u32>,
}

pub(super) fn key(volume: &Volume) -> Key {
    let created = volume.created.unwrap_or_default().as_millisecond();
    xxh3_64(format!("{} {created}", volume.id).as_bytes())
}

pub(super) fn short_name(volume: &Volume) -> String {
    clipped(&human::name(&volume.name), NAME_BYTES_MAX)
}

/// No label alone exempts a volume: a standby admits no client, and an emptied claim has 4 KiB.
pub(super) fn needs_backup(volume: &Volume) -> bool {
    let is_standby = volume.fill.as_ref().is_some_and(|fill| fill.kind == FillKind::Standby);
    !is_standby && !volume.is_emptied_claim()
}

/// `None` while a shard does not answer.
pub(super) async fn count(api: &Api, labels: &Labels) -> Option<u64> {
    let mut count = 0;
    let missing = visit(api, labels, |_| count += 1).await.ok()?;
    missing.is_empty().then_some(count)
}

pub(super) async fn covered(api: &Api, labels: &Labels) -> Result<Covered, ErrorResponse> {
    let mut volumes = Vec::new();
    let add = |volume: Volume| {
        volumes.push(Volume { labels: Labels::new(), description: String::new(), ..volume });
    };
    let missing_shards = visit(api, labels, add).await?;
    Ok(Covered { volumes, missing_shards })
}

/// Calls `each` for the volumes with these labels. Returns the shards that did not answer.
pub(super) async fn visit(
    api: &Api,
    labels: &Labels,
    mut each: impl FnMut(Volume),
) -> Result<Vec<u32>, ErrorResponse> {
    let (mut after, mut missing) = (None, Vec::new());
    loop {
        let page = labelled(api, "", labels, after, PAGE_VOLUMES).await?;
        after = page.items.last().filter(|_| page.more).map(|(_, volume)| volume.name.clone());
        let volumes = page.items.into_iter().map(|(shard, volume)| volume_view(shard, volume));
        volumes.filter(needs_backup).for_each(&mut each);
        missing.extend(page.missing);
        if after.is_none() {
            missing.sort_unstable();
            missing.dedup();
            return Ok(missing);
        }
    }
}
