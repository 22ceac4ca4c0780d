//! Network faults that keep one node away while the others continue, or that damage messages.

use bytes::Bytes;
use nbd_consensus::{MessageBytes, Role};
use nbd_model::{CommandKind, ShardId, decode_all};
use rand::RngExt;

use super::nemesis::FaultStep;
use super::{ScheduledEvent, World};
use crate::network::Host;
use crate::profile::FaultKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// The other nodes reach each other again after this time, even if campaigns are left.
const FLAPPING_MAX: Nanos = 5 * SECOND;

/// Raft messages that are stuck in an old connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct LateMessages {
    to: usize,
    /// Messages that are sent before this time get stuck.
    sent_before: SimTime,
    /// They all arrive at this time, in order.
    arrival: SimTime,
}

/// The state of [`FaultKind::FlappingLink`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Flapping {
    node: usize,
    /// The node's links work now.
    is_up: bool,
    /// Campaigns until the other nodes reach each other again. The fault is over at 0.
    campaigns_left: u32,
}

impl World {
    pub(super) fn begin_absence(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)) else { return };
        // Most resyncs should reach their last steps.
        if self.is_any_copying() && self.nemesis.rng.chance(800_000) {
            return;
        }
        let (now, rng) = (self.schedule.now(), &mut self.nemesis.rng);
        let node = (leader + rng.random_range(1..self.nodes.len())) % self.nodes.len();
        let away = rng.span(400 * MILLISECOND, 900 * MILLISECOND);
        if rng.chance(700_000) {
            let sent_before = now.plus(rng.span(0, away / 2));
            // A resync takes several steps, so this delay tends to end in the middle of one.
            let arrival = now.plus(away + rng.span(0, 6 * self.profile.transfer_delay_max));
            self.nemesis.late = Some(LateMessages { to: node, sent_before, arrival });
        }
        self.record_fault(FaultKind::Absence, node);
        self.isolate(node, away);
    }

    /// The delay of a Raft message to this node, if the message gets stuck.
    pub(super) fn late_arrival(&self, to: usize) -> Option<Nanos> {
        let now = self.schedule.now();
        let late = self.nemesis.late.filter(|late| late.to == to && now < late.sent_before)?;
        Some(late.arrival.0 - now.0)
    }

    /// The bytes of a Raft message at its receiver. A bit of the first payload may have flipped.
    pub(super) fn as_received(&mut self, message: &MessageBytes) -> Bytes {
        let damage_ppm = self.profile.network.damage_ppm;
        if damage_ppm == 0 || !self.nemesis.rng.chance(damage_ppm) {
            return message.to_bytes();
        }
        let (mut bytes, mut payload) = (Vec::new(), None);
        // The data of each entry is one piece.
        for piece in message.pieces() {
            let mut commands = decode_all(piece).map_while(Result::ok);
            let write = commands.find(|command| command.header.kind == CommandKind::Write);
            payload = payload.or_else(|| Some(bytes.len() + write?.payload.start));
            bytes.extend_from_slice(piece);
        }
        if let Some(at) = payload {
            bytes[at] ^= 1;
            self.count("damaged payloads");
        }
        bytes.into()
    }

    /// Cuts all links between nodes, once per run. The leader's links flap, because its log is long
    /// enough to win pre-votes.
    pub(super) fn begin_flapping(&mut self) {
        let is_first = self.nemesis.flapping.is_none();
        let Some(node) = self.leader_of(ShardId(0)).filter(|_| is_first) else { return };
        self.record_fault(FaultKind::FlappingLink, node);
        let campaigns_left = self.nemesis.rng.random_range(1..=7);
        self.nemesis.flapping = Some(Flapping { node, is_up: false, campaigns_left });
        self.block_links(|_, _| true, true);
        self.schedule.after(FLAPPING_MAX, ScheduledEvent::FaultStep(FaultStep::EndFlapping));
    }

    /// Handles a new role of a replica. The links of a flapping node work only during pre-votes.
    pub(super) fn flap(&mut self, n: usize, shard: ShardId, role: Role) {
        let flaps = |flapping: &&mut Flapping| {
            flapping.node == n && shard == ShardId(0) && flapping.campaigns_left > 0
        };
        let Some(flapping) = self.nemesis.flapping.as_mut().filter(flaps) else { return };
        let is_up = role == Role::PreCandidate;
        let was_up = std::mem::replace(&mut flapping.is_up, is_up);
        let is_last = role == Role::Candidate && flapping.campaigns_left == 1;
        if role == Role::Candidate && !is_last {
            flapping.campaigns_left -= 1;
        }
        if is_up != was_up {
            self.block_links(|from, to| from == n || to == n, !is_up);
        }
        if is_last {
            self.end_flapping();
        }
    }

    pub(super) fn end_flapping(&mut self) {
        let is_active = |flapping: &&mut Flapping| flapping.campaigns_left > 0;
        let Some(flapping) = self.nemesis.flapping.as_mut().filter(is_active) else { return };
        flapping.campaigns_left = 0;
        let Flapping { node, is_up, .. } = *flapping;
        self.block_links(|from, to| !is_up || (from != node && to != node), false);
        let away = self.nemesis.rng.span(SECOND, 5 * SECOND);
        self.isolate(node, away);
    }

    /// Begins or ends a partition of the directions between nodes that `fits` selects.
    fn block_links(&mut self, fits: impl Fn(Host, Host) -> bool, begins: bool) {
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| *to != from && fits(from, *to)) {
                self.network.block(from, to, begins);
            }
        }
    }
}
