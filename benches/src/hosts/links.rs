//! Decides when each packet arrives, and which ones are lost. This module has no I/O.
//!
//! A packet crosses the link of its sender, and then that of its receiver. Each direction of a link
//! has its own queue, which drops new packets while it is full.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::HOSTS;

/// The properties of each host's link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    /// Between two hosts, with empty queues.
    pub(crate) round_trip: Duration,
    pub(crate) bytes_per_second: f64,
    /// The longest wait in a queue.
    pub(crate) queue: Duration,
    /// The probability that a packet is lost between two hosts.
    pub(crate) loss: f64,
}

pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) bytes: Vec<u8>,
}

pub(super) struct Links {
    pub(super) link: Link,
    /// The bytes that have arrived, by sender and receiver.
    pub(super) delivered: [[usize; HOSTS]; HOSTS],
    /// When each queue becomes empty, by direction and host.
    empty_at: [[Instant; HOSTS]; 2],
    /// By the time at which a packet leaves its current link. A serial number breaks ties.
    in_flight: BTreeMap<(Instant, u64), (Direction, Packet)>,
    serial: u64,
}

#[derive(Clone, Copy)]
enum Direction {
    ToRouter,
    ToHost,
}

impl Link {
    pub(crate) const UNLIMITED: Self = Self {
        round_trip: Duration::ZERO,
        bytes_per_second: f64::INFINITY,
        queue: Duration::MAX,
        loss: 0.0,
    };
}

impl Links {
    pub(super) fn new(link: Link, now: Instant) -> Self {
        let (delivered, empty_at) = ([[0; HOSTS]; HOSTS], [[now; HOSTS]; 2]);
        Self { link, delivered, empty_at, in_flight: BTreeMap::new(), serial: 0 }
    }

    pub(super) fn send(&mut self, packet: Packet, now: Instant) {
        if rand::random::<f64>() >= self.link.loss {
            self.enqueue(Direction::ToRouter, packet, now);
        }
    }

    /// When to call [`Self::take_arrived`] again.
    pub(super) fn next_event(&self) -> Option<Instant> {
        self.in_flight.keys().next().map(|key| key.0)
    }

    pub(super) fn take_arrived(&mut self, now: Instant) -> Option<Packet> {
        while self.next_event()? <= now {
            match self.in_flight.pop_first()? {
                ((at, _), (Direction::ToRouter, packet)) => {
                    self.enqueue(Direction::ToHost, packet, at);
                }
                (_, (Direction::ToHost, packet)) => {
                    self.delivered[packet.from][packet.to] += packet.bytes.len();
                    return Some(packet);
                }
            }
        }
        None
    }

    fn enqueue(&mut self, direction: Direction, packet: Packet, now: Instant) {
        let (host, delay) = match direction {
            Direction::ToRouter => (packet.from, self.link.round_trip / 2),
            Direction::ToHost => (packet.to, Duration::ZERO),
        };
        let empty_at = &mut self.empty_at[direction as usize][host];
        let wait = empty_at.saturating_duration_since(now);
        if wait <= self.link.queue {
            let seconds = packet.bytes.len() as f64 / self.link.bytes_per_second;
            *empty_at = now + wait + Duration::from_secs_f64(seconds);
            self.serial += 1;
            self.in_flight.insert((*empty_at + delay, self.serial), (direction, packet));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A packet takes 1 s on each of its two links, and 10 s between them.
    const LINK: Link = Link {
        round_trip: Duration::from_secs(20),
        bytes_per_second: 100.0,
        queue: Duration::from_secs(2),
        loss: 0.0,
    };

    /// Sends a packet on each route at once, and returns the seconds of the arrivals.
    fn arrivals(link: Link, routes: &[(usize, usize)]) -> Vec<u64> {
        let start = Instant::now();
        let mut links = Links::new(link, start);
        for &(from, to) in routes {
            links.send(Packet { from, to, bytes: vec![0; 100] }, start);
        }
        let mut seconds = Vec::new();
        while let Some(now) = links.next_event() {
            seconds.extend(links.take_arrived(now).map(|_| (now - start).as_secs()));
        }
        seconds
    }

    #[test]
    fn packets_share_a_rate_only_with_the_same_sender_or_receiver() {
        assert_eq!(arrivals(LINK, &[(0, 1), (0, 2)]), [12, 13]);
        assert_eq!(arrivals(LINK, &[(1, 0), (2, 0)]), [12, 13]);
        assert_eq!(arrivals(LINK, &[(0, 1), (1, 0), (2, 3)]), [12, 12, 12]);
    }

    #[test]
    fn a_full_queue_drops_packets() {
        assert_eq!(arrivals(LINK, &[(0, 1); 9]), [12, 13, 14]);
    }

    #[test]
    fn the_loss_applies_once_to_each_packet() {
        let arrived = arrivals(Link { loss: 0.5, ..Link::UNLIMITED }, &[(0, 1); 4000]).len();
        assert!((1600..2400).contains(&arrived), "{arrived}");
    }
}
