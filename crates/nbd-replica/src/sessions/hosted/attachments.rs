//! The registry of a leader's attachments. Also ends attachments whose sessions the log has closed.
//!
//! Requests never take the registry's lock, because each attachment has its own atomic counters.
//! When an attachment is dropped, its counters are added to the totals of its volume.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_front::{Answered, Attaching};
use nbd_store::{SessionId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tracing::info;

use super::HostedShard;
use crate::group::attachment::{Attachment, Moved};

/// Maximum number of volumes with totals from past attachments, at about 100 bytes each. Beyond
/// that, the volumes with the least I/O are dropped.
const VOLUMES_KEPT_MAX: usize = 16_384;

/// Pause between scans for closed sessions, so that one scan handles many sessions.
const ENDS_PAUSE: Duration = Duration::from_millis(20);

/// The attachments of a shard. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Attachments {
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    /// A session can have several attachments, until the old ones notice the new one.
    live: HashMap<SessionId, Vec<Arc<Attachment>>>,
    /// Dropped attachments that still have in-flight requests.
    leaving: Vec<Arc<Attachment>>,
    /// The totals of past attachments.
    gone: HashMap<VolumeId, Moved>,
    gone_total: Moved,
}

/// The I/O of a shard's volumes since the process started.
#[derive(Debug, Default)]
pub(crate) struct VolumesMoved {
    pub(crate) total: Moved,
    /// The totals and the number of attachments of each volume.
    pub(crate) volumes: HashMap<VolumeId, (Moved, u32)>,
}

impl Known {
    /// The volume of each session.
    fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        // All attachments of a session have the same volume.
        self.live.values().filter_map(|of_session| Some(of_session.first()?.volume))
    }

    /// Adds dropped attachments to the totals once they have no in-flight requests.
    fn settle(&mut self) {
        let Self { leaving, gone, gone_total, .. } = self;
        leaving.retain(|attachment| {
            // Once this is the only reference, no new one can appear.
            if Arc::strong_count(attachment) > 1 {
                return true;
            }
            let moved = attachment.moved();
            gone_total.add(&moved);
            gone.entry(attachment.volume).or_default().add(&moved);
            false
        });
        while gone.len() > VOLUMES_KEPT_MAX {
            let least = gone.iter().min_by_key(|(id, moved)| (moved.bytes(), **id));
            let Some(least) = least.map(|(id, _)| *id) else { return };
            gone.remove(&least);
        }
    }
}

impl Attachments {
    /// Registers an attachment until the returned guard is dropped. Notifications go to `answers`.
    pub(super) fn enter(&self, attaching: Attaching, answers: mpsc::Sender<Answered>) -> Presence {
        let session = attaching.session;
        let attachment = Arc::new(Attachment::new(attaching, answers));
        self.known.lock().live.entry(session).or_default().push(Arc::clone(&attachment));
        Presence { attachments: self.clone(), attachment }
    }

    /// Whether the session has an attachment.
    pub(crate) fn contains(&self, session: SessionId) -> bool {
        self.known.lock().live.contains_key(&session)
    }

    /// Returns the number of attached sessions.
    pub(super) fn count(&self) -> usize {
        self.known.lock().live.len()
    }

    /// The newest attachment of a session.
    pub(crate) fn of(&self, session: SessionId) -> Option<Arc<Attachment>> {
        let known = self.known.lock();
        known.live.get(&session)?.iter().max_by_key(|attachment| attachment.epoch).cloned()
    }

    /// Asks the front ends of a volume to trace their next requests. Returns the number of
    /// sessions.
    pub(crate) fn sample(&self, volume: VolumeId, requests: u32) -> usize {
        let known = self.known.lock();
        let of_volume = known.live.values().filter_map(|of_session| {
            let newest = of_session.iter().max_by_key(|attachment| attachment.epoch)?;
            (newest.volume == volume).then_some(newest)
        });
        of_volume.inspect(|attachment| attachment.sample(requests)).count()
    }

    /// How many sessions are attached to each volume that has any.
    pub(crate) fn by_volume(&self) -> HashMap<VolumeId, u32> {
        let mut attached = HashMap::new();
        for volume in self.known.lock().volumes() {
            *attached.entry(volume).or_default() += 1;
        }
        attached
    }

    /// How many sessions are attached to one volume.
    pub(crate) fn count_of(&self, volume: VolumeId) -> u32 {
        let attached = self.known.lock().volumes().filter(|of| *of == volume).count();
        u32::try_from(attached).unwrap_or(u32::MAX)
    }

    fn all(&self) -> Vec<Arc<Attachment>> {
        self.known.lock().live.values().flatten().cloned().collect()
    }

    /// Returns the I/O totals. Forgets the past attachments of volumes for which `known` is false.
    pub(crate) fn moved(&self, known: impl Fn(VolumeId) -> bool) -> VolumesMoved {
        let mut found = VolumesMoved::default();
        let mut now = self.known.lock();
        now.settle();
        // Volume ids are never reused.
        now.gone.retain(|volume, _| known(*volume));
        found.total = now.gone_total;
        found.volumes.extend(now.gone.iter().map(|(volume, moved)| (*volume, (*moved, 0))));
        let live = now.live.values().flatten().map(|attachment| (attachment, 1));
        for (attachment, attached) in live.chain(now.leaving.iter().map(|left| (left, 0))) {
            let moved = attachment.moved();
            found.total.add(&moved);
            let volume = found.volumes.entry(attachment.volume).or_default();
            volume.0.add(&moved);
            volume.1 += attached;
        }
        found
    }
}

/// Keeps an attachment registered until dropped.
#[derive(Debug)]
pub(crate) struct Presence {
    attachments: Attachments,
    pub(super) attachment: Arc<Attachment>,
}

impl Presence {
    /// Notifies the front end if the session is already closed. Call this after
    /// [`Attachments::enter`]. [`end_attachments`] handles sessions that close later.
    pub(super) fn look(&self, is_open: bool) {
        if !is_open {
            self.attachment.end();
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let mut known = self.attachments.known.lock();
        let session = self.attachment.session;
        if let Some(live) = known.live.get_mut(&session) {
            live.retain(|other| !Arc::ptr_eq(other, &self.attachment));
            if live.is_empty() {
                known.live.remove(&session);
            }
        }
        known.leaving.push(Arc::clone(&self.attachment));
        known.settle();
    }
}

/// Ends an attachment as soon as this replica applies the end of its session. Runs until the node
/// stops.
pub(crate) async fn end_attachments(shard: HostedShard) {
    let stopping = shard.hosting.shutdown.token();
    let ended = shard.group.sessions_ended();
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            () = ended.notified() => {}
        }
        let all = shard.attached.all();
        let over = shard.group.reader().not_open(all.iter().map(|attachment| attachment.session));
        for attachment in all.iter().filter(|attachment| over.contains(&attachment.session)) {
            if attachment.end() {
                let (session, client) = (attachment.session, &attachment.caller.client);
                info!(shard = %shard.group.shard(), %session, client, "an attachment is ended");
            }
        }
        tokio::time::sleep(ENDS_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use nbd_consensus::Timestamp;
    use nbd_relay::Caller;
    use nbd_store::Epoch;

    use super::*;
    use crate::group::attachment::Underway;

    fn attaching(session: u128, epoch: u32, volume: u64) -> Attaching {
        let caller = Caller::default();
        let (session, epoch, volume) = (SessionId(session), Epoch(epoch), VolumeId(volume));
        Attaching { session, epoch, volume, caller }
    }

    fn enter(attachments: &Attachments, session: u128, volume: u64) -> Presence {
        attachments.enter(attaching(session, 1, volume), mpsc::channel(1).0)
    }

    #[test]
    fn a_session_is_attached_as_long_as_any_attachment_lives() {
        let attachments = Attachments::default();
        let old = enter(&attachments, 1, 1);
        let new = attachments.enter(attaching(1, 2, 1), mpsc::channel(1).0);
        assert_eq!(attachments.of(SessionId(1)).unwrap().epoch, Epoch(2));
        let other = enter(&attachments, 2, 5);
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
        let present = enter(&attachments, 1, 7);
        present.attachment.read(4096, Timestamp(1000), Timestamp(4000));
        let late = Underway::begin(&present.attachment, Timestamp(10));
        assert_eq!(present.attachment.pending(), 1);
        let read = Moved { reads: 1, read_bytes: 4096, read_ns: 3000, ..Moved::default() };
        let now = |attached| {
            let moved = attachments.moved(|_| true);
            let volume = moved.volumes[&VolumeId(7)];
            assert_eq!((moved.total, attached), volume);
            moved.total
        };
        assert_eq!(now(1), read);
        drop(present);
        assert_eq!(now(0), read, "a request is under way");
        late.written(512, Timestamp(60));
        let both = Moved { writes: 1, write_bytes: 512, write_ns: 50, ..read };
        assert_eq!(now(0), both);
        let again = enter(&attachments, 2, 7);
        assert_eq!(now(1), both);
        again.attachment.read(1, Timestamp(0), Timestamp(0));
        assert_eq!(now(1).reads, 2);
    }

    #[test]
    fn volumes_that_are_gone_are_forgotten_but_stay_in_the_total() {
        let attachments = Attachments::default();
        let volumes = VOLUMES_KEPT_MAX as u64 + 2;
        for volume in 1..=volumes {
            let present = enter(&attachments, u128::from(volume), volume);
            present.attachment.read(volume, Timestamp(0), Timestamp(1));
        }
        let moved = attachments.moved(|volume| volume != VolumeId(volumes));
        assert_eq!(moved.total.reads, volumes);
        assert_eq!(moved.volumes.len(), VOLUMES_KEPT_MAX - 1);
        assert!(!moved.volumes.contains_key(&VolumeId(1)), "it moved the fewest bytes");
        assert!(!moved.volumes.contains_key(&VolumeId(volumes)), "it was deleted");
    }

    #[tokio::test]
    async fn an_end_is_told_once() {
        let attachments = Attachments::default();
        let (answers, mut told) = mpsc::channel(2);
        let present = attachments.enter(attaching(1, 1, 1), answers);
        present.look(true);
        assert!(told.try_recv().is_err());
        present.look(false);
        present.look(false);
        assert!(matches!(told.try_recv(), Ok(Answered::Ended)));
        assert!(told.try_recv().is_err());
    }
}
