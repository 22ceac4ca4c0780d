//! Enforces the limits of volumes: the leader grants credit, and front ends pay requests with it.

use std::collections::HashMap;
use std::sync::Arc;

use metrics::histogram;
use nbd_front::AttachmentEvent;
use nbd_model::{FormatLevel, VolumeId, VolumeLimits};
use nbd_relay::Credit;
use parking_lot::Mutex;

use super::HostedShard;
use crate::fairness::Buckets;
use crate::group::attachment::Attachment;
use crate::group::clock;

/// The token buckets of a shard's volumes. They outlast attachments, so that a new connection gets
/// no new burst. Clones share state.
#[derive(Debug, Clone, Default)]
pub(super) struct VolumeBuckets(Arc<Mutex<HashMap<VolumeId, Buckets>>>);

impl VolumeBuckets {
    pub(super) fn forget_full(&self) {
        let now = clock::now();
        self.0.lock().retain(|_, buckets| !buckets.are_full(now));
    }
}

impl HostedShard {
    /// Revokes the attachment's credit if it dates from other limits.
    pub(super) fn review_credit(&self, attachment: &Attachment) {
        // A front end of an earlier release would end the relay at the unknown message.
        if attachment.caller.level_max >= FormatLevel::GROWTH {
            self.follow_limits(attachment, &mut attachment.credited_under.lock());
        }
    }

    pub(super) fn grant_credit(&self, attachment: &Attachment, wanted: Credit) {
        let mut credited_under = attachment.credited_under.lock();
        let (volume, limits) = self.follow_limits(attachment, &mut credited_under);
        let buckets = &self.attached.buckets.0;
        let grant = buckets.lock().entry(volume).or_default().grant(limits, wanted, clock::now());
        *credited_under = Some(limits);
        attachment.notify(AttachmentEvent::Granted(grant));
        drop(credited_under);
        if !grant.wait.is_zero() {
            let shard = self.group.shard().to_string();
            histogram!("volume_limit_wait_seconds", "shard" => shard).record(grant.wait);
        }
    }

    /// Returns the current limits and their volume, and revokes credit under any others.
    fn follow_limits(
        &self,
        attachment: &Attachment,
        credited_under: &mut Option<VolumeLimits>,
    ) -> (VolumeId, VolumeLimits) {
        let (volume, limits) = self.group.reader().limits_of(attachment.volume);
        if credited_under.take_if(|old| *old != limits).is_some() {
            attachment.notify(AttachmentEvent::Revoked);
        }
        (volume, limits)
    }
}
