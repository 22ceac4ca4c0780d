//! Compares two snapshots at the shard's leader.

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, VolumeId};
use nbd_rpc::v1;
use nbd_store::limits::CHANGES_BUDGET;
use nbd_store::{ChangedRange, ReadError, ShardReader};
use tonic::Status;

use super::leader::ControlLeader;

impl ControlLeader<'_> {
    pub(super) async fn list_changes(
        &self,
        request: &v1::ListChangesRequest,
    ) -> Result<v1::ListChangesReply, Status> {
        if !request.from.is_multiple_of(CHUNK_BYTES) {
            let text = format!("from: must be a multiple of {CHUNK_BYTES}");
            return Err(Status::invalid_argument(text));
        }
        let (snapshot, since) = (VolumeId(request.snapshot), request.since.map(VolumeId));
        let from = ChunkIndex(request.from / CHUNK_BYTES);
        let find_both = |reader: &ShardReader| {
            let mut ids = std::iter::once(snapshot).chain(since);
            ids.find(|id| reader.volume_snapshot(*id).is_none()).map_or(Ok(()), |id| {
                Err(Status::not_found(format!(
                    "there is no snapshot with the id \"{:016x}\"",
                    id.0
                )))
            })
        };
        self.read_as_leader(find_both).await??;
        let scan = move |reader: &ShardReader| {
            reader.stored().changes(snapshot, since, from, CHANGES_BUDGET)
        };
        let page = self.read_blocking(scan).await;
        // A former leader may have begun a resync, which drops the versions of deleted snapshots.
        self.read_as_leader(find_both).await??;
        let page = page.map_err(|error| match error {
            ReadError::UnknownVolume => Status::not_found("one of the snapshots was deleted"),
            error => Status::internal(format!("cannot compare the snapshots: {error}")),
        })?;
        let ranges = page.ranges.into_iter().map(|ChangedRange { bytes, is_zero }| {
            v1::ChangedRange { offset: bytes.start, length: bytes.end - bytes.start, is_zero }
        });
        let next = page.next.map(|chunk| chunk.0 * CHUNK_BYTES);
        Ok(v1::ListChangesReply { ranges: ranges.collect(), next })
    }
}
