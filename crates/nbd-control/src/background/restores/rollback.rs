//! Gives a volume the content back that a cancelled restore was replacing.

use nbd_api::FillKind;
use nbd_model::EventKind;
use nbd_rpc::v1::{EndFillRequest, Event};

use super::record::Restore;
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::scope::Scope;
use crate::service::state::now_ms;
use crate::service::views::volume_view;
use crate::service::volumes;

/// Ends the fill of `restore`, if that keeps the previous content. The shard refuses this once
/// another writer has the fill, and does nothing if the volume is open.
pub(super) async fn run(api: &Scope, restore: &Restore) -> Result<(), ErrorResponse> {
    let snapshot = restore.fill_snapshot.as_deref().filter(|_| restore.overwrite);
    let Some(back_to) = snapshot.and_then(|id| u64::from_str_radix(id, 16).ok()) else {
        return Ok(());
    };
    let deadline = api.deadline();
    let (shard, reply) = volumes::find(api, &restore.volume, deadline).await?;
    let found = reply.volume.ok_or_else(|| incomplete(shard))?;
    let volume = found.id;
    let own = volume_view(shard, found).fill.filter(|fill| {
        fill.kind == FillKind::Restore
            && fill.source == restore.backup.to_string()
            && fill.snapshot == restore.fill_snapshot
    });
    let Some(writer) = own.map(|fill| fill.writer) else { return Ok(()) };
    let request =
        EndFillRequest { target: None, volume, writer, force: true, back_to, now_ms: now_ms() };
    api.cluster.end_fill(shard, deadline.left(), request).await?;
    let event = Event::of(EventKind::FillEnded, "rolled the volume back, and opened it to clients");
    api.record(event.of_volume(&restore.volume).of_shard(shard));
    Ok(())
}
