//! The registry of a leader's attachments. Also ends attachments whose sessions the log has closed.
//!
//! Requests never take the registry's lock, because each attachment has its own atomic counters.
//! When an attachment is dropped, its counters are added to the totals of its volume.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use nbd_access::Principal;
use nbd_consensus::Timestamp;
use nbd_front::{AttachRequest, AttachmentEvent};
use nbd_model::{FormatLevel, SessionId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tracing::info;

use super::HostedShard;
use super::credit::VolumeBuckets;
use crate::group::attachment::{Attachment, IoTotals};
use crate::group::recent::{self, RecentCounters, RecentTotals};

/// Maximum number of volumes with totals from past attachments, at about 100 bytes each. Beyond
/// that, the volumes with the least I/O are dropped.
const VOLUMES_KEPT_MAX: usize = 16_384;

/// Pause between scans for closed sessions, so that one scan handles many sessions.
const SCAN_PAUSE: Duration = Duration::from_millis(20);

/// The attachments of a shard. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Attachments {
    registry: Arc<Mutex<Registry>>,
    pub(super) buckets: VolumeBuckets,
}

#[derive(Debug, Default)]
struct Registry {
    /// A session can have several attachments, until the old ones notice the new one.
    live: HashMap<SessionId, Vec<Arc<Attachment>>>,
    /// Dropped attachments that still have in-flight requests.
    draining: Vec<Arc<Attachment>>,
    /// The totals of past attachments.
    past: HashMap<VolumeId, IoTotals>,
    past_total: IoTotals,
    past_recent: PastRequests,
}

/// The recent requests of past attachments, so that short connections count in the percentiles.
#[derive(Debug, Default)]
struct PastRequests {
    volumes: HashMap<VolumeId, RecentCounters>,
    /// The latest known period. `volumes` has only volumes that are recent in this period.
    period: u64,
}

impl PastRequests {
    fn add(&mut self, volume: VolumeId, counters: &RecentCounters) {
        self.advance(counters.latest_period());
        if counters.is_recent(self.period) {
            self.volumes.entry(volume).or_default().absorb(counters);
        }
    }

    fn advance(&mut self, period: u64) {
        if period > self.period {
            self.period = period;
            self.volumes.retain(|_, counters| counters.is_recent(period));
        }
    }
}

/// The requests of a shard in the last 10 to 20 seconds.
#[derive(Debug, Default)]
pub struct ShardRecentTotals {
    pub total: RecentTotals,
    /// The wanted volumes that had requests.
    pub volumes: HashMap<VolumeId, RecentTotals>,
}

/// The I/O of a shard's volumes since the process started.
#[derive(Debug, Default)]
pub struct ShardIoTotals {
    pub total: IoTotals,
    /// The totals and the number of attachments of each volume.
    pub volumes: HashMap<VolumeId, (IoTotals, u32)>,
}

impl Registry {
    /// The volume of each session.
    fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        // All attachments of a session have the same volume.
        self.live.values().filter_map(|of_session| Some(of_session.first()?.volume))
    }

    /// Adds dropped attachments to the totals once they have no in-flight requests.
    fn collect_drained(&mut self) {
        let Self { draining, past, past_total, past_recent, .. } = self;
        draining.retain(|attachment| {
            // Once this is the only reference, no new one can appear.
            if Arc::strong_count(attachment) > 1 {
                return true;
            }
            let totals = attachment.totals();
            past_total.add(&totals);
            past.entry(attachment.volume).or_default().add(&totals);
            past_recent.add(attachment.volume, &attachment.recent);
            false
        });
        while past.len() > VOLUMES_KEPT_MAX {
            let least = past.iter().min_by_key(|(id, totals)| (totals.bytes(), **id));
            let Some(least) = least.map(|(id, _)| *id) else { return };
            past.remove(&least);
        }
    }
}

impl Attachments {
    /// Registers an attachment until the returned guard is dropped. Notifications go to `answers`.
    pub(super) fn register(
        &self,
        attaching: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> AttachmentGuard {
        let session = attaching.session;
        let attachment = Arc::new(Attachment::new(attaching, answers));
        self.registry.lock().live.entry(session).or_default().push(Arc::clone(&attachment));
        AttachmentGuard { attachments: self.clone(), attachment }
    }

    /// Whether the session has an attachment.
    pub fn contains(&self, session: SessionId) -> bool {
        self.registry.lock().live.contains_key(&session)
    }

    /// Returns the number of attached sessions.
    pub fn count(&self) -> usize {
        self.registry.lock().live.len()
    }

    /// The newest attachment of a session.
    pub fn of(&self, session: SessionId) -> Option<Arc<Attachment>> {
        let registry = self.registry.lock();
        registry.live.get(&session)?.iter().max_by_key(|attachment| attachment.epoch).cloned()
    }

    /// Asks the front ends of a volume to trace their next requests. Returns the number of
    /// sessions.
    pub fn sample(&self, volume: VolumeId, requests: u32) -> usize {
        let registry = self.registry.lock();
        let of_volume = registry.live.values().filter_map(|of_session| {
            let newest = of_session.iter().max_by_key(|attachment| attachment.epoch)?;
            (newest.volume == volume).then_some(newest)
        });
        of_volume.inspect(|attachment| attachment.sample(requests)).count()
    }

    /// How many sessions are attached to each volume that has any.
    pub fn by_volume(&self) -> HashMap<VolumeId, u32> {
        let mut attached = HashMap::new();
        for volume in self.registry.lock().volumes() {
            *attached.entry(volume).or_default() += 1;
        }
        attached
    }

    /// The volumes that a session has attached, or sent a request to, within `time`. `now` and
    /// `unix_ms` are the present by the monotonic clock and by the wall clock.
    pub fn active(&self, time: Duration, now: Timestamp, unix_ms: u64) -> HashSet<VolumeId> {
        let is_active = |attachment: &&Arc<Attachment>| {
            let periods = recent::period(now).saturating_sub(attachment.recent.latest_period());
            let idle = Duration::from_nanos(periods.saturating_mul(recent::PERIOD_NS));
            idle.min(Duration::from_millis(unix_ms.abs_diff(attachment.attached_ms))) <= time
        };
        let registry = self.registry.lock();
        registry.live.values().flatten().filter(is_active).map(|it| it.volume).collect()
    }

    /// How many sessions are attached to one volume.
    pub fn count_of(&self, volume: VolumeId) -> u32 {
        let attached = self.registry.lock().volumes().filter(|of| *of == volume).count();
        u32::try_from(attached).unwrap_or(u32::MAX)
    }

    /// The name and the highest format level of each attached front end that lacks `level`.
    pub fn front_ends_below(&self, level: FormatLevel) -> BTreeMap<String, FormatLevel> {
        let registry = self.registry.lock();
        let callers = registry.live.values().flatten().map(|attachment| &attachment.caller);
        let older = callers.filter(|caller| caller.level_max < level);
        older.map(|caller| (caller.via.clone(), caller.level_max)).collect()
    }

    pub fn has_project_client(&self) -> bool {
        let registry = self.registry.lock();
        let callers = registry.live.values().flatten().map(|attachment| &attachment.caller);
        let mut names = callers.filter_map(|caller| caller.certificate.as_deref());
        names.any(|name| Principal::decode(name).project.is_some())
    }

    fn all(&self) -> Vec<Arc<Attachment>> {
        self.registry.lock().live.values().flatten().cloned().collect()
    }

    /// Returns the I/O totals. Forgets the past attachments of volumes for which `exists` is false.
    pub fn totals(&self, exists: impl Fn(VolumeId) -> bool) -> ShardIoTotals {
        let mut found = ShardIoTotals::default();
        let mut now = self.registry.lock();
        now.collect_drained();
        // Volume ids are never reused.
        now.past.retain(|volume, _| exists(*volume));
        found.total = now.past_total;
        found.volumes.extend(now.past.iter().map(|(volume, totals)| (*volume, (*totals, 0))));
        let live = now.live.values().flatten().map(|attachment| (attachment, 1));
        for (attachment, attached) in live.chain(now.draining.iter().map(|left| (left, 0))) {
            let totals = attachment.totals();
            found.total.add(&totals);
            let volume = found.volumes.entry(attachment.volume).or_default();
            volume.0.add(&totals);
            volume.1 += attached;
        }
        found
    }

    /// Sums the recent requests of the shard, and of each volume that is `wanted`.
    pub fn recent(&self, now: Timestamp, wanted: impl Fn(VolumeId) -> bool) -> ShardRecentTotals {
        let mut found = ShardRecentTotals::default();
        let period = recent::period(now);
        let mut registry = self.registry.lock();
        registry.past_recent.advance(period);
        let present = registry.live.values().flatten().chain(&registry.draining);
        let present = present.map(|attachment| (&attachment.volume, &attachment.recent));
        let all = present.chain(&registry.past_recent.volumes);
        for (volume, counters) in all.filter(|(_, counters)| counters.is_recent(period)) {
            found.total.add(counters, now);
            if wanted(*volume) {
                found.volumes.entry(*volume).or_default().add(counters, now);
            }
        }
        found
    }

    /// Sums the requests of one period. Its counters last until the next period ends.
    pub fn of_period(&self, period: u64) -> ShardRecentTotals {
        let (mut found, registry) = (ShardRecentTotals::default(), self.registry.lock());
        let present = registry.live.values().flatten().chain(&registry.draining);
        let present = present.map(|attachment| (&attachment.volume, &attachment.recent));
        let all = present.chain(&registry.past_recent.volumes);
        for (volume, counters) in all.filter(|(_, counters)| counters.is_recent(period + 1)) {
            found.total.add_periods(counters, &(period..=period));
            found.volumes.entry(*volume).or_default().add_periods(counters, &(period..=period));
        }
        found.volumes.retain(|_, totals| totals.count() > 0);
        found
    }
}

/// Keeps an attachment registered until dropped.
#[derive(Debug)]
pub(crate) struct AttachmentGuard {
    attachments: Attachments,
    pub(super) attachment: Arc<Attachment>,
}

impl Drop for AttachmentGuard {
    fn drop(&mut self) {
        let mut registry = self.attachments.registry.lock();
        let session = self.attachment.session;
        if let Some(live) = registry.live.get_mut(&session) {
            live.retain(|other| !Arc::ptr_eq(other, &self.attachment));
            if live.is_empty() {
                registry.live.remove(&session);
            }
        }
        registry.draining.push(Arc::clone(&self.attachment));
        registry.collect_drained();
    }
}

impl HostedShard {
    /// Notifies the front end of a session that this shard has been seen not to have.
    pub(super) fn end_attachment(&self, attachment: &Attachment) {
        let has_moved = self.has_given_away(attachment.volume);
        if attachment.end(has_moved) && !has_moved {
            let (session, client) = (attachment.session, &attachment.caller.client);
            info!(shard = %self.group.shard(), %session, client, "attachment ended");
        }
    }
}

/// Ends an attachment as soon as this replica applies the end of its session, and revokes its
/// credit when its limits change. Runs until the node stops.
pub async fn end_attachments(shard: HostedShard) {
    let stopping = shard.stopping.child_token();
    let ended = shard.group.sessions_affected();
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            () = ended.notified() => {}
        }
        let all = shard.attached.all();
        let closed = shard.group.reader().not_open(all.iter().map(|attachment| attachment.session));
        for attachment in all.iter().filter(|attachment| closed.contains(&attachment.session)) {
            shard.end_attachment(attachment);
        }
        all.iter().for_each(|attachment| shard.review_credit(attachment));
        shard.attached.buckets.forget_full();
        tokio::time::sleep(SCAN_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::Epoch;
    use nbd_relay::Caller;

    use super::*;
    use crate::group::attachment::InFlightRequest;

    fn attaching(session: u128, epoch: u32, volume: u64) -> AttachRequest {
        let caller = Caller::default();
        let (session, epoch, volume) = (SessionId(session), Epoch(epoch), VolumeId(volume));
        AttachRequest { session, epoch, volume, caller }
    }

    fn register(attachments: &Attachments, session: u128, volume: u64) -> AttachmentGuard {
        attachments.register(attaching(session, 1, volume), mpsc::channel(1).0)
    }

    #[test]
    fn a_session_is_attached_as_long_as_any_attachment_lives() {
        let attachments = Attachments::default();
        let old = register(&attachments, 1, 1);
        let new = attachments.register(attaching(1, 2, 1), mpsc::channel(1).0);
        assert_eq!(attachments.of(SessionId(1)).unwrap().epoch, Epoch(2));
        let other = register(&attachments, 2, 5);
        assert_eq!(attachments.by_volume(), HashMap::from([(VolumeId(1), 1), (VolumeId(5), 1)]));
        assert_eq!([1, 2, 5].map(|volume| attachments.count_of(VolumeId(volume))), [1, 0, 1]);
        drop(other);
        drop(old);
        assert!(attachments.contains(SessionId(1)));
        drop(new);
        assert!(!attachments.contains(SessionId(1)));
    }

    #[test]
    fn counts_outlive_their_attachments_and_never_go_back() {
        let attachments = Attachments::default();
        let guard = register(&attachments, 1, 7);
        guard.attachment.read(4096, Timestamp(1000), Timestamp(4000));
        let late = InFlightRequest::begin(&guard.attachment, Timestamp(10));
        assert_eq!(guard.attachment.pending(), 1);
        let read = IoTotals { reads: 1, read_bytes: 4096, read_ns: 3000, ..IoTotals::default() };
        let now = |attached| {
            let totals = attachments.totals(|_| true);
            let volume = totals.volumes[&VolumeId(7)];
            assert_eq!((totals.total, attached), volume);
            totals.total
        };
        assert_eq!(now(1), read);
        drop(guard);
        assert_eq!(now(0), read, "a request is in flight");
        late.written(512, Timestamp(60));
        let both = IoTotals { writes: 1, write_bytes: 512, write_ns: 50, ..read };
        assert_eq!(now(0), both);
        let again = register(&attachments, 2, 7);
        assert_eq!(now(1), both);
        again.attachment.read(1, Timestamp(0), Timestamp(0));
        assert_eq!(now(1).reads, 2);
    }

    #[test]
    fn a_volume_is_active_for_a_while_after_its_attachment_or_its_last_request() {
        let attachments = Attachments::default();
        let [_silent, busy] = [1, 2].map(|id: u8| register(&attachments, id.into(), id.into()));
        let second = |second: u64| Timestamp((5000 + second) * 1_000_000_000);
        let active = |after: u64| {
            let unix_ms = busy.attachment.attached_ms + after * 1000;
            attachments.active(Duration::from_secs(900), second(after), unix_ms)
        };
        assert_eq!(active(100).len(), 2);
        busy.attachment.read(512, second(600), second(601));
        assert_eq!(active(1000), HashSet::from([VolumeId(2)]));
        assert!(active(1600).is_empty());
    }

    #[test]
    fn recent_requests_outlive_their_attachments_for_a_while() {
        let attachments = Attachments::default();
        let second = |second: u64| Timestamp(second * 1_000_000_000);
        let guards =
            [(1, 7), (2, 7), (3, 8)].map(|(id, volume)| register(&attachments, id, volume));
        for guard in &guards {
            guard.attachment.read(512, second(100), second(101));
        }
        let [ended, _attached, _other] = guards;
        drop(ended);
        let recent = attachments.recent(second(119), |volume| volume == VolumeId(7));
        assert_eq!((recent.total.reads.latencies.count(), recent.volumes.len()), (3, 1));
        assert_eq!(recent.volumes[&VolumeId(7)].reads.bytes, 1024);
        let later = attachments.recent(second(120), |_| true);
        assert_eq!((later.total, later.volumes.len()), (RecentTotals::default(), 0));
        assert!(attachments.registry.lock().past_recent.volumes.is_empty());
    }

    #[test]
    fn volumes_that_are_gone_are_forgotten_but_stay_in_the_total() {
        let attachments = Attachments::default();
        let volumes = VOLUMES_KEPT_MAX as u64 + 2;
        for volume in 1..=volumes {
            let guard = register(&attachments, u128::from(volume), volume);
            guard.attachment.read(volume, Timestamp(0), Timestamp(1));
        }
        let totals = attachments.totals(|volume| volume != VolumeId(volumes));
        assert_eq!(totals.total.reads, volumes);
        assert_eq!(totals.volumes.len(), VOLUMES_KEPT_MAX - 1);
        assert!(!totals.volumes.contains_key(&VolumeId(1)), "it moved the fewest bytes");
        assert!(!totals.volumes.contains_key(&VolumeId(volumes)), "it was deleted");
    }

    #[test]
    fn the_end_of_a_session_is_reported_once_and_a_move_is_no_end() {
        for has_moved in [false, true] {
            let (answers, mut received) = mpsc::channel(2);
            let guard = Attachments::default().register(attaching(1, 1, 1), answers);
            assert!(guard.attachment.end(has_moved) && !guard.attachment.end(false));
            match received.try_recv().unwrap() {
                AttachmentEvent::Lost => assert!(has_moved),
                AttachmentEvent::Ended => assert!(!has_moved),
                other => panic!("{other:?}"),
            }
            assert!(received.try_recv().is_err());
        }
    }
}
