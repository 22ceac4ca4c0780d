//! `nbdctl volume list --data-dir`: lists the volumes of a stopped node.

use anyhow::Context as _;
use nbd_api::ListedVolume;
use nbd_service::stderr;
use nbd_store::offline::OfflineStore;

use super::{Label, Sort, list_columns, list_row};
use crate::data_dir::{self, DataDirFlags};
use crate::failure::Failure;
use crate::output::Output;

/// The filters and the order of a list.
pub(super) struct Query {
    pub(super) prefix: Option<String>,
    pub(super) labels: Vec<Label>,
    pub(super) sort: Sort,
    pub(super) reverse: bool,
    pub(super) limit: Option<u64>,
}

/// Prints the volumes as a cluster would list them, and the state of each shard on standard error.
pub(super) fn list(
    mut out: Output,
    store: &OfflineStore,
    flags: &DataDirFlags,
    query: &Query,
) -> Result<(), Failure> {
    for shard in &store.shards {
        flags.report(store, shard).iter().for_each(|remark| stderr::print_line(&remark.text));
    }
    let mut volumes = data_dir::volumes(store);
    volumes.retain(|ListedVolume { volume, .. }| {
        volume.name.starts_with(query.prefix.as_deref().unwrap_or_default())
            && query.labels.iter().all(|label| volume.labels.get(&label.key) == Some(&label.value))
    });
    volumes.sort_by(|first, second| {
        let (a, b) = (&first.volume, &second.volume);
        let order = match query.sort {
            Sort::Name => a.name.cmp(&b.name),
            Sort::Size => a.size.cmp(&b.size),
            Sort::Created => a.created.cmp(&b.created),
            Sort::Modified => a.modified.cmp(&b.modified),
            Sort::Allocated => first.allocated.cmp(&second.allocated),
        };
        let order = order.then_with(|| a.name.cmp(&b.name));
        if query.reverse { order.reverse() } else { order }
    });
    volumes.truncate(query.limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX));
    if out.is_json() {
        return out.print(&(serde_json::to_string(&volumes).context("encode the list")? + "\n"));
    }
    let rows = volumes.iter().map(|volume| list_row(&out, volume)).collect();
    out.print_rows(list_columns(), rows)
}
