//! The limits and sums of the service `History`, which nodes and the control API share.

use std::cmp::Reverse;

use nbd_model::EventKind;

use crate::latency::{BUCKETS, Histogram};
use crate::v1;

/// The length of a period in seconds, and how many are kept: an hour, a day and 30 days.
pub const PERIODS: [(u32, u32); 3] = [(10, 360), (300, 288), (7200, 360)];

/// A sample has the traffic of at most this many volumes.
pub const SAMPLED_VOLUMES_MAX: usize = 10;

/// Each text of an event is cut to this many bytes.
pub const TEXT_BYTES_MAX: usize = 512;

/// The most events in one reply: the largest page of the API, and one that shows a next page.
pub const LISTED_EVENTS_MAX: u32 = 1001;

/// All kinds of events, so that a mistyped filter can be refused.
pub const EVENT_KINDS: &[&str] = EventKind::NAMES;

/// The part of a text that an event stores. Filters compare only this part.
#[must_use]
pub fn stored_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

impl v1::Event {
    /// An event without a time, which its recorder sets.
    #[must_use]
    pub fn of(kind: EventKind, message: impl Into<String>) -> Self {
        Self::new(kind.into(), message)
    }

    /// Like [`Self::of`], for the string of a kind.
    #[must_use]
    pub fn new(kind: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), message: message.into(), ..Self::default() }
    }

    /// Marks the event for the operator's attention.
    #[must_use]
    pub fn warning(self) -> Self {
        Self { is_warning: true, ..self }
    }

    /// Names the node that the event is about.
    #[must_use]
    pub fn of_node(self, node: &str) -> Self {
        Self { node: node.to_owned(), ..self }
    }

    /// Names the shard that the event is about.
    #[must_use]
    pub fn of_shard(self, shard: nbd_model::ShardId) -> Self {
        Self { shard: Some(shard.0), ..self }
    }

    /// Names the volume that the event is about. The volume's project can then read the event.
    #[must_use]
    pub fn of_volume(self, volume: &str) -> Self {
        Self { volume: volume.to_owned(), ..self }
    }

    /// Orders events by their time.
    #[must_use]
    pub const fn position(&self) -> (u64, u64) {
        (self.time_us, self.id)
    }
}

impl v1::Traffic {
    /// The traffic of these reads and writes, each with its bytes.
    #[must_use]
    pub fn of(reads: (&Histogram, u64), writes: (&Histogram, u64)) -> Self {
        let counts = |Histogram(counts): &Histogram| {
            counts[..counts.iter().rposition(|count| *count > 0).map_or(0, |at| at + 1)].to_vec()
        };
        let (read_bytes, write_bytes) = (reads.1, writes.1);
        Self { read_bytes, write_bytes, reads: counts(reads.0), writes: counts(writes.0) }
    }

    /// The latencies of the reads, and those of the writes.
    #[must_use]
    pub fn latencies(&self) -> [Histogram; 2] {
        [&self.reads, &self.writes].map(|counts| {
            let mut histogram = Histogram([0; BUCKETS]);
            histogram.add(counts);
            histogram
        })
    }

    /// Adds the traffic of another node or period.
    pub fn add(&mut self, other: &Self) {
        let [mut reads, mut writes] = self.latencies();
        reads.add(&other.reads);
        writes.add(&other.writes);
        let read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        let write_bytes = self.write_bytes.saturating_add(other.write_bytes);
        *self = Self::of((&reads, read_bytes), (&writes, write_bytes));
    }
}

impl v1::Sample {
    /// Adds the sample of a shorter period within this one.
    pub fn add(&mut self, part: &Self) {
        self.seconds = self.seconds.saturating_add(part.seconds);
        self.has_led |= part.has_led;
        self.has_more_volumes |= part.has_more_volumes;
        self.resync_bytes = self.resync_bytes.saturating_add(part.resync_bytes);
        let earlier = std::mem::replace(&mut self.replicas, part.replicas.clone());
        for replica in &mut self.replicas {
            replica.has_led |= earlier.iter().any(|it| it.shard == replica.shard && it.has_led);
        }
        part.traffic.as_ref().inspect(|traffic| self.traffic.get_or_insert_default().add(traffic));
        for volume in &part.volumes {
            let known = self.volumes.iter_mut().find(|known| known.volume == volume.volume);
            match known.and_then(|known| known.traffic.as_mut()).zip(volume.traffic.as_ref()) {
                Some((sum, traffic)) => sum.add(traffic),
                None => self.volumes.push(volume.clone()),
            }
        }
        self.keep_busiest();
    }

    /// Drops the volumes beyond [`SAMPLED_VOLUMES_MAX`].
    pub fn keep_busiest(&mut self) {
        self.volumes.sort_by_cached_key(|volume| {
            let latencies = volume.traffic.iter().flat_map(v1::Traffic::latencies);
            (Reverse(latencies.map(|it| u128::from(it.count())).sum::<u128>()), volume.volume)
        });
        self.has_more_volumes |= self.volumes.len() > SAMPLED_VOLUMES_MAX;
        self.volumes.truncate(SAMPLED_VOLUMES_MAX);
    }
}
