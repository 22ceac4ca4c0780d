//! Decides which reads of an attachment a follower may answer.
//!
//! Under a [`ReadLease`], only the session's own mutations change its data. The leader tells how
//! far it has applied the log before it answers a mutation. A follower that is as far has the
//! current data of that range.
//!
//! All times are readings of one clock, which must keep running while the machine is suspended.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use nbd_model::{EntryId, LogIndex, ReadLease, decode_all};
use nbd_planted::{Fault, is_planted};

use crate::session::{ClientSession, QueryId};

/// The id of a request for a lease that belongs to no single read. No query has it.
pub const RENEWAL: QueryId = QueryId(0);

/// Answered mutations whose ranges are kept. All reads depend on the older ones. A follower learns
/// of a commit with the next entry, so it usually lags by the mutations in flight, at most 256.
const ANSWERED_MAX: usize = 256;

/// The pause after a refusal. The usual cause is a command that waits for one lease.
const REFUSAL_PAUSE: Duration = Duration::from_millis(100);

/// Without a lease, longer reads wait for one. At the leader, their data could fill the relay, and
/// each lease would end before it arrives.
const SMALL_READ_BYTES_MAX: u64 = 8 << 10;

/// How long no read waits for a lease, after a refusal or two late leases.
const WAIT_PAUSE: Duration = Duration::from_secs(2);

/// After this time, a read counts as hung. Far more than a working disk needs, and less than a
/// failover. [`crate::ReadSpeed`] judges the reads that end.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

/// Where a read goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRoute {
    /// To the leader.
    Leader,
    /// To the follower, which must have applied this entry.
    Follower(EntryId),
    /// Nowhere yet. The caller asks the leader for a lease, under the id of the read.
    AskFirst,
    /// Nowhere yet. The read waits for the answer to [`RENEWAL`].
    Wait,
}

/// The state of local reads. It lasts for one attachment.
#[derive(Debug)]
pub struct LocalReads {
    /// The lease ends at this time.
    lease_end: Duration,
    renewal: Renewal,
    /// The last lease had nearly ended when it arrived, and reads wait for the next one.
    was_late: bool,
    /// No read waits for a renewal before this time.
    waits_from: Duration,
    /// The leader's last position. Zero before the first.
    position: LogIndex,
    /// Every read depends on this entry.
    floor: EntryId,
    /// The sequence numbers and ranges of the mutations in flight, oldest first.
    unanswered: VecDeque<(u64, Range<u64>)>,
    /// The latest answered mutations. Their positions never decrease.
    answered: VecDeque<(LogIndex, Range<u64>)>,
    /// The reads that wait for a lease.
    asking: BTreeMap<QueryId, Range<u64>>,
    at_follower: BTreeMap<QueryId, Read>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renewal {
    DueAt(Duration),
    AskedAt(Duration),
    /// The leader has the read mode `quorum`.
    ForEachRead,
}

#[derive(Debug)]
struct Read {
    range: Range<u64>,
    began: Duration,
    /// A majority has confirmed the leader for this read, so it needs no clock.
    is_confirmed: bool,
}

impl LocalReads {
    /// Begins without a lease. The attachment must not have asked for one yet.
    #[must_use]
    pub fn new<T>(session: &ClientSession<T>) -> Self {
        let mut reads = Self {
            lease_end: Duration::ZERO,
            renewal: Renewal::DueAt(Duration::ZERO),
            was_late: false,
            waits_from: Duration::ZERO,
            position: LogIndex::ZERO,
            floor: EntryId::default(),
            unanswered: VecDeque::new(),
            answered: VecDeque::new(),
            asking: BTreeMap::new(),
            at_follower: BTreeMap::new(),
        };
        session.pending_commands().for_each(|command| reads.submitted(command));
        reads
    }

    /// Records a mutation before it is sent.
    pub fn submitted(&mut self, command: &[u8]) {
        if let Some(Ok(decoded)) = decode_all(command).next() {
            let header = decoded.header;
            let range = header.offset..header.offset.saturating_add(header.length);
            self.unanswered.push_back((header.seq, range));
        }
    }

    /// Records how far the leader has applied the log. The first position precedes the first lease.
    /// It covers the session's opening, and all mutations that were answered before.
    pub fn leader_reached(&mut self, position: LogIndex) {
        if self.position == LogIndex::ZERO {
            self.floor.index = position;
        }
        self.position = position;
    }

    /// Records the leader's answer to a mutation, also a refusal.
    pub fn answered(&mut self, seq: u64) {
        let at = self.unanswered.iter().position(|(pending, _)| *pending == seq);
        let Some((_, range)) = at.and_then(|at| self.unanswered.remove(at)) else { return };
        if self.answered.len() == ANSWERED_MAX
            && let Some((oldest, _)) = self.answered.pop_front()
        {
            self.floor.index = self.floor.index.max(oldest);
        }
        self.answered.push_back((self.position, range));
    }

    /// Whether the caller must now ask for a lease under the id [`RENEWAL`]. An idle session does
    /// not call this, so its lease ends.
    pub fn take_renewal(&mut self, now: Duration) -> bool {
        let is_due = matches!(self.renewal, Renewal::DueAt(due) if due <= now);
        if is_due {
            self.renewal = Renewal::AskedAt(now);
        }
        is_due
    }

    /// Handles the answer to a request for a lease. Returns the routes of the reads that have
    /// waited. If they wait on, [`RENEWAL`] has the route [`ReadRoute::AskFirst`].
    pub fn granted(
        &mut self,
        now: Duration,
        id: QueryId,
        lease: Option<ReadLease>,
    ) -> Vec<(QueryId, ReadRoute)> {
        if let Some(ReadLease { changed, .. }) = lease {
            self.floor = EntryId { index: self.floor.index.max(changed.index), ..changed };
        }
        if let (RENEWAL, Renewal::AskedAt(asked)) = (id, self.renewal) {
            self.renewal = self.renewed(asked, now, lease);
            let waiting = std::mem::take(&mut self.asking).into_iter();
            let mut routes = Vec::from_iter(waiting.map(|(id, at)| (id, self.begin(now, id, at))));
            if !self.asking.is_empty() && self.take_renewal(now) {
                routes.push((RENEWAL, ReadRoute::AskFirst));
            }
            return routes;
        }
        let Some(range) = self.asking.remove(&id) else { return Vec::new() };
        let needed = lease.and_then(|_| self.needed_by(&range));
        vec![(id, self.send(id, needed, Read { range, began: now, is_confirmed: true }))]
    }

    /// The entry that a follower needs for a read under the lease. `None` if it must not answer.
    #[must_use]
    pub fn leased(&self, now: Duration, range: &Range<u64>) -> Option<EntryId> {
        self.has_lease(now).then(|| self.needed_by(range))?
    }

    /// Whether the lease is still valid. Check this after the data was read.
    #[must_use]
    pub fn has_lease(&self, now: Duration) -> bool {
        now < self.lease_end
    }

    /// Decides where a new read goes. Call [`Self::take_renewal`] next.
    pub fn begin(&mut self, now: Duration, id: QueryId, range: Range<u64>) -> ReadRoute {
        let asks = self.renewal == Renewal::ForEachRead;
        let is_large = range.end - range.start > SMALL_READ_BYTES_MAX;
        let waits = is_large && !self.has_lease(now) && now >= self.waits_from;
        if (asks || waits) && !self.is_being_written(&range) {
            self.asking.insert(id, range);
            return if asks { ReadRoute::AskFirst } else { ReadRoute::Wait };
        }
        let needed = self.leased(now, &range);
        self.send(id, needed, Read { range, began: now, is_confirmed: false })
    }

    /// Whether the client may get data that the follower has just delivered.
    ///
    /// A mutation that began after the read counts too. The follower may have applied it before the
    /// leader, which would answer the next read with older data.
    #[must_use]
    pub fn accepts(&self, now: Duration, id: QueryId) -> bool {
        self.at_follower.get(&id).is_some_and(|read| {
            (read.is_confirmed || self.has_lease(now)) && !self.is_being_written(&read.range)
        })
    }

    /// Takes a read from the follower, and returns when it was sent there.
    pub fn end(&mut self, id: QueryId) -> Option<Duration> {
        self.at_follower.remove(&id).map(|read| read.began)
    }

    /// Takes all reads from the follower. The caller sends them to the leader.
    pub fn end_all(&mut self) -> Vec<QueryId> {
        std::mem::take(&mut self.at_follower).into_keys().collect()
    }

    /// Whether the follower has any read.
    #[must_use]
    pub fn is_reading(&self) -> bool {
        !self.at_follower.is_empty()
    }

    /// The number of reads that the follower has.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.at_follower.len()
    }

    /// Whether the follower takes too long for a read.
    #[must_use]
    pub fn is_overdue(&self, now: Duration) -> bool {
        self.at_follower.values().any(|read| now > read.began + READ_TIME_MAX)
    }

    fn renewed(&mut self, asked: Duration, now: Duration, lease: Option<ReadLease>) -> Renewal {
        let Some(ReadLease { time, .. }) = lease else {
            self.waits_from = now + WAIT_PAUSE;
            return Renewal::DueAt(now + REFUSAL_PAUSE);
        };
        if time.is_zero() {
            return Renewal::ForEachRead;
        }
        let is_late = now > asked + time / 4 * 3;
        if !is_late {
            self.lease_end = asked + time;
        } else if self.was_late {
            // Earlier reads can delay one answer. Now the leader itself is too far away.
            self.waits_from = now + WAIT_PAUSE;
        }
        self.was_late = is_late && !self.was_late && !self.asking.is_empty();
        Renewal::DueAt(asked + time / 4)
    }

    fn send(&mut self, id: QueryId, needed: Option<EntryId>, read: Read) -> ReadRoute {
        let Some(needed) = needed else { return ReadRoute::Leader };
        self.at_follower.insert(id, read);
        ReadRoute::Follower(needed)
    }

    fn needed_by(&self, range: &Range<u64>) -> Option<EntryId> {
        let last = self.answered.iter().rfind(|(_, written)| overlap(written, range));
        let index = last.map_or(LogIndex::ZERO, |(index, _)| *index).max(self.floor.index);
        (!self.is_being_written(range)).then_some(EntryId { index, ..self.floor })
    }

    fn is_being_written(&self, range: &Range<u64>) -> bool {
        self.unanswered.iter().any(|(_, written)| overlap(written, range))
            && !is_planted(Fault::ReadBesideWrite)
    }
}

const fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

#[cfg(test)]
mod tests {
    use nbd_model::{Epoch, SessionId, Term, VolumeId, encode_trim};

    use super::*;

    const READ: QueryId = QueryId(1);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    const fn entry(index: u64) -> EntryId {
        EntryId { index: LogIndex(index), term: Term(2) }
    }

    /// Asks at time 0, and gets the lease 40 ms later from a leader at entry 10.
    fn with_lease(time: Duration) -> LocalReads {
        let mut reads = LocalReads::new(&ClientSession::<()>::new(SessionId(1)));
        assert!(reads.take_renewal(ms(0)) && !reads.take_renewal(ms(30)));
        assert_eq!(reads.begin(ms(0), READ, 0..512), ReadRoute::Leader);
        reads.leader_reached(LogIndex(10));
        reads.granted(ms(40), RENEWAL, Some(ReadLease { time, changed: entry(5) }));
        reads
    }

    fn submit(reads: &mut LocalReads, seq: u64, offset: u64) {
        reads.submitted(&encode_trim(SessionId(1), Epoch(1), seq, VolumeId(1), offset, 512));
    }

    #[test]
    fn a_read_lease_counts_from_its_request_and_is_checked_after_the_read() {
        let mut reads = with_lease(ms(200));
        assert_eq!(reads.begin(ms(150), READ, 0..512), ReadRoute::Follower(entry(10)));
        assert!(reads.accepts(ms(199), READ) && !reads.accepts(ms(200), READ));
    }

    #[test]
    fn a_read_depends_on_the_writes_of_its_range_and_on_all_forgotten_ones() {
        let mut reads = with_lease(ms(200));
        for seq in 1..=ANSWERED_MAX as u64 + 3 {
            submit(&mut reads, seq, seq * 512);
            reads.leader_reached(LogIndex(10 + seq));
            reads.answered(seq);
        }
        assert_eq!(reads.leased(ms(50), &(512..1024)), Some(entry(13)));
        assert_eq!(reads.leased(ms(50), &(0..20 * 512)), Some(entry(29)));
    }

    #[test]
    fn a_write_that_begins_during_a_local_read_sends_it_to_the_leader() {
        let mut reads = with_lease(ms(200));
        reads.begin(ms(50), READ, 0..512);
        submit(&mut reads, 1, 512);
        assert!(reads.accepts(ms(51), READ));
        submit(&mut reads, 2, 511);
        assert!(!reads.accepts(ms(51), READ));
        assert_eq!(reads.begin(ms(51), QueryId(2), 0..512), ReadRoute::Leader);
    }

    // Bug: on a slow link, each lease arrived behind the data of large reads, and had ended.
    #[test]
    fn large_reads_wait_for_a_lease_unless_the_leader_is_too_far_away() {
        let lease = Some(ReadLease { time: ms(200), changed: entry(5) });
        for (arrival, route) in
            [(1_310, ReadRoute::Follower(entry(10))), (1_600, ReadRoute::Leader)]
        {
            let mut reads = with_lease(ms(200));
            assert_eq!(reads.begin(ms(1_000), READ, 0..1 << 20), ReadRoute::Wait);
            assert!(reads.take_renewal(ms(1_000)));
            let again = [(READ, ReadRoute::Wait), (RENEWAL, ReadRoute::AskFirst)];
            assert_eq!(reads.granted(ms(1_300), RENEWAL, lease), again);
            assert_eq!(reads.granted(ms(arrival), RENEWAL, lease), [(READ, route)]);
        }
    }

    #[test]
    fn in_the_read_mode_quorum_each_read_asks_the_leader() {
        let mut reads = with_lease(Duration::ZERO);
        let lease = ReadLease { time: Duration::ZERO, changed: entry(12) };
        for (answer, route) in
            [(None, ReadRoute::Leader), (Some(lease), ReadRoute::Follower(entry(12)))]
        {
            assert_eq!(reads.begin(ms(50), READ, 0..512), ReadRoute::AskFirst);
            assert_eq!(reads.granted(ms(60), READ, answer), [(READ, route)]);
            assert_eq!(reads.accepts(ms(70), READ), answer.is_some());
        }
    }
}
