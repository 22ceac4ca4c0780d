//! Snapshots of unfinished groups. No list shows them, but they take space and reserve their names.

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1::StuckSnapshots;

use super::{Overview, warning};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let describe = |StuckSnapshots { first, count, deciding_shard }: &StuckSnapshots| {
        let message = match count.saturating_sub(1) {
            0 => format!("the snapshot {first:?} of a group is still pending"),
            more => format!("the snapshots {first:?} and {more} more of groups are still pending"),
        };
        let advice = format!(
            "a pending snapshot takes space until shard {deciding_shard} answers: start or \
             recover that shard, and check its links"
        );
        warning(WarningKind::SnapshotPending, None, message, advice)
    };
    overview.answering().flat_map(|(_, reply)| &reply.stuck_snapshots).map(describe).collect()
}
