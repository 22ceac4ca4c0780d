//! Decides from the space reports whether a voter's disk is almost full.

use nbd_model::{LogIndex, ReplicaId};
use nbd_rpc::v1::SpaceReport;

/// A disk is almost full below this percentage of free space.
const FREE_PERCENT_MIN: u64 = 5;

/// A large disk is almost full only below this number of free slots (16 GiB). That is enough for
/// the writes that arrive while snapshots are deleted.
const FREE_SLOTS_ENOUGH: u64 = 1 << 18;

/// The disk of a voter is almost full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// The replica that lacks the most space.
    pub replica: ReplicaId,
    /// Freeing this many slots ends the shortage on all voters.
    pub missing_slots: u64,
    /// All voters have freed the space of the snapshots that were deleted up to this entry. `None`
    /// while one of them still reclaims.
    pub reclaimed: Option<LogIndex>,
}

impl Shortage {
    /// `reports` are the newest reports of the active voters.
    pub(super) fn of(reports: &[(ReplicaId, SpaceReport)]) -> Option<Self> {
        let missing = reports.iter().map(|(replica, report)| (missing_slots(report), *replica));
        let (missing_slots, replica) = missing.max().filter(|(slots, _)| *slots > 0)?;
        let reclaimed =
            |report: &SpaceReport| (!report.reclaims).then_some(LogIndex(report.applied));
        let reclaimed = reports.iter().map(|(_, it)| reclaimed(it)).min()?;
        Some(Self { replica, missing_slots, reclaimed })
    }
}

/// Ignores the claimed slots, because they are an upper bound that each checkpoint corrects.
fn missing_slots(report: &SpaceReport) -> u64 {
    let wanted = report.total_slots.saturating_mul(FREE_PERCENT_MIN).div_ceil(100);
    let free = report.file_slots.saturating_add(report.disk_slots);
    wanted.min(FREE_SLOTS_ENOUGH).saturating_sub(free)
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
        let shortage = Shortage { replica: two, missing_slots: 1, reclaimed: Some(LogIndex(7)) };
        assert_eq!(of(enough, full), Some(shortage));
        let fuller = SpaceReport { disk_slots: 0, ..enough };
        assert_eq!(
            of(fuller, full),
            Some(Shortage { replica: one, missing_slots: 30, ..shortage })
        );
        let busy = SpaceReport { reclaims: true, ..enough };
        assert_eq!(of(busy, full), Some(Shortage { reclaimed: None, ..shortage }));
    }

    #[test]
    fn a_large_disk_needs_no_more_than_a_fixed_amount() {
        let slots = |gibibytes: u64| gibibytes << 14;
        let huge = SpaceReport { total_slots: slots(10_000), ..SpaceReport::default() };
        let missing = |free| missing_slots(&SpaceReport { disk_slots: slots(free), ..huge });
        assert_eq!((missing(16), missing(15)), (0, slots(1)));
    }
}
