//! The simulated network: messages that can be lost, and ordered connections that can break.

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::StdRng;

use crate::profile::NetworkProfile;
use crate::random::Draw;
use crate::time::Nanos;

/// Index of a host. Nodes come first, then load balancers.
pub type Host = usize;

/// Identifies a connection. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// An end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// The end that opened the connection.
    Client,
    Server,
}

impl Side {
    /// The opposite end.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }

    const fn index(self) -> usize {
        self as usize
    }
}

/// An item that a connection delivers, in order.
#[derive(Debug)]
pub enum Packet<M> {
    Data(M),
    /// End of stream.
    Closed,
}

#[derive(Debug)]
struct Connection<M> {
    hosts: [Host; 2],
    /// The packets in transit to each side.
    to: [VecDeque<Packet<M>>; 2],
    /// Whether each side is still open.
    open: [bool; 2],
    /// Arrival time of the last packet to each side. Later packets arrive after it.
    due: [u64; 2],
    /// Nothing is delivered before this time, which simulates packet loss and retransmission.
    held_until: u64,
}

/// The simulated network. The caller schedules one event for each packet in transit, and takes the
/// packet when the event fires.
#[derive(Debug)]
pub struct Network<M> {
    rng: StdRng,
    profile: NetworkProfile,
    hosts: usize,
    /// Number of partitions that block each direction, indexed by `from * hosts + to`.
    blocked: Vec<u32>,
    /// Number of partitions that also reject connections, indexed like `blocked`.
    refused: Vec<u32>,
    connections: BTreeMap<ConnectionId, Connection<M>>,
    next: u64,
}

impl<M> Network<M> {
    /// A network without connections.
    #[must_use]
    pub fn new(hosts: usize, profile: NetworkProfile, rng: StdRng) -> Self {
        let blocked = vec![0; hosts * hosts];
        let refused = vec![0; hosts * hosts];
        Self { rng, profile, hosts, blocked, refused, connections: BTreeMap::new(), next: 1 }
    }

    /// Ends all partitions, and disables loss, duplication and latency spikes.
    pub fn heal(&mut self) {
        let profile = &mut self.profile;
        (profile.loss_ppm, profile.duplicate_ppm, profile.spike_ppm) = (0, 0, 0);
        self.blocked.fill(0);
        self.refused.fill(0);
    }

    /// Begins or ends a partition of one direction.
    pub fn block(&mut self, from: Host, to: Host, begins: bool) {
        let count = &mut self.blocked[from * self.hosts + to];
        *count = if begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Starts or stops rejecting connections in a blocked direction.
    pub fn refuse(&mut self, from: Host, to: Host, begins: bool) {
        let count = &mut self.refused[from * self.hosts + to];
        *count = if begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Whether sending to `side` resets the connection.
    #[must_use]
    pub fn is_refused(&self, id: ConnectionId, side: Side) -> bool {
        self.connections.get(&id).is_some_and(|connection| {
            let hosts = connection.hosts;
            let pair = hosts[side.other().index()] * self.hosts + hosts[side.index()];
            connection.open[side.index()] && self.refused[pair] > 0
        })
    }

    /// Whether a partition blocks this direction.
    #[must_use]
    pub fn is_blocked(&self, from: Host, to: Host) -> bool {
        from != to && self.blocked[from * self.hosts + to] > 0
    }

    /// Whether a partition, loss or latency spikes can hold up a message.
    #[must_use]
    pub fn is_faulty(&self) -> bool {
        let is_partitioned = self.blocked.iter().any(|count| *count > 0);
        is_partitioned || self.profile.loss_ppm > 0 || self.profile.spike_ppm > 0
    }

    fn delay(&mut self, from: Host, to: Host) -> Nanos {
        if from == to {
            return 1_000;
        }
        let mut delay = self.rng.span(self.profile.delay_min, self.profile.delay_max);
        if self.rng.chance(self.profile.spike_ppm) {
            delay += self.rng.span(0, self.profile.spike_max);
        }
        delay
    }

    /// Returns the delay of each copy of a message. A lost message has no copy, a duplicated one
    /// two.
    pub fn send(&mut self, from: Host, to: Host) -> [Option<Nanos>; 2] {
        if self.is_blocked(from, to) || self.rng.chance(self.profile.loss_ppm) {
            return [None, None];
        }
        let first = self.delay(from, to);
        let again = self.rng.chance(self.profile.duplicate_ppm);
        [Some(first), again.then(|| self.delay(from, to))]
    }

    /// Draws a one-way delay. `None` if the direction is blocked.
    pub fn one_way(&mut self, from: Host, to: Host) -> Option<Nanos> {
        (!self.is_blocked(from, to)).then(|| self.delay(from, to))
    }

    /// Draws a round-trip time. `None` if either direction is blocked.
    pub fn round_trip(&mut self, from: Host, to: Host) -> Option<Nanos> {
        if self.is_blocked(from, to) || self.is_blocked(to, from) {
            return None;
        }
        Some(self.delay(from, to) + self.delay(to, from))
    }

    /// Opens a connection. Always succeeds; a dead server is detected only when a packet is sent.
    pub fn open(&mut self, client: Host, server: Host) -> ConnectionId {
        let id = ConnectionId(self.next);
        self.next += 1;
        let connection = Connection {
            hosts: [client, server],
            to: [VecDeque::new(), VecDeque::new()],
            open: [true; 2],
            due: [0; 2],
            held_until: 0,
        };
        self.connections.insert(id, connection);
        id
    }

    /// Queues a packet for the side `to`, and returns the delay until it arrives. Returns `None` if
    /// that side is closed.
    pub fn transmit(
        &mut self,
        id: ConnectionId,
        to: Side,
        packet: Packet<M>,
        now: u64,
    ) -> Option<Nanos> {
        let hosts = self.connections.get(&id)?.hosts;
        let delay = self.delay(hosts[to.other().index()], hosts[to.index()]);
        let connection = self.connections.get_mut(&id)?;
        if !connection.open[to.index()] {
            return None;
        }
        connection.to[to.index()].push_back(packet);
        let due = &mut connection.due[to.index()];
        *due = (*due + 1).max(now + delay);
        Some(*due - now)
    }

    /// The host at a side.
    #[must_use]
    pub fn host(&self, id: ConnectionId, side: Side) -> Option<Host> {
        self.connections.get(&id).map(|connection| connection.hosts[side.index()])
    }

    /// Whether a partition or [`Self::hold`] delays packets to `side`.
    #[must_use]
    pub fn is_stuck(&self, id: ConnectionId, side: Side, now: u64) -> bool {
        self.connections.get(&id).is_some_and(|connection| {
            let hosts = connection.hosts;
            now < connection.held_until
                || self.is_blocked(hosts[side.other().index()], hosts[side.index()])
        })
    }

    /// Delays all packets on a connection until the given time.
    pub fn hold(&mut self, id: ConnectionId, until: u64) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.held_until = until;
        }
    }

    /// Takes the next packet for `side`, if that side is still open.
    pub fn take(&mut self, id: ConnectionId, side: Side) -> Option<Packet<M>> {
        let connection = self.connections.get_mut(&id)?;
        let packet = connection.to[side.index()].pop_front()?;
        connection.open[side.index()].then_some(packet)
    }

    /// Closes one side. Packets that it has sent are still delivered.
    pub fn close(&mut self, id: ConnectionId, side: Side) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.open[side.index()] = false;
        if connection.open == [false; 2] {
            self.connections.remove(&id);
        }
    }

    /// All open connection ends at `host`.
    #[must_use]
    pub fn ends_at(&self, host: Host) -> Vec<(ConnectionId, Side)> {
        let mut ends = Vec::new();
        for (id, connection) in &self.connections {
            for side in [Side::Client, Side::Server] {
                if connection.hosts[side.index()] == host && connection.open[side.index()] {
                    ends.push((*id, side));
                }
            }
        }
        ends
    }
}

#[cfg(test)]
mod tests {
    use crate::profile::Profile;
    use crate::random::{Purpose, Streams};

    use super::*;

    #[test]
    fn a_refusal_is_reported_once_and_in_one_direction() {
        let streams = Streams::new(1);
        let profile = Profile::calm(&mut streams.of(Purpose::Profile)).network;
        let mut network = Network::<u8>::new(2, profile, streams.of(Purpose::Network));
        let id = network.open(0, 1);
        network.block(0, 1, true);
        assert!(network.is_stuck(id, Side::Server, 0), "packets are held silently");
        assert!(!network.is_refused(id, Side::Server));
        network.refuse(0, 1, true);
        assert!(network.transmit(id, Side::Server, Packet::Data(7), 0).is_some());
        assert!(network.is_refused(id, Side::Server));
        assert!(!network.is_refused(id, Side::Client), "the way back is open");
        // The sender now treats the connection as broken, so the refusal is not reported again.
        network.close(id, Side::Server);
        assert!(!network.is_refused(id, Side::Server));
        assert!(network.transmit(id, Side::Server, Packet::Data(8), 0).is_none());
        let another = network.open(0, 1);
        network.refuse(0, 1, false);
        assert!(!network.is_refused(another, Side::Server));
    }
}
