//! Schedules that take no snapshots.

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1::OverdueSchedules;

use super::{Overview, warning};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let describe = |OverdueSchedules { first, count, reason }: &OverdueSchedules| {
        let message = match count.saturating_sub(1) {
            0 => format!("the scheduled snapshot of volume {first:?} is overdue"),
            more => format!("the scheduled snapshots of {first:?} and {more} more are overdue"),
        };
        warning(
            WarningKind::ScheduleOverdue,
            None,
            message,
            format!("{reason}; the leader retries each minute"),
        )
    };
    overview.answering().flat_map(|(_, reply)| &reply.overdue_schedules).map(describe).collect()
}
