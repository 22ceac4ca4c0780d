//! The events and samples that a node has, within fixed limits. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::NodeName;
use nbd_rpc::history::{LISTED_EVENTS_MAX, PERIODS, stored_text};
use nbd_rpc::v1;
use nbd_rpc::v1::history_record::Content;
use prost::Message as _;

const EVENTS_MAX: usize = 10_000;

/// Only events with very long names reach this limit before their number does.
const EVENT_BYTES_MAX: usize = 3 << 20;

/// A node has its own samples, those of two neighbours, and those of three former ones.
const NODES_MAX: usize = 6;

/// More than a sample with 64 replicas and 10 busy volumes needs.
const SAMPLE_BYTES_MAX: usize = 4096;

/// The encoded samples of one length, by their start. They take a third of the memory this way.
type Ring = BTreeMap<u64, Arc<[u8]>>;

/// A clone shares the records, so a slow reader needs no lock.
#[derive(Debug, Clone, Default)]
pub(super) struct Records {
    events: BTreeMap<(u64, u64), Arc<v1::Event>>,
    event_bytes: usize,
    samples: BTreeMap<String, [Ring; PERIODS.len()]>,
}

pub(super) fn decode(bytes: &[u8]) -> v1::Sample {
    v1::Sample::decode(bytes).unwrap_or_default()
}

impl Records {
    /// Returns the record as it is stored, or `None` if it is known or invalid.
    pub(super) fn add(&mut self, content: Content) -> Option<Content> {
        match content {
            Content::Event(event) => self.add_event(event).map(Content::Event),
            Content::Measured(sample) => {
                self.add_sample(&sample).map(|()| Content::Measured(sample))
            }
            Content::Summary(sample) => self.put(&sample).map(|()| Content::Summary(sample)),
        }
    }

    fn add_event(&mut self, mut event: v1::Event) -> Option<v1::Event> {
        let v1::Event { kind, message, node, volume, user, .. } = &mut event;
        for text in [kind, message, node, volume, user] {
            *text = stored_text(text).to_owned();
        }
        if self.events.contains_key(&event.position()) {
            return None;
        }
        self.event_bytes += event.encoded_len();
        self.events.insert(event.position(), Arc::new(event.clone()));
        while (self.events.len() > EVENTS_MAX || self.event_bytes > EVENT_BYTES_MAX)
            && let Some((_, oldest)) = self.events.pop_first()
        {
            self.event_bytes -= oldest.encoded_len();
        }
        Some(event)
    }

    /// Stores a sample of the shortest period, and adds it to the longer ones.
    fn add_sample(&mut self, sample: &v1::Sample) -> Option<()> {
        let known = self.samples.get(&sample.node).map(|[shortest, ..]| shortest);
        if sample.period_s != PERIODS[0].0
            || known.is_some_and(|it| it.contains_key(&sample.start_s))
        {
            return None;
        }
        self.put(sample)?;
        for (ring, (period_s, _)) in PERIODS.into_iter().enumerate().skip(1) {
            let start_s = sample.start_s - sample.start_s % u64::from(period_s);
            let empty = || v1::Sample {
                node: sample.node.clone(),
                period_s,
                start_s,
                ..Default::default()
            };
            let mut sum = self.samples.get(&sample.node)?[ring]
                .get(&start_s)
                .map_or_else(empty, |it| decode(it));
            sum.add(sample);
            self.put(&sum);
        }
        Some(())
    }

    fn put(&mut self, sample: &v1::Sample) -> Option<()> {
        let index = PERIODS.iter().position(|(period_s, _)| *period_s == sample.period_s)?;
        if sample.encoded_len() > SAMPLE_BYTES_MAX || sample.node.parse::<NodeName>().is_err() {
            return None;
        }
        if !self.samples.contains_key(&sample.node) && self.samples.len() == NODES_MAX {
            let newest = |[shortest, ..]: &[Ring; 3]| shortest.keys().next_back().copied();
            let stale = self.samples.iter().min_by_key(|(_, rings)| newest(rings))?.0.clone();
            self.samples.remove(&stale);
        }
        let ring = &mut self.samples.entry(sample.node.clone()).or_default()[index];
        ring.insert(sample.start_s, sample.encode_to_vec().into());
        if ring.len() > PERIODS[index].1 as usize {
            // A clock that was once far ahead must not displace the present.
            let ends = [*ring.keys().next()?, *ring.keys().next_back()?];
            ring.remove(&ends.into_iter().max_by_key(|start| start.abs_diff(sample.start_s))?);
        }
        Some(())
    }

    /// Newest first.
    pub(super) fn events(&self, query: &v1::ListEventsRequest) -> Vec<v1::Event> {
        let end = match query.before_us {
            0 => (u64::MAX, u64::MAX),
            time => (time, query.before_id),
        };
        let is_wanted = |event: &&v1::Event| {
            (query.volume.is_empty() || event.volume == stored_text(&query.volume))
                && event.volume.starts_with(&query.volume_prefix)
                && (query.node.is_empty() || event.node == query.node)
                && (query.kinds.is_empty() || query.kinds.contains(&event.kind))
                && (event.is_warning || !query.only_warnings)
        };
        let newest = self.events.range(..end).rev().map(|(_, event)| &**event);
        let wanted = newest.take_while(|event| event.time_us >= query.since_us).filter(is_wanted);
        wanted.take(query.limit.min(LISTED_EVENTS_MAX) as usize).cloned().collect()
    }

    /// The encoded samples of a query to the node `me`, with all their volumes.
    pub(super) fn samples(&self, query: &v1::ListSamplesRequest, me: &str) -> Vec<Arc<[u8]>> {
        let index = PERIODS.iter().position(|(period_s, _)| *period_s == query.period_s);
        let nodes = self.samples.iter().filter(|(node, _)| {
            (query.node.is_empty() || **node == query.node)
                && (query.with_own && *node == me || !query.skipped_nodes.contains(node))
        });
        let rings = nodes.filter_map(|(_, rings)| rings.get(index?));
        rings.flat_map(|ring| ring.range(query.since_s..)).map(|(_, it)| Arc::clone(it)).collect()
    }

    /// The records from which [`Self::add`] builds the same state.
    pub(super) fn all(&self) -> impl Iterator<Item = Content> {
        let samples = self.samples.values().flatten().flat_map(Ring::values);
        let samples = samples.map(|bytes| Content::Summary(decode(bytes)));
        self.events.values().map(|event| Content::Event((**event).clone())).chain(samples)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A multiple of all periods.
    const START_S: u64 = 7200 * 250_000;

    pub(in crate::history) fn sample(node: &str, number: u64, volume: u64) -> Content {
        let traffic =
            Some(v1::Traffic { write_bytes: 4096, writes: vec![0, 1], ..Default::default() });
        Content::Measured(v1::Sample {
            node: node.to_owned(),
            period_s: 10,
            start_s: START_S + 10 * number,
            seconds: 10,
            volumes: vec![v1::VolumeTraffic { volume, traffic: traffic.clone() }],
            traffic,
            ..Default::default()
        })
    }

    pub(in crate::history) fn event(time_us: u64, volume: &str) -> Content {
        Content::Event(v1::Event {
            time_us,
            ..v1::Event::of(nbd_model::EventKind::NodeUp, "").of_volume(volume)
        })
    }

    fn samples(records: &Records, period_s: u32) -> Vec<v1::Sample> {
        let query = v1::ListSamplesRequest { period_s, ..Default::default() };
        records.samples(&query, "").iter().map(|bytes| decode(bytes)).collect()
    }

    #[test]
    fn a_repeated_sample_counts_once_towards_the_longer_periods() {
        let mut records = Records::default();
        for number in [0, 1, 1, 29, 30, 0] {
            records.add(sample("a", number, 1));
        }
        let sums = |period_s| {
            let sum =
                |it: v1::Sample| (it.seconds, it.volumes[0].traffic.clone().unwrap().writes[1]);
            Vec::from_iter(samples(&records, period_s).into_iter().map(sum))
        };
        assert_eq!((sums(300), sums(7200)), (vec![(30, 3), (10, 1)], vec![(40, 4)]));
    }

    #[test]
    fn the_newest_samples_of_a_few_nodes_and_volumes_stay() {
        let mut records = Records::default();
        records.add(sample("a", 1 << 30, 1));
        for number in 0..400 {
            records.add(sample("a", number, number));
        }
        let hour = samples(&records, 10);
        assert_eq!((hour.len(), hour[0].start_s), (360, START_S + 400));
        assert!(samples(&records, 300)[0].has_more_volumes);
        for node in 0..NODES_MAX as u64 {
            records.add(sample(&format!("n{node}"), 500 + node, 1));
        }
        assert!(records.samples.len() == NODES_MAX && !records.samples.contains_key("a"));
    }

    #[test]
    fn the_newest_events_stay_whatever_their_size() {
        for (volume, kept) in [("v".to_owned(), 10_000..10_001), ("é".repeat(2048), 5000..7000)] {
            let mut records = Records::default();
            (1..=12_000).for_each(|time| _ = records.add(event(time, &volume)));
            assert!(kept.contains(&records.events.len()), "{}", records.events.len());
            let query = v1::ListEventsRequest { volume, limit: 1, ..Default::default() };
            assert_eq!(records.events(&query)[0].time_us, 12_000);
        }
    }

    #[test]
    fn a_project_gets_only_the_events_of_its_volumes() {
        let mut records = Records::default();
        for (time, volume) in (1..).zip(["a/x", "", "ab/x", "a/y", "a/z"]) {
            records.add(event(time, volume));
        }
        let (volume_prefix, before_us) = ("a/".to_owned(), 5);
        let query =
            v1::ListEventsRequest { volume_prefix, before_us, limit: 9, ..Default::default() };
        assert_eq!(Vec::from_iter(records.events(&query).iter().map(|it| it.time_us)), [4, 1]);
    }
}
