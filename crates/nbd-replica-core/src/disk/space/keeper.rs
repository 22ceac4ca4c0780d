//! Exchanges space reports, runs recounts and updates the reservation limit, in the group task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nbd_consensus::{OutMessage, RaftStatus, Role};
use nbd_model::{LogIndex, ReplicaId, ShardId};
use nbd_rpc::v1::SpaceReport;
use nbd_service::tasks;
use nbd_service::workers::spawn_blocking;
use nbd_store::limits::SPARE_SLOTS;
use nbd_store::{ReadError, ShardReader, SpaceStatus};
use tracing::{info, warn};

use super::NodeSpace;
use super::ledger::{FullLogs, Ledger, MemberProgress, ReservationLimit};
use super::shard::{Recount, ShardSpace};
use super::shares::{Offer, WHOLE, offered_slots};
use crate::group::handle::GroupHandle;

/// Ticks between two reports to a replica, and between two updates of the limit: 250 ms.
const REPORT_TICKS: u64 = 10;

/// Ticks between two samples of the reservation tally: 100 ms.
const SAMPLE_TICKS: u64 = 4;

/// Ticks that the leader waits for answers: 5 s. A checkpoint rarely takes longer.
const ANSWER_TICKS: u64 = 200;

/// Ticks for which a new leader assumes that each voter is reachable: 300 ms, an election timeout.
const NEW_LEADER_TICKS: u64 = 12;

/// What a new leader may reserve meanwhile (4 MiB) at a voter whose space it does not know.
const UNREPORTED_SLOTS: u64 = 64;

/// Without a leader's report for this many ticks (2 s), a smaller share needs no confirmation. A
/// leader stops counting on a silent replica much sooner.
const UNLED_TICKS: u64 = 80;

/// How long a recount waits for a larger share: longer than [`UNLED_TICKS`], and half of
/// [`ANSWER_TICKS`].
const SHARE_WAIT: Duration = Duration::from_millis(2500);

/// Shares change at the ticks of other groups, so a recount need not look more often.
const SHARE_POLL: Duration = Duration::from_millis(25);

/// With this many free slots (64 MiB), a recount skips the checkpoint.
const PLENTY_SLOTS: u64 = 1024;

/// With fewer free slots (1 MiB), the disk is logged as full.
const FULL_SLOTS: u64 = 16;

/// Tracks the disk space of a shard for one replica.
pub(crate) struct SpaceKeeper {
    reader: ShardReader,
    replica: ReplicaId,
    node: NodeSpace,
    space: Arc<ShardSpace>,
    ledger: Ledger,
    leads: bool,
    /// On a new leader, until each voter has answered or counts as unreachable.
    takeover: Option<Takeover>,
    /// The limit may ignore a voter. Each tick then checks for its return.
    misses_voter: bool,
    /// On a follower: the leader, and the tick of its first report.
    leader: Option<(ReplicaId, u64)>,
    ticks: u64,
    sent: BTreeMap<ReplicaId, SentReport>,
    /// On the leader: the recount in progress.
    question: Option<PendingRecount>,
    /// On the leader: the number of the next recount. Starts at random, so that replicas do not
    /// confuse it with a recount from before a restart.
    next_question: u64,
    /// Sender and number of the latest recount request that this replica received.
    asked: Option<(ReplicaId, u64)>,
    /// The result of the requested recount, until it is sent.
    answer: Option<SpaceReport>,
    /// Whether the warning about a full disk was logged.
    logged_full: bool,
    /// The version of this replica's share at the last tick.
    share_version: u64,
    /// Ticks since that version has changed, or a leader that confirms shares has reported.
    unled_ticks: u64,
    /// On the leader: the confirmed version of each replica's share.
    confirmed: BTreeMap<ReplicaId, u64>,
    /// On the leader: a share has shrunk, and a recount of another shard may be waiting.
    owes_confirmation: bool,
    /// See [`SpaceReport::awaits_checkpoint`].
    awaits_checkpoint: bool,
}

/// The last report sent to a replica.
struct SentReport {
    tick: u64,
    /// Whether the log was kept for trims, and whether the replica awaited a checkpoint.
    flags: (bool, bool),
    question: u64,
    /// The own version of a share, and the confirmed one of the receiver.
    shares: (u64, Option<u64>),
}

/// The tick and the reservation tally at which this replica began to lead.
#[derive(Clone, Copy)]
struct Takeover {
    tick: u64,
    reserved: u64,
}

struct PendingRecount {
    number: u64,
    /// The latest local request that this recount covers.
    request: u64,
    since: u64,
    answered: Vec<ReplicaId>,
}

impl SpaceKeeper {
    pub(crate) fn new(
        reader: ShardReader,
        replica: ReplicaId,
        node: NodeSpace,
        space: Arc<ShardSpace>,
    ) -> Self {
        space.allow(ReservationLimit::ALL, u64::MAX);
        node.shares.add(reader.shard());
        Self {
            reader,
            replica,
            node,
            space,
            ledger: Ledger::default(),
            leads: false,
            takeover: None,
            misses_voter: false,
            leader: None,
            ticks: 0,
            sent: BTreeMap::new(),
            question: None,
            next_question: rand::random::<u64>() | 1,
            asked: None,
            answer: None,
            logged_full: false,
            share_version: 0,
            unled_ticks: 0,
            confirmed: BTreeMap::new(),
            owes_confirmation: false,
            awaits_checkpoint: false,
        }
    }

    pub(crate) const fn set_awaits_checkpoint(&mut self, awaits_checkpoint: bool) {
        self.awaits_checkpoint = awaits_checkpoint;
    }

    /// Returns the reports to send along with `messages`.
    pub(crate) fn reports(
        &mut self,
        messages: &[OutMessage],
        applied: LogIndex,
    ) -> Vec<(ReplicaId, SpaceReport)> {
        let mut reports = Vec::new();
        for message in messages {
            reports.extend(self.report_to(message.to, applied).map(|report| (message.to, report)));
        }
        reports
    }

    fn report_to(&mut self, to: ReplicaId, applied: LogIndex) -> Option<SpaceReport> {
        let awaits_checkpoint = self.awaits_checkpoint;
        let flags = (self.node.gauge.keeps_log_for_trims(), awaits_checkpoint);
        let question = self.question.as_ref().map_or(0, |question| question.number);
        let answers = self.answer.is_some() && self.asked.is_some_and(|(who, _)| who == to);
        let confirmed_share = self.leads.then(|| self.confirmed.get(&to).copied().unwrap_or(0));
        let shares = (self.share_version, confirmed_share);
        // A new leader waits for a report that covers its first entry.
        let is_awaited = self.leader.is_some_and(|(_, tick)| self.ticks - tick < NEW_LEADER_TICKS);
        let interval = if is_awaited { 1 } else { REPORT_TICKS };
        let is_due = self.sent.get(&to).is_none_or(|sent| {
            self.ticks - sent.tick >= interval
                || sent.flags != flags
                || sent.question != question
                || sent.shares != shares
        });
        if !is_due && !answers {
            return None;
        }
        self.sent.insert(to, SentReport { tick: self.ticks, flags, question, shares });
        let answer = if answers { self.answer.take() } else { None };
        let report = answer.unwrap_or_else(|| self.node.report(&self.reader, applied, 0));
        let report = self.within_share(report);
        let shards = self.node.shares.replay_divisor(self.reader.shard()).unwrap_or(report.shards);
        Some(SpaceReport { question, confirmed_share, shards, awaits_checkpoint, ..report })
    }

    /// The result of a recount may be older than the last change of the share.
    fn within_share(&self, report: SpaceReport) -> SpaceReport {
        let offer = self.node.shares.offer(self.reader.shard());
        with_offer(report, Offer { parts: offer.parts.min(report.share()), ..offer })
    }

    fn on_share(&mut self, from: ReplicaId, report: &SpaceReport) {
        if self.leads {
            self.owes_confirmation |= self.confirmed.get(&from) != Some(&report.share_version);
        } else if let Some(version) = report.confirmed_share {
            self.unled_ticks = 0;
            self.leader = self.leader.filter(|(it, _)| *it == from).or(Some((from, self.ticks)));
            self.node.shares.confirm(self.reader.shard(), version);
        }
        self.node.shares.set_old_leader(self.reader.shard(), !self.leads && report.share.is_none());
    }

    fn tick_share(&mut self) {
        let Offer { version, .. } = self.node.shares.offer(self.reader.shard());
        self.unled_ticks += 1;
        if version != self.share_version {
            (self.share_version, self.unled_ticks, self.owes_confirmation) = (version, 0, true);
        } else if self.leads {
            self.unled_ticks = 0;
        } else if self.unled_ticks == UNLED_TICKS {
            self.node.shares.confirm(self.reader.shard(), version);
        }
    }

    /// Call this once the new limit is in force, so that no reservation can pass the old one.
    fn confirm_shares(&mut self, members: &[MemberProgress]) {
        self.owes_confirmation = false;
        self.confirmed.extend(self.ledger.sufficient_shares(members, self.space.tally.reserved()));
        self.confirmed.retain(|replica, _| self.ledger.knows(*replica));
        if let Some(version) = self.confirmed.get(&self.replica) {
            self.node.shares.confirm(self.reader.shard(), *version);
        }
    }

    /// Handles a report from another replica.
    pub(crate) fn on_report(&mut self, from: ReplicaId, report: SpaceReport, group: &GroupHandle) {
        let SpaceReport { question, answered, .. } = report;
        self.ledger.on_report(from, report);
        self.on_share(from, &report);
        if report.file_slots.saturating_add(report.disk_slots) < SPARE_SLOTS {
            // Slower writes and paused flattens cannot help a resync that waits for space.
            group.write_throttle().forget(from);
        }
        if report.awaits_checkpoint {
            group.write_throttle().excuse_replay(from);
        }
        if let Some(pending) = self.question.as_mut().filter(|asked| asked.number == answered) {
            pending.answered.push(from);
        }
        if question != 0 && self.asked != Some((from, question)) {
            self.asked = Some((from, question));
            self.answer = None;
            self.start_recount(from, question, group);
        }
    }

    /// Handles the result of a local recount.
    pub(crate) fn on_recount(&mut self, recount: Recount) {
        let Recount { from, report, reserved } = recount;
        if from != self.replica {
            if self.asked == Some((from, report.answered)) {
                self.answer = Some(report);
            }
            return;
        }
        if let Some(question) = self.question.as_mut().filter(|q| q.number == report.answered) {
            question.answered.push(from);
            self.ledger.on_own_report(from, self.within_share(report), reserved);
        }
    }

    /// Advances by one Raft tick. Calls `status` only if necessary.
    pub(crate) fn tick(&mut self, status: impl FnOnce() -> RaftStatus, group: &GroupHandle) {
        self.ticks += 1;
        self.tick_share();
        let requested = self.space.requested.load(Ordering::Relaxed);
        let is_requested = requested > *self.space.completed.borrow();
        if !self.leads {
            if is_requested {
                self.space.completed.send_replace(requested);
            }
            return;
        }
        if self.question.is_none() && is_requested {
            let number = self.next_question;
            self.next_question = number.wrapping_add(2);
            let (since, answered) = (self.ticks, Vec::new());
            self.question = Some(PendingRecount { number, request: requested, since, answered });
            self.start_recount(self.replica, number, group);
        }
        if self.ticks.is_multiple_of(SAMPLE_TICKS) {
            // Read the tally first, so that the applied index covers all released reservations.
            let released = self.space.tally.released();
            self.ledger.sample(group.reader().applied(), released);
        }
        if self.question.is_some()
            || self.misses_voter
            || self.owes_confirmation
            || self.ledger.has_awaited_checkpoint()
            || !self.space.are_followers_ready()
            || self.ticks.is_multiple_of(REPORT_TICKS)
        {
            self.update_limit(&status());
        }
    }

    /// Updates the state if the replica has gained or lost leadership.
    pub(crate) fn set_role(&mut self, role: Role, status: impl FnOnce() -> RaftStatus) {
        let leads = role == Role::Leader;
        if leads == self.leads {
            return;
        }
        (self.leads, self.leader) = (leads, None);
        self.question = None;
        if leads {
            self.takeover =
                Some(Takeover { tick: self.ticks, reserved: self.space.tally.reserved() });
            self.space.is_provisional.send_replace(true);
            let status = status();
            self.ledger.lead(status.last, self.space.tally.released());
            self.update_limit(&status);
        } else {
            // Release waiting mutations. Their proposals will report the leader change.
            self.space.allow(ReservationLimit::ALL, u64::MAX);
            self.end_takeover();
            *self.space.full_logs.lock() = FullLogs::default();
            *self.space.shortage.lock() = None;
            self.space.delay_trims(false);
            self.space.completed.send_replace(self.space.requested.load(Ordering::Relaxed));
        }
    }

    /// Recalculates the limit, and finishes the recount once all answers have arrived.
    fn update_limit(&mut self, status: &RaftStatus) {
        let others = status.peers.iter().map(|peer| MemberProgress {
            replica: peer.replica,
            voter: !peer.learner,
            active: peer.active,
            matched: peer.matched,
            // A new leader assumes at first that no follower has any entry.
            needs_resync: peer.snapshot || (1..status.compacted.0).contains(&peer.matched.0),
            replaying: peer.replaying,
        });
        let local = MemberProgress {
            replica: self.replica,
            voter: true,
            active: true,
            matched: status.last,
            needs_resync: false,
            replaying: false,
        };
        let members: Vec<MemberProgress> = others.chain([local]).collect();
        let reserved = self.space.tally.reserved();
        // Each report ages the result of a recount, so the search for a voter makes none.
        let has_changed = self.takeover.is_some() || self.owes_confirmation;
        if (self.question.is_none() && has_changed) || self.ticks.is_multiple_of(REPORT_TICKS) {
            self.ledger.on_own_report(
                self.replica,
                self.node.report(&self.reader, status.applied, 0),
                reserved,
            );
        }
        self.ledger.retain_members(&members);
        self.sent.retain(|replica, _| members.iter().any(|member| member.replica == *replica));
        let allowance = self.ledger.allowance(&members);
        self.misses_voter = members.iter().any(|it| it.voter && !self.ledger.counts(it));
        let provisional = self.provisional_limit(&members, status.last);
        let limit = allowance.limit.min(provisional.unwrap_or(u64::MAX));
        self.space
            .allow(ReservationLimit { limit, ..allowance }, self.ledger.whole_limit(&members));
        *self.space.full_logs.lock() = self.ledger.full_logs(&members);
        *self.space.shortage.lock() = self.ledger.shortage(&members);
        self.space.delay_trims(self.ledger.majority_awaits_checkpoint(&members));
        if provisional.is_some() {
            // Wakes the mutations that may fit by now.
            self.space.is_provisional.send_replace(true);
            return;
        }
        self.end_takeover();
        self.confirm_shares(&members);
        let Some(question) = &self.question else { return };
        let is_awaited = |member: &MemberProgress| {
            member.voter
                && member.active
                && self.ledger.knows(member.replica)
                && !question.answered.contains(&member.replica)
        };
        if members.iter().any(is_awaited) && self.ticks - question.since < ANSWER_TICKS {
            return;
        }
        self.space.completed.send_replace(question.request);
        self.question = None;
        self.log_fullness(allowance, reserved);
    }

    /// The limit of a new leader that still waits for a voter. Right after an election, all voters
    /// seem unreachable, so the usual limit would ignore their disks.
    fn provisional_limit(&self, members: &[MemberProgress], last: LogIndex) -> Option<u64> {
        let takeover = self
            .takeover
            .filter(|it| self.misses_voter && self.ticks - it.tick < NEW_LEADER_TICKS)?;
        let knows_all = members.iter().all(|it| !it.voter || self.ledger.knows(it.replica));
        let assume = |it: &MemberProgress| MemberProgress { active: true, matched: last, ..*it };
        let limit = self.ledger.allowance(&members.iter().map(assume).collect::<Vec<_>>()).limit;
        Some(if knows_all { limit } else { limit.min(takeover.reserved + UNREPORTED_SLOTS) })
    }

    fn end_takeover(&mut self) {
        if self.takeover.take().is_some() {
            self.space.is_provisional.send_replace(false);
        }
    }

    /// Logs when a disk becomes full, and when it has space again.
    fn log_fullness(&mut self, allowance: ReservationLimit, reserved: u64) {
        let is_full = allowance.limit.saturating_sub(reserved) < FULL_SLOTS || allowance.trims_only;
        if is_full == self.logged_full {
            return;
        }
        self.logged_full = is_full;
        let (shard, replica) = (self.reader.shard(), allowance.fullest.unwrap_or(self.replica));
        if is_full {
            warn!(
                %shard, %replica,
                "the disk of this replica is full: new data gets ENOSPC until the disk has space \
                 again, or clients trim"
            );
        } else {
            info!(%shard, "all replicas have disk space again");
        }
    }

    /// Starts a local recount. If space is short, runs a checkpoint and counts again.
    fn start_recount(&self, from: ReplicaId, question: u64, group: &GroupHandle) {
        let (node, space, group) = (self.node.clone(), Arc::clone(&self.space), group.clone());
        tasks::spawn(async move {
            node.enlarge_share(group.shard()).await;
            let mut recount = node.recount(&space, group.reader()).await;
            let members = group.reader().membership();
            let replicas = (members.voters().len() + members.learners().len()) as u64;
            if !recount.as_ref().is_some_and(|(report, _)| has_plenty(report, replicas)) {
                node.checkpoints.attempt().await;
                recount = node.recount(&space, group.reader()).await;
            }
            let Some((report, reserved)) = recount else { return };
            let report = SpaceReport { answered: question, ..report };
            group.space_recounted(Recount { from, report, reserved });
        });
    }
}

impl Drop for SpaceKeeper {
    fn drop(&mut self) {
        self.node.shares.remove(self.reader.shard());
        self.space.delay_trims(false);
    }
}

fn with_offer(report: SpaceReport, Offer { parts, version }: Offer) -> SpaceReport {
    let shards = WHOLE.div_ceil(parts.max(1));
    SpaceReport { share: Some(parts), share_version: version, shards, ..report }
}

/// Whether the space suffices even if all `replicas` share the file system. Only the leader knows
/// which of them do, and it adds up their claims.
fn has_plenty(report: &SpaceReport, replicas: u64) -> bool {
    let other_logs = report.log_slots.saturating_mul(replicas.saturating_sub(1));
    let shared = report.disk_slots.saturating_sub(other_logs) / replicas.max(1);
    let free = report.file_slots.saturating_add(shared);
    let free = offered_slots(report, free.saturating_sub(report.claimed_slots));
    // Only a successful checkpoint clears `trims_only`.
    !report.trims_only && free >= PLENTY_SLOTS
}

impl NodeSpace {
    /// Demands a larger share, and gives the leaders of the other shards time to let go.
    async fn enlarge_share(&self, shard: ShardId) {
        let start = Instant::now();
        self.shares.demand(shard, start);
        while self.shares.is_growing(shard) && start.elapsed() < SHARE_WAIT {
            tokio::time::sleep(SHARE_POLL).await;
        }
    }

    /// Builds a report that covers the entries up to `applied`. `allocated` is the number of
    /// changed chunks that need no new slot.
    fn report(&self, reader: &ShardReader, applied: LogIndex, allocated: u64) -> SpaceReport {
        // Read this first, so that the numbers include the slots of a finished reclaim.
        let reclaims = reader.is_reclaiming();
        // The numbers must also include what the previous holder of the share has used.
        let offer = self.shares.offer(reader.shard());
        let SpaceStatus { file, disk, log, total, claimed, trims_only } =
            self.gauge.status(allocated);
        let report = SpaceReport {
            applied: applied.0,
            // The limit of this node's file must not pass for that of a shared file system.
            disk: if self.gauge.is_far_below_disk() { 0 } else { self.disk },
            file_slots: file,
            disk_slots: disk,
            claimed_slots: claimed,
            trims_only,
            total_slots: total,
            reclaims,
            log_slots: log,
            ..SpaceReport::default()
        };
        with_offer(report, offer)
    }

    /// Builds an exact report by checking each changed chunk. Also returns the reservation tally
    /// from before the count. Returns `None` on disk or database errors, which are reported
    /// elsewhere.
    async fn recount(
        &self,
        space: &ShardSpace,
        reader: &ShardReader,
    ) -> Option<(SpaceReport, u64)> {
        let (reserved, applied) = (space.tally.reserved(), reader.applied());
        let (node, reader) = (self.clone(), reader.clone());
        let count = move || {
            let allocated = reader.stored().pending_allocated()?;
            node.gauge.refresh().map_err(ReadError::Io)?;
            Ok::<_, ReadError>(node.report(&reader, applied, allocated))
        };
        let report = spawn_blocking(count).await.ok()?.ok()?;
        Some((report, reserved))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader's limit if three replicas send the same report.
    fn limit_of_three(report: SpaceReport) -> u64 {
        let mut ledger = Ledger::default();
        ledger.lead(LogIndex::ZERO, 0);
        let members = [1, 2, 3].map(|id| {
            let replica = ReplicaId::new(id).unwrap();
            ledger.on_report(replica, report);
            let (matched, needs_resync, replaying) = (LogIndex::ZERO, false, false);
            MemberProgress { replica, voter: true, active: true, matched, needs_resync, replaying }
        });
        ledger.allowance(&members).limit
    }

    // Goal: overwrites in another shard claim slots until a checkpoint, but cause no ENOSPC.
    #[test]
    fn a_recount_skips_the_checkpoint_only_if_the_leader_finds_space() {
        let idle = SpaceReport { disk: 7, disk_slots: 9000, shards: 2, ..SpaceReport::default() };
        assert!(has_plenty(&idle, 3));
        for claimed_slots in [3000, 2000, 1000, 500] {
            for file_slots in [0, 1000, 6000] {
                let report = SpaceReport { file_slots, claimed_slots, ..idle };
                let limit = limit_of_three(report);
                assert_eq!(has_plenty(&report, 3), limit >= PLENTY_SLOTS, "{limit}: {report:?}");
            }
        }
    }
}
