//! Divides the free space of a node among its replicas. Uses no clock and no I/O.
//!
//! Each replica offers a share of the space to its leader. The shares begin equal. A leader that
//! reaches its limit requests a recount, and its replica then gets most of the idle replicas'
//! shares.
//!
//! The leaders run on other nodes, and learn of a smaller share with a delay. So a replica holds
//! its old share until its leader confirms the new one. Only then can another offer that space.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::ShardId;
use nbd_rpc::v1::SpaceReport;
use parking_lot::Mutex;

/// The parts of all free space. Each number up to 16 divides it, so that equal shares are exact.
pub(super) const WHOLE: u32 = 720_720;

/// An idle replica keeps an equal share divided by this number, so its first writes need not wait.
const IDLE_DIVISOR: u32 = 8;

/// A demand stands against later demands for this long, so that busy replicas share equally.
const DEMAND_TIME: Duration = Duration::from_secs(5);

/// The shares of all replicas of a node.
#[derive(Debug, Clone)]
pub struct SpaceShares(Arc<Mutex<BTreeMap<ShardId, Share>>>);

/// What a replica reports to its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Offer {
    pub(super) parts: u32,
    /// Changes whenever `parts` shrinks.
    pub(super) version: u64,
}

#[derive(Debug, Default)]
struct Share {
    offer: Offer,
    /// The largest offer that the leader may still use. Their sum is at most [`WHOLE`].
    held: u32,
    /// What the replica offers once the others have let go.
    due: u32,
    demanded_at: Option<Instant>,
    /// A leader of an earlier release confirms nothing, so it keeps at least an equal share.
    has_old_leader: bool,
    /// Only a running replica can have told a leader of its share.
    is_running: bool,
}

/// The slots out of `free` that the leader may reserve at the sender of `report`.
pub(super) fn offered_slots(report: &SpaceReport, free: u64) -> u64 {
    match report.share {
        Some(parts) => {
            let slots = u128::from(free) * u128::from(parts.min(WHOLE)) / u128::from(WHOLE);
            u64::try_from(slots).unwrap_or(free)
        }
        None => free / u64::from(report.shards.max(1)),
    }
}

/// The slots that the replays of all shards together may fill at the sender of `report`.
pub(crate) const fn unclaimed_slots(report: &SpaceReport) -> u64 {
    report.file_slots.saturating_add(report.disk_slots).saturating_sub(report.claimed_slots)
}

impl SpaceShares {
    /// Sets shares aside for `shards`, so that the first replica to start does not take all.
    pub fn new(shards: impl Iterator<Item = ShardId>) -> Self {
        Self(Arc::new(Mutex::new(shards.map(|shard| (shard, Share::default())).collect())))
    }

    pub(super) fn add(&self, shard: ShardId) {
        // A confirmation from before a restart must match no new version.
        let offer = Offer { parts: 0, version: rand::random() };
        let mut shares = self.0.lock();
        shares.insert(shard, Share { offer, is_running: true, ..Share::default() });
        divide(&mut shares);
    }

    pub(super) fn remove(&self, shard: ShardId) {
        let mut shares = self.0.lock();
        shares.remove(&shard);
        divide(&mut shares);
    }

    /// Records that the leader of `shard` needs more space.
    pub(super) fn demand(&self, shard: ShardId, now: Instant) {
        let mut shares = self.0.lock();
        shares.entry(shard).and_modify(|share| share.demanded_at = Some(now));
        divide(&mut shares);
    }

    /// Records whether the leader of `shard` runs a release that does not know shares.
    pub(super) fn set_old_leader(&self, shard: ShardId, is_old: bool) {
        let mut shares = self.0.lock();
        if let Some(share) = shares.get_mut(&shard)
            && share.has_old_leader != is_old
        {
            share.has_old_leader = is_old;
            divide(&mut shares);
        }
    }

    /// Records that the leader of `shard` uses no more than the offer with this `version`.
    pub(super) fn confirm(&self, shard: ShardId, version: u64) {
        let mut shares = self.0.lock();
        if let Some(share) = shares.get_mut(&shard)
            && share.offer.version == version
            && share.held > share.offer.parts
        {
            share.held = share.offer.parts;
            divide(&mut shares);
        }
    }

    pub(super) fn offer(&self, shard: ShardId) -> Offer {
        self.0.lock().get(&shard).map(|share| share.offer).unwrap_or_default()
    }

    /// The number of replicas, which all may replay at once and so get equal parts for that.
    /// `None` for a leader of an earlier release, which would take that part as its offer.
    pub(super) fn replay_divisor(&self, shard: ShardId) -> Option<u32> {
        let shares = self.0.lock();
        shares.get(&shard).filter(|share| !share.has_old_leader)?;
        u32::try_from(shares.len()).ok()
    }

    /// Whether other replicas still hold space that is due to `shard`.
    pub(super) fn is_growing(&self, shard: ShardId) -> bool {
        self.0.lock().get(&shard).is_some_and(|share| share.offer.parts < share.due)
    }
}

/// Shrinks offers at once, and lets others grow into the space that no replica holds.
fn divide(shares: &mut BTreeMap<ShardId, Share>) {
    let newest = shares.values().filter_map(|share| share.demanded_at).max();
    let is_busy = |share: &Share| {
        share.has_old_leader || share.demanded_at.map(|at| at + DEMAND_TIME) >= newest
    };
    let (all, busy): (u32, u32) =
        shares.values().fold((0, 0), |(all, busy), it| (all + 1, busy + u32::from(is_busy(it))));
    let mut unheld = WHOLE - shares.values().map(|share| share.held).sum::<u32>();
    for share in shares.values_mut().filter(|share| share.is_running) {
        let idle = WHOLE / all / IDLE_DIVISOR;
        share.due = if is_busy(share) { (WHOLE - idle * (all - busy)) / busy } else { idle };
        let taken = share.due.saturating_sub(share.held).min(unheld);
        (share.held, unheld) = (share.held + taken, unheld - taken);
        if share.due < share.offer.parts {
            share.offer.version = share.offer.version.wrapping_add(1);
        }
        share.offer.parts = share.due.min(share.held);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_demand_leaves_the_shares_for_replays_equal() {
        let shards = [0, 1, 2, 3].map(ShardId);
        let shares = SpaceShares::new(shards.into_iter());
        shards.into_iter().for_each(|shard| shares.add(shard));
        shares.demand(shards[0], Instant::now());
        assert_eq!(shards.map(|shard| shares.replay_divisor(shard)), [Some(4); 4]);
        shares.set_old_leader(shards[1], true);
        assert_eq!(shares.replay_divisor(shards[1]), None);
    }

    #[test]
    fn a_demand_takes_the_shares_of_idle_replicas_once_their_leaders_confirm() {
        let (shards, now) = ([0, 1, 2, 3].map(ShardId), Instant::now());
        let shares = SpaceShares::new(shards.into_iter());
        let percent = || shards.map(|shard| shares.offer(shard).parts * 100 / WHOLE);
        let confirm = || shards.map(|shard| shares.confirm(shard, shares.offer(shard).version));
        shards.into_iter().for_each(|shard| shares.add(shard));
        assert_eq!(percent(), [25; 4]);
        for (shard, seconds, before, after) in [
            (0, 0, [25, 3, 3, 3], [90, 3, 3, 3]),
            (1, 1, [46, 3, 3, 3], [46, 46, 3, 3]),
            (1, 9, [3, 46, 3, 3], [3, 90, 3, 3]),
        ] {
            shares.demand(shards[shard], now + Duration::from_secs(seconds));
            assert_eq!((percent(), shares.is_growing(shards[shard])), (before, true));
            confirm();
            assert_eq!((percent(), shares.is_growing(shards[shard])), (after, false));
        }
        shares.remove(shards[1]);
        assert_eq!(percent(), [91, 0, 4, 4]);
    }

    #[test]
    fn an_old_leader_keeps_its_share_and_takes_no_other() {
        let shards = [0, 1].map(ShardId);
        let shares = SpaceShares::new(shards.into_iter());
        let percent = || shards.map(|shard| shares.offer(shard).parts * 100 / WHOLE);
        shards.into_iter().for_each(|shard| shares.add(shard));
        shares.set_old_leader(shards[0], true);
        assert_eq!(percent(), [50, 50]);
        shares.demand(shards[1], Instant::now());
        assert_eq!((percent(), shares.is_growing(shards[1])), ([50, 50], false));
        shares.set_old_leader(shards[0], false);
        assert_eq!(percent(), [6, 50]);
    }

    #[test]
    fn late_leaders_never_have_more_than_the_whole() {
        let (shares, mut now) = (SpaceShares::new([].into_iter()), Instant::now());
        let mut random = StdRng::seed_from_u64(1);
        // The first offer of each queue is in use. The others are on their way to the leader.
        let mut leaders: BTreeMap<ShardId, VecDeque<Offer>> = BTreeMap::new();
        for _ in 0..20_000 {
            now += Duration::from_millis(200);
            let shard = ShardId(random.random_range(0..5));
            let offers = leaders.entry(shard).or_insert_with(|| {
                shares.add(shard);
                [shares.offer(shard)].into()
            });
            match random.random_range(0..30) {
                0 => {
                    leaders.remove(&shard);
                    shares.remove(shard);
                }
                1..4 => shares.demand(shard, now),
                4..12 => offers.push_back(shares.offer(shard)),
                12..22 if offers.len() > 1 => drop(offers.pop_front()),
                _ => shares.confirm(shard, offers[0].version),
            }
            let largest = leaders.values().flat_map(|it| it.iter().map(|offer| offer.parts).max());
            assert!(largest.sum::<u32>() <= WHOLE);
        }
    }
}
