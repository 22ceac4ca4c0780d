//! Decides when the leaders of a node admit the mutations of their volumes.
//!
//! Each shard has a window of bytes in flight, so that all later queues stay short. A volume that
//! is alone on the node gets the shard's whole [`Capacity`]. Otherwise the window is small, and the
//! volumes take turns. Shards share no window, so a shard that cannot commit blocks no other.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::{ShardId, VolumeId};

use super::Turns;
use super::capacity::Capacity;
use crate::limits::{
    SHARE_ACTIVE, SHARE_EXEMPT_BYTES, SHARE_LARGE_BYTES, SHARE_NARROW_BYTES, SHARE_WIDE_BYTES,
};

/// What a mutation needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) shard: ShardId,
    pub(super) volume: VolumeId,
    pub(super) bytes: u64,
}

/// A mutation in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admitted {
    pub(super) demand: Demand,
    /// 0 for an exempt mutation. Many light volumes could otherwise keep the window full forever.
    window_bytes: u64,
    /// The bytes in the shard's window before the admission.
    ahead: u64,
    at: Duration,
}

/// `T` is a waiting mutation. All times count from the same start.
#[derive(Debug)]
pub(super) struct Shares<T> {
    activity: Activity,
    shards: BTreeMap<ShardId, ShardLoad<T>>,
}

/// The recent writes of the whole node.
#[derive(Debug, Default)]
struct Activity {
    last_writer: Option<(ShardId, VolumeId)>,
    active_until: Duration,
    /// Until then, a volume other than the last writer is active too.
    contended_until: Duration,
    small_until: Duration,
}

#[derive(Debug)]
struct ShardLoad<T> {
    window_bytes: u64,
    capacity: Capacity,
    /// The bytes in flight, for each volume that has any.
    volumes: BTreeMap<VolumeId, u64>,
    waiting: Turns<VolumeId, (Demand, T)>,
}

impl<T> Default for Shares<T> {
    fn default() -> Self {
        Self { activity: Activity::default(), shards: BTreeMap::new() }
    }
}

impl<T> Shares<T> {
    /// Records that a volume uses the node's disk.
    pub(super) fn note(&mut self, demand: Demand, now: Duration) {
        let (activity, writer) = (&mut self.activity, (demand.shard, demand.volume));
        if activity.last_writer.replace(writer) != Some(writer) {
            activity.contended_until = activity.active_until;
        }
        activity.active_until = now + SHARE_ACTIVE;
        if demand.bytes < SHARE_LARGE_BYTES {
            activity.small_until = activity.active_until;
        }
    }

    /// Admits a new mutation. After `None`, the caller must let it [wait](Self::wait).
    pub(super) fn try_admit(&mut self, demand: Demand, now: Duration) -> Option<Admitted> {
        self.note(demand, now);
        let load = self.shards.entry(demand.shard).or_insert_with(ShardLoad::new);
        let own = load.volumes.get(&demand.volume).copied().unwrap_or(0);
        if own + demand.bytes <= SHARE_EXEMPT_BYTES && !load.waiting.has(demand.volume) {
            return Some(load.admit(demand, 0, now));
        }
        let is_next = load.waiting.is_empty() && load.has_room(&self.activity, now);
        is_next.then(|| load.admit(demand, demand.bytes, now))
    }

    pub(super) fn wait(&mut self, demand: Demand, mutation: T) {
        let load = self.shards.entry(demand.shard).or_insert_with(ShardLoad::new);
        load.waiting.push(demand.volume, demand.bytes, (demand, mutation));
    }

    /// Ends a mutation. The caller must then take all [next](Self::next) ones.
    pub(super) fn finish(&mut self, admitted: Admitted, now: Duration) {
        let Admitted { demand, window_bytes, ahead, at } = admitted;
        // After a slow write, a backlog would otherwise rush in before the client's next write.
        self.note(demand, now);
        let Some(load) = self.shards.get_mut(&demand.shard) else { return };
        load.window_bytes -= window_bytes;
        if window_bytes > 0 {
            load.capacity.record(window_bytes, ahead, now.saturating_sub(at), now);
        }
        match load.volumes.get_mut(&demand.volume) {
            Some(own) if *own > demand.bytes => *own -= demand.bytes,
            _ => _ = load.volumes.remove(&demand.volume),
        }
    }

    /// Admits a waiting mutation, if there is room.
    pub(super) fn next(&mut self, shard: ShardId, now: Duration) -> Option<(Admitted, T)> {
        let load = self.shards.get_mut(&shard).filter(|load| load.has_room(&self.activity, now))?;
        let (demand, mutation) = load.waiting.pop()?;
        Some((load.admit(demand, demand.bytes, now), mutation))
    }

    /// Removes the waiting mutations of a volume that match.
    pub(super) fn cancel(
        &mut self,
        shard: ShardId,
        volume: VolumeId,
        matches: impl Fn(&T) -> bool,
    ) -> Vec<(Demand, T)> {
        let Some(load) = self.shards.get_mut(&shard) else { return Vec::new() };
        load.waiting.remove(volume, |(_, mutation)| matches(mutation))
    }
}

impl<T> ShardLoad<T> {
    fn new() -> Self {
        Self {
            window_bytes: 0,
            capacity: Capacity::default(),
            volumes: BTreeMap::new(),
            waiting: Turns::default(),
        }
    }

    fn has_room(&self, activity: &Activity, now: Duration) -> bool {
        // On a slow disk, a write can be in flight for longer than its volume counts as active.
        let is_alone = now >= activity.contended_until && self.volumes.len() <= 1;
        let window = if now < activity.small_until { SHARE_NARROW_BYTES } else { SHARE_WIDE_BYTES };
        (is_alone || self.window_bytes < window) && self.window_bytes < self.capacity.window(now)
    }

    fn admit(&mut self, demand: Demand, window_bytes: u64, now: Duration) -> Admitted {
        let ahead = self.window_bytes;
        self.window_bytes += window_bytes;
        *self.volumes.entry(demand.volume).or_default() += demand.bytes;
        Admitted { demand, window_bytes, ahead, at: now }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A node whose log finishes mutations in order.
    #[derive(Default)]
    struct Node {
        shares: Shares<()>,
        log: VecDeque<Admitted>,
        now: Duration,
    }

    impl Node {
        /// Returns how many of the mutations are admitted at once.
        fn submit(&mut self, (shard, volume): (u32, u64), bytes: u64, count: usize) -> u64 {
            let demand = Demand { shard: ShardId(shard), volume: VolumeId(volume), bytes };
            let before = self.log.len();
            for _ in 0..count {
                match self.shares.try_admit(demand, self.now) {
                    Some(admitted) => self.log.push_back(admitted),
                    None => self.shares.wait(demand, ()),
                }
            }
            (self.log.len() - before) as u64
        }

        fn finish(&mut self) -> Demand {
            let done = self.log.pop_front().unwrap();
            self.shares.finish(done, self.now);
            while let Some((next, ())) = self.shares.next(done.demand.shard, self.now) {
                self.log.push_back(next);
            }
            done.demand
        }

        /// Shows with one write that the volume's shard is fast.
        fn warm_up(&mut self, (shard, volume): (u32, u64)) {
            assert_eq!(self.submit((shard, volume), MIB, 1), 1);
            self.shares.finish(self.log.pop_back().unwrap(), self.now);
        }

        /// Sends 500 MiB at depth 64 over a link. Returns the longest time that a write was in
        /// flight, and the used part of the link's rate.
        fn stream(&mut self, per_mib: Duration, round_trip: Duration) -> (Duration, f64) {
            let (start, mut sent, mut longest) = (self.now, self.now, Duration::ZERO);
            self.submit((0, 1), MIB, 64);
            for left in (0..500).rev() {
                let admitted = self.log[0].at;
                sent = sent.max(admitted) + per_mib;
                self.now = sent + round_trip;
                longest = longest.max(self.now - admitted);
                self.finish();
                self.submit((0, 1), MIB, usize::from(left >= 64));
            }
            (longest, (500 * per_mib).div_duration_f64(self.now - start))
        }
    }

    #[test]
    fn a_lone_stream_fills_any_link_and_builds_no_long_queue() {
        let mut node = Node::default();
        for link in [[84, 1], [1, 1], [84, 20], [2, 20], [84, 300], [40, 150], [84, 1], [900, 1]] {
            let [per_mib, round_trip] = link.map(Duration::from_millis);
            let (longest, used) = node.stream(per_mib, round_trip);
            let allowed = (3 * (per_mib + round_trip)).max(Duration::from_millis(250));
            assert!(longest <= allowed && used > 0.9, "{link:?}: {longest:?}, {used}");
            node.now += SHARE_ACTIVE;
        }
    }

    #[test]
    fn a_fast_stream_is_bounded_only_while_another_volume_is_active() {
        let mut node = Node::default();
        node.warm_up((0, 1));
        assert_eq!(node.submit((0, 1), MIB, 64), 64);
        let mut node = Node::default();
        node.submit((0, 2), 4096, 1);
        node.finish();
        assert_eq!(node.submit((0, 1), MIB, 64), SHARE_NARROW_BYTES.div_ceil(MIB));
        assert_eq!(node.submit((0, 2), 4096, 1), 1, "a light volume does not wait");
        node.now += SHARE_ACTIVE;
        while node.finish().bytes == MIB {
            assert!(node.log.len() < 16, "the small write is still in flight");
        }
        assert!(node.log.len() < 16, "the client of the small write may send another one");
        node.now += SHARE_ACTIVE;
        // The first of these was slow.
        node.finish();
        node.finish();
        assert!(node.log.len() > 48);
    }

    #[test]
    fn busy_volumes_get_equal_bytes_at_any_depth() {
        for sizes in [[MIB, MIB], [128 << 10, 128 << 10], [256 << 10, MIB], [MIB, 64 << 10]] {
            let (mut node, mut done) = (Node::default(), [0, 0]);
            node.submit((0, 1), sizes[1], 64);
            node.submit((0, 0), sizes[0], 8);
            for _ in 0..5000 {
                let Demand { volume, bytes, .. } = node.finish();
                done[usize::from(volume.0 == 1)] += bytes;
                node.submit((0, volume.0), bytes, 1);
            }
            assert!(done[0].abs_diff(done[1]) < done[0] / 5, "{sizes:?}: {done:?}");
        }
    }

    #[test]
    fn neither_a_stuck_shard_nor_light_volumes_block_a_stream() {
        let mut node = Node::default();
        node.submit((0, 1), MIB, 64);
        node.warm_up((1, 2));
        assert_eq!(node.submit((1, 2), MIB, 64), SHARE_WIDE_BYTES / MIB);
        (10..100).for_each(|light| assert_eq!(node.submit((2, light), SHARE_EXEMPT_BYTES, 1), 1));
        assert_eq!(node.submit((2, 3), MIB, 1), 1);
        node.now += SHARE_ACTIVE;
        node.warm_up((3, 4));
        assert_eq!(node.submit((3, 4), MIB, 64), 64);
    }
}
