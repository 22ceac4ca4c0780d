//! Calculates how many slots a leader may reserve. Uses no clock and no I/O.
//!
//! Reservations are a running total since the process started ([`nbd_store::ReservationTally`]).
//! The report of each replica sets a limit for this total:
//!
//! ```text
//!   limit = slots reserved for the entries that its report covers
//!         + slots that were free in its report
//! ```
//!
//! Reservations made after the report thus count without a look-up. Replicas on one file system get
//! equal parts of its space. Of such a part, the shard gets the share that the report offers.
//!
//! New data needs space on every voter. However, one broken replica must not block all new data. A
//! voter that is silent, is far behind or has a full log is ignored while the others form a
//! majority.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use nbd_model::{LogIndex, ReplicaId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1::SpaceReport;

use super::shares::offered_slots;
use super::shortage::Shortage;

/// Number of samples to keep. At one sample every 100 ms, they cover a follower that is 25 s
/// behind.
const SAMPLES_MAX: usize = 256;

/// A recount result expires after this many further reports. That takes about six seconds, which is
/// longer than the leader waits for the last result.
const ANSWER_REPORTS: u8 = 24;

/// Margin (1 GiB) for the entries of the previous leader, whose reservations are unknown.
const PREVIOUS_LEADER_SLOTS: u64 = 16_384;

/// Turns the free slots of a report's node into the slots of this shard.
type ShareRule = fn(&SpaceReport, u64) -> u64;

/// The leader's view of the disk space of all replicas.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Each sample pairs an applied index with the total of reserved slots released by then.
    samples: VecDeque<(LogIndex, u64)>,
    reports: BTreeMap<ReplicaId, ReplicaReports>,
}

#[derive(Debug)]
struct ReplicaReports {
    newest: BasedReport,
    /// The latest recount result, and the number of reports until it expires. A recount finds more
    /// space than a regular report, which assumes that each changed chunk needs a slot.
    answer: Option<(BasedReport, u8)>,
}

#[derive(Debug, Clone, Copy)]
struct BasedReport {
    report: SpaceReport,
    /// Slots reserved for the entries that the report covers. `None` if the report is older than
    /// all samples.
    base: Option<u64>,
}

/// A replica of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberProgress {
    pub(super) replica: ReplicaId,
    pub(super) voter: bool,
    /// Whether the leader received a message from the replica within an election timeout.
    pub(super) active: bool,
    /// The replica's log matches the leader's up to this index.
    pub(super) matched: LogIndex,
    /// The replica cannot catch up from the log. Its free space then says little, because it still
    /// holds data that was deleted.
    pub(super) needs_resync: bool,
    /// The replica catches up from a backlog, so its reports lack the recent deletions.
    pub(super) replaying: bool,
}

/// How much the leader may reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReservationLimit {
    /// Limit for the reservation tally, in slots.
    pub(super) limit: u64,
    /// Only commands that free space can reach a majority.
    pub(super) trims_only: bool,
    /// The replica with the least space.
    pub(super) fullest: Option<ReplicaId>,
}

/// The voters whose logs accept only commands that free space, as far as the leader knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FullLogs {
    pub replicas: BTreeSet<ReplicaId>,
    /// Whether a majority is active and accepts all writes.
    pub majority_has_space: bool,
}

/// The state of a voter. The majority is chosen from the voters in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VoterState {
    Current,
    Behind,
    LogFull,
}

impl ReservationLimit {
    pub(super) const ALL: Self = Self { limit: u64::MAX, trims_only: false, fullest: None };
}

impl Ledger {
    /// Resets the ledger for a new leader. The entries up to `last` come from previous leaders.
    /// `released` is the total of reserved slots released so far.
    pub(super) fn lead(&mut self, last: LogIndex, released: u64) {
        self.samples.clear();
        self.samples.push_back((last, released));
        for reports in self.reports.values_mut() {
            reports.newest.base = None;
            reports.answer = None;
        }
    }

    /// Records a sample. The caller must read the `released` total before `applied`.
    pub(super) fn sample(&mut self, applied: LogIndex, released: u64) {
        if let Some((newest, known)) = self.samples.back_mut()
            && *newest >= applied
        {
            // A reservation is released shortly after its entry is applied.
            if *newest == applied {
                *known = released;
            }
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((applied, released));
    }

    /// Records the report of another replica.
    pub(super) fn on_report(&mut self, from: ReplicaId, report: SpaceReport) {
        let applied = LogIndex(report.applied);
        let covered = self.samples.iter().rev().find(|(index, _)| *index <= applied);
        let base = covered.map(|(_, released)| *released);
        self.record(from, BasedReport { report, base });
    }

    /// Records this replica's own report. `reserved` is the total of reserved slots at that time.
    pub(super) fn on_own_report(&mut self, replica: ReplicaId, report: SpaceReport, reserved: u64) {
        self.record(replica, BasedReport { report, base: Some(reserved) });
    }

    fn record(&mut self, from: ReplicaId, newest: BasedReport) {
        let before = self.reports.remove(&from).and_then(|reports| reports.answer);
        let answer = if newest.report.answered == 0 {
            before.and_then(|(mut based, left)| {
                based.report.share = based.report.share.min(newest.report.share);
                Some((based, left.checked_sub(1)?))
            })
        } else {
            Some((newest, ANSWER_REPORTS))
        };
        self.reports.insert(from, ReplicaReports { newest, answer });
    }

    /// Whether the replica has sent any report. Older releases never send one.
    pub(super) fn knows(&self, replica: ReplicaId) -> bool {
        self.reports.contains_key(&replica)
    }

    /// Whether the member is reachable, and its report covers the entries of earlier leaders.
    pub(super) fn counts(&self, member: &MemberProgress) -> bool {
        member.active
            && self.reports.get(&member.replica).is_some_and(|it| it.newest.base.is_some())
    }

    /// Drops the reports of replicas that are not in `members`.
    pub(super) fn retain_members(&mut self, members: &[MemberProgress]) {
        self.reports.retain(|replica, _| members.iter().any(|member| member.replica == *replica));
    }

    /// Calculates how much the leader may reserve. `members` includes this replica.
    pub(super) fn allowance(&self, members: &[MemberProgress]) -> ReservationLimit {
        self.allowance_of(members, offered_slots)
    }

    /// The limit if each replica offered all free space of its node.
    pub(super) fn whole_limit(&self, members: &[MemberProgress]) -> u64 {
        self.allowance_of(members, |_, free| free).limit
    }

    /// The version of each replica's share, if this share covers all `reserved` slots that the
    /// replica has not counted yet. Reservations do not rely on a replica that is silent or copies.
    pub(super) fn sufficient_shares(
        &self,
        members: &[MemberProgress],
        reserved: u64,
    ) -> Vec<(ReplicaId, u64)> {
        let limits = self.best_limits(members, offered_slots);
        let sufficient = members.iter().filter(|it| {
            !it.voter || it.needs_resync || limits.get(&it.replica).is_none_or(|l| reserved <= *l)
        });
        let version = |id| Some((id, self.reports.get(&id)?.newest.report.share_version));
        sufficient.filter_map(|member| version(member.replica)).collect()
    }

    fn allowance_of(&self, members: &[MemberProgress], share: ShareRule) -> ReservationLimit {
        let voters = members.iter().filter(|member| member.voter);
        let majority = voters.clone().count() / 2 + 1;
        if majority == 1 || is_planted(Fault::OwnDiskOnly) {
            // For a sole voter, the local space check is enough.
            return ReservationLimit::ALL;
        }
        let first = self.samples.front().map_or(LogIndex::ZERO, |(index, _)| *index);
        let limits = self.best_limits(members, share);
        let mut states: Vec<(VoterState, u64, Option<ReplicaId>)> = Vec::new();
        for voter in voters.filter(|voter| voter.active) {
            let id = voter.replica;
            let Some(reports) = self.reports.get(&id) else {
                states.push((VoterState::Current, u64::MAX, None));
                continue;
            };
            let limit = limits.get(&id).copied().unwrap_or_default();
            let state = match &reports.newest {
                BasedReport { report, .. } if report.trims_only => VoterState::LogFull,
                BasedReport { .. } if voter.needs_resync => VoterState::Behind,
                BasedReport { base: None, .. } if voter.matched < first => VoterState::Behind,
                BasedReport { .. } => VoterState::Current,
            };
            states.push((state, limit, Some(id)));
        }
        states.sort_unstable();
        // Include every voter that is at least as healthy as the worst one that a majority needs.
        // Without a majority nothing commits, and a refusal would turn a wait into an error.
        let last = states.get(majority - 1).map_or(VoterState::Behind, |(state, ..)| *state);
        let fullest =
            states.iter().filter(|(state, ..)| *state <= last).min_by_key(|(_, limit, _)| limit);
        let Some((_, limit, fullest)) = fullest else { return ReservationLimit::ALL };
        ReservationLimit {
            limit: *limit,
            trims_only: last == VoterState::LogFull,
            fullest: *fullest,
        }
    }

    /// Finds a voter that follows the log, and whose disk is almost full. `members` includes this
    /// replica.
    pub(super) fn shortage(&self, members: &[MemberProgress]) -> Option<Shortage> {
        let voters =
            members.iter().filter(|it| it.voter && it.active && !it.needs_resync && !it.replaying);
        let newest = |id| Some((id, self.reports.get(&id)?.newest.report));
        Shortage::of(&voters.filter_map(|voter| newest(voter.replica)).collect::<Vec<_>>())
    }

    /// Whether the last report of any replica asks further trims to wait.
    pub(super) fn has_awaited_checkpoint(&self) -> bool {
        self.reports.values().any(|it| it.newest.report.awaits_checkpoint)
    }

    /// Whether a further trim could commit only at a voter that asks it to wait. `members` includes
    /// this replica.
    pub(super) fn majority_awaits_checkpoint(&self, members: &[MemberProgress]) -> bool {
        let voters = members.iter().filter(|member| member.voter);
        let majority = voters.clone().count() / 2 + 1;
        let awaits = |voter: &MemberProgress| {
            self.reports.get(&voter.replica).is_some_and(|it| it.newest.report.awaits_checkpoint)
        };
        let mut active = voters.filter(|voter| voter.active);
        let ready = active.clone().filter(|it| !(it.needs_resync || it.replaying || awaits(it)));
        ready.count() < majority && active.any(awaits)
    }

    /// Finds the voters with full logs. `members` includes this replica.
    pub(super) fn full_logs(&self, members: &[MemberProgress]) -> FullLogs {
        let voters = members.iter().filter(|member| member.voter);
        let majority = voters.clone().count() / 2 + 1;
        let (mut replicas, mut with_space) = (BTreeSet::new(), 0);
        for voter in voters {
            let Some(ReplicaReports { newest, .. }) = self.reports.get(&voter.replica) else {
                continue;
            };
            if newest.report.trims_only {
                replicas.insert(voter.replica);
            } else if voter.active && newest.base.is_some() {
                // Without a base, the report may be from before this replica led.
                with_space += 1;
            }
        }
        FullLogs { replicas, majority_has_space: with_space >= majority }
    }

    /// The higher of each active replica's limits from its latest report and from its recount.
    fn best_limits(
        &self,
        members: &[MemberProgress],
        share: ShareRule,
    ) -> BTreeMap<ReplicaId, u64> {
        let [newest, answers] = [false, true].map(|answers| self.limits(members, answers, share));
        newest.into_iter().zip(answers).map(|(newest, answer)| newest.max(answer)).collect()
    }

    /// Calculates each active replica's limit from its latest report. With `answers`, prefers its
    /// recount result.
    fn limits(
        &self,
        members: &[MemberProgress],
        answers: bool,
        share: ShareRule,
    ) -> BTreeMap<ReplicaId, u64> {
        let choose = |reports: &ReplicaReports| match &reports.answer {
            Some((answer, _)) if answers => *answer,
            _ => reports.newest,
        };
        // A silent replica never corrects its last report, so a shared disk could stay "full".
        let active = members.iter().filter(|member| member.active);
        let chosen: BTreeMap<_, _> = active
            .filter_map(|member| Some((member.replica, choose(self.reports.get(&member.replica)?))))
            .collect();
        let limit = |based: &BasedReport| {
            let SpaceReport { disk, file_slots, disk_slots, claimed_slots, .. } = based.report;
            let same = |other: &&BasedReport| disk != 0 && other.report.disk == disk;
            let others = || chosen.values().filter(same).map(|other| &other.report);
            // Slots that do not fit in the data files come out of the shared file system.
            let beyond =
                |report: &SpaceReport| report.claimed_slots.saturating_sub(report.file_slots);
            let (left, needed, sharing) = if disk == 0 {
                (disk_slots, beyond(&based.report), 1)
            } else {
                // Each report excludes only the growth of its own log.
                let logs = others().map(|report| report.log_slots).fold(0, u64::saturating_add);
                let logs = if is_planted(Fault::OwnLogOnly) { 0 } else { logs };
                let without_logs = |report: &SpaceReport| {
                    report.disk_slots.saturating_sub(logs.saturating_sub(report.log_slots))
                };
                let left = others().map(without_logs).min().unwrap_or_default();
                let needed = others().map(beyond).fold(0, u64::saturating_add);
                // A silent replica keeps its share, because it may only be slow.
                let sharing = self.reports.values().filter(|all| all.newest.report.disk == disk);
                (left, needed, sharing.count() as u64)
            };
            let shared = left.saturating_sub(needed) / sharing.max(1);
            let free = file_slots.saturating_sub(claimed_slots).saturating_add(shared);
            let free = share(&based.report, free);
            match based.base {
                Some(base) => base.saturating_add(free),
                None => {
                    let base = self.samples.front().map_or(0, |(_, released)| *released);
                    base.saturating_add(free.saturating_sub(PREVIOUS_LEADER_SLOTS))
                }
            }
        };
        chosen.iter().map(|(replica, based)| (*replica, limit(based))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    /// Three active voters.
    fn members() -> [MemberProgress; 3] {
        let (matched, needs_resync) = (LogIndex(u64::MAX), false);
        [1, 2, 3].map(|n| MemberProgress {
            replica: id(n),
            voter: true,
            active: true,
            matched,
            needs_resync,
            replaying: false,
        })
    }

    fn report(applied: u64, free: u64) -> SpaceReport {
        SpaceReport { applied, disk_slots: free, shards: 1, ..SpaceReport::default() }
    }

    /// Replica 1 leads from entry 10 and has plenty of space. The others have `free` slots.
    fn leader(free: [u64; 2]) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.lead(LogIndex(10), 0);
        ledger.on_own_report(id(1), report(10, 1 << 30), 0);
        ledger.on_report(id(2), report(10, free[0]));
        ledger.on_report(id(3), report(10, free[1]));
        ledger
    }

    #[test]
    fn the_smallest_disk_sets_the_limit() {
        let allowed = leader([500, 70]).allowance(&members());
        assert_eq!(
            allowed,
            ReservationLimit { limit: 70, trims_only: false, fullest: Some(id(3)) }
        );
        let mut ledger = leader([500, 70]);
        ledger.on_own_report(id(1), report(10, 30), 5);
        assert_eq!(ledger.allowance(&members()).limit, 35, "the leader's own disk counts, too");
    }

    #[test]
    fn trims_wait_only_for_a_follower_that_the_majority_needs() {
        let (mut ledger, mut members) = (leader([500, 70]), members());
        let awaiting = SpaceReport { awaits_checkpoint: true, ..report(10, 70) };
        ledger.on_report(id(3), awaiting);
        assert!(!ledger.majority_awaits_checkpoint(&members));
        members[1].replaying = true;
        assert!(ledger.majority_awaits_checkpoint(&members));
        members[1].replaying = false;
        ledger.on_report(id(2), awaiting);
        assert!(ledger.majority_awaits_checkpoint(&members));
        // The last report of a silent replica would otherwise hold for ever.
        (members[1].active, members[2].active) = (false, false);
        assert!(!ledger.majority_awaits_checkpoint(&members));
    }

    #[test]
    fn reservations_since_a_report_are_subtracted() {
        let mut ledger = leader([1 << 20, 100]);
        // 40 slots went to entries up to 20, and 30 to those up to 30.
        ledger.sample(LogIndex(20), 40);
        ledger.sample(LogIndex(30), 70);
        assert_eq!(ledger.allowance(&members()).limit, 100);
        // The report covers the first 40 slots. The other 30 come out of its 60 free slots.
        ledger.on_report(id(3), report(29, 60));
        assert_eq!(ledger.allowance(&members()).limit, 100);
        ledger.on_report(id(3), report(30, 60));
        assert_eq!(ledger.allowance(&members()).limit, 130);
        // More reservations were released, but no further entry was applied.
        ledger.sample(LogIndex(30), 75);
        ledger.on_report(id(3), report(30, 60));
        assert_eq!(ledger.allowance(&members()).limit, 135);
    }

    #[test]
    fn replicas_on_one_disk_share_its_space() {
        let on = |disk, claimed_slots| SpaceReport { disk, claimed_slots, ..report(10, 330) };
        let mut ledger = leader([0, 0]);
        ledger.on_own_report(id(1), on(7, 10), 0);
        ledger.on_report(id(2), on(7, 10));
        ledger.on_report(id(3), on(7, 10));
        assert_eq!(ledger.allowance(&members()).limit, 100);
        ledger.on_report(id(3), on(8, 30));
        assert_eq!(ledger.allowance(&members()).limit, 155);
        // Free slots in one data file do not help the other replica.
        ledger.on_report(id(2), SpaceReport { file_slots: 1010, ..on(7, 10) });
        assert_eq!(ledger.allowance(&members()).limit, 160);
        // Disk id 0 means unknown.
        for replica in [1, 2, 3] {
            ledger.on_report(id(replica), on(0, 10));
        }
        assert_eq!(ledger.allowance(&members()).limit, 320);
    }

    #[test]
    fn the_growth_of_all_logs_on_one_disk_is_kept_back() {
        // The disk has 1000 free slots.
        let on = |disk, log_slots| SpaceReport { disk, log_slots, ..report(10, 1000 - log_slots) };
        let mut ledger = leader([0, 0]);
        ledger.on_own_report(id(1), on(7, 100), 0);
        ledger.on_report(id(2), on(7, 300));
        ledger.on_report(id(3), on(7, 0));
        assert_eq!(ledger.allowance(&members()).limit, 200);
        ledger.on_report(id(2), on(8, 300));
        assert_eq!(ledger.allowance(&members()).limit, 450);
    }

    #[test]
    fn the_last_report_of_a_silent_replica_does_not_keep_a_shared_disk_full() {
        let shared = |free| SpaceReport { disk: 7, ..report(10, free) };
        let recounted = SpaceReport { answered: 9, ..shared(0) };
        let overwriting = SpaceReport { claimed_slots: 900, ..shared(900) };
        for last in [shared(0), recounted, overwriting] {
            for voter in [true, false] {
                let (mut ledger, mut members) = (leader([0, 0]), members());
                members[2].voter = voter;
                ledger.on_report(id(3), last);
                ledger.on_own_report(id(1), shared(900), 0);
                ledger.on_report(id(2), shared(900));
                assert_eq!(ledger.allowance(&members).limit, 0, "{last:?}");
                members[2].active = false;
                assert_eq!(ledger.allowance(&members).limit, 300, "{last:?}");
            }
        }
    }

    #[test]
    fn shards_of_a_node_share_its_space() {
        let mut ledger = leader([1 << 20, 0]);
        ledger.on_report(id(3), SpaceReport { shards: 4, ..report(10, 400) });
        assert_eq!(ledger.allowance(&members()).limit, 100);
    }

    #[test]
    fn a_smaller_share_limits_a_recount_too_and_must_cover_the_reservations() {
        let offer = |quarters, share_version| {
            let share = Some(crate::disk::space::shares::WHOLE / 4 * quarters);
            SpaceReport { share, share_version, ..report(10, 400) }
        };
        let mut ledger = leader([1 << 20, 0]);
        ledger.on_report(id(3), SpaceReport { answered: 9, ..offer(3, 7) });
        assert_eq!(ledger.allowance(&members()).limit, 300);
        ledger.on_report(id(3), offer(1, 8));
        assert_eq!(
            (ledger.allowance(&members()).limit, ledger.whole_limit(&members())),
            (100, 400)
        );
        let confirms = |slots| ledger.sufficient_shares(&members(), slots).contains(&(id(3), 8));
        assert!(confirms(100) && !confirms(101));
    }

    #[test]
    fn a_replica_that_never_reports_is_of_an_older_version_and_ignored() {
        let mut ledger = leader([0, 90]);
        ledger.retain_members(&[members()[0], members()[2]]);
        assert!(!ledger.knows(id(2)) && ledger.knows(id(3)));
        assert_eq!(ledger.allowance(&members()).limit, 90);
    }

    #[test]
    fn inactive_replicas_and_learners_are_ignored() {
        let mut members = members();
        members[2].active = false;
        assert_eq!(leader([500, 0]).allowance(&members).limit, 500, "replica 3 is inactive");
        assert_eq!(leader([0, 500]).allowance(&members).limit, 0, "both active voters are needed");
        members[1].active = false;
        assert_eq!(leader([0, 0]).allowance(&members).limit, 1 << 30, "writes wait for the others");
        members[2] = MemberProgress { voter: false, active: true, ..members[2] };
        members[1].active = true;
        assert_eq!(leader([500, 0]).allowance(&members).limit, 500, "a learner is ignored");
    }

    #[test]
    fn a_voter_in_a_resync_limits_writes_only_if_the_majority_needs_it() {
        let (mut ledger, mut members) = (leader([500, 0]), members());
        ledger.on_report(id(3), SpaceReport { total_slots: 1000, ..report(10, 0) });
        members[2].needs_resync = true;
        assert_eq!((ledger.allowance(&members).limit, ledger.shortage(&members)), (500, None));
        members[1].active = false;
        assert_eq!(ledger.allowance(&members).limit, 0);
    }

    #[test]
    fn a_replaying_voter_neither_causes_nor_delays_automatic_deletions() {
        let (mut ledger, mut members) = (leader([500, 500]), members());
        members[2].replaying = true;
        ledger.on_report(id(3), SpaceReport { total_slots: 1000, ..report(5, 40) });
        assert_eq!(ledger.shortage(&members), None);
        ledger.on_report(id(2), SpaceReport { total_slots: 1000, ..report(10, 0) });
        assert_eq!(ledger.shortage(&members).unwrap().reclaimed, Some(LogIndex(10)));
    }

    #[test]
    fn a_full_log_stops_all_but_trims_only_if_it_is_needed() {
        let stuck = || SpaceReport { trims_only: true, ..report(10, 0) };
        let mut ledger = leader([500, 0]);
        ledger.on_report(id(3), stuck());
        let allowed = ReservationLimit { limit: 500, trims_only: false, fullest: Some(id(2)) };
        assert_eq!(ledger.allowance(&members()), allowed);
        ledger.on_report(id(2), stuck());
        assert!(ledger.allowance(&members()).trims_only);
    }

    #[test]
    fn a_majority_has_space_only_by_reports_to_this_leader() {
        let stuck = || SpaceReport { trims_only: true, ..report(10, 0) };
        let mut ledger = leader([500, 500]);
        ledger.on_own_report(id(1), stuck(), 0);
        let full = |replicas: &[u64], majority_has_space| {
            let replicas = replicas.iter().copied().map(id).collect();
            FullLogs { replicas, majority_has_space }
        };
        assert_eq!(ledger.full_logs(&members()), full(&[1], true));
        let mut away = members();
        away[2].active = false;
        assert_eq!(ledger.full_logs(&away), full(&[1], false), "one of them is away");
        assert_eq!(ledger.full_logs(&members()[..2]), full(&[1], false), "two need each other");
        // Reports to a previous leader may be stale.
        ledger.lead(LogIndex(20), 0);
        ledger.on_own_report(id(1), stuck(), 0);
        assert_eq!(ledger.full_logs(&members()), full(&[1], false));
        ledger.on_report(id(2), report(20, 500));
        ledger.on_report(id(3), report(20, 500));
        assert_eq!(ledger.full_logs(&members()), full(&[1], true));
        ledger.on_report(id(3), stuck());
        assert_eq!(ledger.full_logs(&members()), full(&[1, 3], false));
    }

    #[test]
    fn a_new_leader_leaves_a_margin_for_earlier_reservations() {
        let mut ledger = leader([1 << 20, 1 << 20]);
        ledger.lead(LogIndex(50), 7);
        ledger.on_own_report(id(1), report(50, 1 << 30), 7);
        assert_eq!(ledger.allowance(&members()).limit, 7 + (1 << 20) - PREVIOUS_LEADER_SLOTS);
        ledger.on_report(id(2), report(50, 900));
        assert_eq!(ledger.allowance(&members()).limit, 907);
        ledger.on_report(id(3), report(49, 800));
        assert_eq!(ledger.allowance(&members()).limit, 7);
        let mut behind = members();
        behind[2].matched = LogIndex(49);
        assert_eq!(ledger.allowance(&behind).limit, 907, "two that are not behind are a majority");
        ledger.on_report(id(3), report(51, 800));
        assert_eq!(ledger.allowance(&members()).limit, 807);
    }

    #[test]
    fn a_recount_result_expires() {
        let mut ledger = leader([1 << 20, 0]);
        ledger.on_report(id(3), SpaceReport { answered: 9, ..report(10, 60) });
        for _ in 0..ANSWER_REPORTS {
            ledger.on_report(id(3), report(10, 0));
            assert_eq!(ledger.allowance(&members()).limit, 60);
        }
        ledger.on_report(id(3), report(10, 0));
        assert_eq!(ledger.allowance(&members()).limit, 0);
    }

    #[test]
    fn a_sole_voter_has_no_shard_limit() {
        let mut ledger = leader([0, 0]);
        ledger.on_own_report(id(1), report(10, 0), 0);
        assert_eq!(ledger.allowance(&members()[..1]), ReservationLimit::ALL);
    }
}
