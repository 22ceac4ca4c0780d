//! Decides from the space reports whether a voter's disk is almost full.

use nbd_model::{LogIndex, ReplicaId};
use nbd_rpc::v1::SpaceReport;

/// A disk is almost full below this percentage of free space.
const FREE_PERCENT_MIN: u64 = 5;

/// The disk of a voter is almost full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shortage {
    /// A replica that lacks space.
    pub(crate) replica: ReplicaId,
    /// All voters have freed the space of the snapshots that were deleted up to this entry. `None`
    /// while one of them still reclaims.
    pub(crate) reclaimed: Option<LogIndex>,
}

impl Shortage {
    /// `reports` are the newest reports of the active voters.
    pub(super) fn of(reports: &[(ReplicaId, SpaceReport)]) -> Option<Self> {
        let (replica, _) = *reports.iter().find(|(_, report)| is_almost_full(report))?;
        let reclaimed =
            |report: &SpaceReport| (!report.reclaims).then_some(LogIndex(report.applied));
        Some(Self { replica, reclaimed: reports.iter().map(|(_, it)| reclaimed(it)).min()? })
    }
}

/// Ignores the claimed slots, because they are an upper bound that each checkpoint corrects.
const fn is_almost_full(report: &SpaceReport) -> bool {
    let free = report.file_slots.saturating_add(report.disk_slots);
    free.saturating_mul(100) < report.total_slots.saturating_mul(FREE_PERCENT_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_full_disk_is_a_shortage_and_all_voters_must_have_reclaimed() {
        let [one, two] = [1, 2].map(|id| ReplicaId::new(id).unwrap());
        let of = |first, second| Shortage::of(&[(one, first), (two, second)]);
        let unknown = SpaceReport { applied: 7, ..SpaceReport::default() };
        let enough = SpaceReport { file_slots: 20, disk_slots: 30, total_slots: 1000, ..unknown };
        assert_eq!(of(unknown, SpaceReport { claimed_slots: 50, ..enough }), None);
        let full = SpaceReport { applied: 9, disk_slots: 29, ..enough };
        assert_eq!(of(enough, full), Some(Shortage { replica: two, reclaimed: Some(LogIndex(7)) }));
        let busy = SpaceReport { reclaims: true, ..enough };
        assert_eq!(of(busy, full), Some(Shortage { replica: two, reclaimed: None }));
    }
}
