//! The phases of a run. After the workload, all faults are healed and the final checks run.

use std::collections::BTreeMap;

use nbd_model::{LogIndex, ShardId, VolumeId};
use nbd_store::{RangeDigest, ReadError, ShardReader};

use super::sick_parts::SickParts;
use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::history::SECTOR_BYTES;
use crate::linear::{self, Linearizability};
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// Interval for checking whether the next phase can begin.
pub(super) const PHASE_CHECK_INTERVAL: Nanos = 40 * MILLISECOND;

/// Time limit of the workload phase.
const BUSY_MAX: SimTime = SimTime(12 * SECOND);

/// How long each later phase may take.
const PHASE_MAX: Nanos = 25 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Clients send requests, and faults are injected.
    Busy,
    /// Faults have stopped, but clients continue. Every replica must catch up meanwhile.
    CatchingUp { since: SimTime },
    /// Faults have stopped, and in-flight work completes.
    Healing { since: SimTime },
    /// Every volume is read from end to end.
    Reading,
    /// Replicas catch up.
    Converging { since: SimTime },
    /// The content is checked. All snapshots and volumes are deleted, which must free all slots.
    Clearing { since: SimTime },
    /// The final checks have run.
    Over,
}

impl World {
    pub(super) fn on_check_phase(&mut self) {
        let now = self.schedule.now();
        let late = |since: SimTime| now.0 - since.0 > PHASE_MAX;
        self.watch_removals();
        match self.phase {
            Phase::Busy if self.nemesis.sick.awaits_election() => {}
            Phase::Busy if self.workload.left == 0 || now > BUSY_MAX => self.heal(),
            Phase::CatchingUp { since } => match self.lagging_node() {
                None => self.end_load(),
                Some(node) if late(since) => {
                    self.fail(FailureKind::StaysBehind { node, state: self.describe_pending() });
                }
                Some(_) => {}
            },
            Phase::Healing { .. } if self.is_quiescent() => self.begin_reading(),
            Phase::Healing { since } if late(since) => {
                self.fail(FailureKind::Stuck(self.describe_pending()))
            }
            Phase::Reading if self.has_read_all() => {
                self.phase = Phase::Converging { since: now };
            }
            Phase::Reading if now.0 > END_OF_READING.0 => {
                self.fail(FailureKind::Stuck("the last reads are not answered".into()));
            }
            // A delayed retry of a resize may still shrink a volume.
            Phase::Reading => _ = self.restore_sizes(),
            Phase::Converging { .. } if self.has_converged() => self.check_all(),
            Phase::Converging { since } | Phase::Clearing { since } if late(since) => {
                self.fail(FailureKind::Stuck(self.describe_pending()));
            }
            Phase::Clearing { .. } => self.continue_clearing(),
            _ => {}
        }
        self.schedule.after(PHASE_CHECK_INTERVAL, ScheduledEvent::CheckPhase);
    }

    fn heal(&mut self) {
        self.workload.left = 0;
        self.workload.quiet = false;
        (self.nemesis.late, self.nemesis.flapping) = (None, None);
        self.nemesis.sick = SickParts::default();
        self.network.heal();
        self.profile.disk.stall_ppm = 0;
        self.paused.fill(SimTime::default());
        for n in 0..self.nodes.len() {
            self.nodes[n].hangs_until = SimTime::default();
            self.on_fault_step(super::nemesis::FaultStep::RestoreSpace(n));
        }
        if self.profile.steady_load {
            self.begin_catching_up();
        } else {
            self.end_load();
        }
    }

    fn end_load(&mut self) {
        self.nemesis.busy = None;
        self.guests().for_each(|guest| self.drop_client(guest, true));
        self.phase = Phase::Healing { since: self.schedule.now() };
    }

    /// Whether every node is a healthy member and nothing is in flight.
    fn is_quiescent(&self) -> bool {
        (0..self.nodes.len()).all(|n| self.is_healthy_member(n))
            && self.are_cuts_settled()
            && self.fronts.iter().all(|front| front.up && front.tasks.is_empty())
            && self.clients[..self.profile.clients].iter().all(|client| {
                client.outstanding.is_empty() && client.link.as_ref().is_some_and(|l| l.opened)
            })
    }

    /// Describes the unfinished work, for the report of a stuck run.
    fn describe_pending(&self) -> String {
        let mut waits = Vec::new();
        if !self.are_cuts_settled() {
            waits.push("cuts are not settled".to_owned());
        }
        for n in 0..self.nodes.len() {
            if !self.is_healthy_member(n) {
                waits.push(format!("node {n} is not a healthy member"));
            }
        }
        for (at, front) in self.fronts.iter().enumerate() {
            if !front.up || !front.tasks.is_empty() {
                waits.push(format!("front end {at} has {} commands to run", front.tasks.len()));
            }
        }
        for (at, client) in self.clients[..self.profile.clients].iter().enumerate() {
            let state = client.link.as_ref().map(|link| link.session.attachment());
            let waiting = client.outstanding.len();
            if waiting > 0 || client.link.as_ref().is_none_or(|link| !link.opened) {
                waits.push(format!("client {at} waits for {waiting} answers, {state:?}"));
            }
        }
        for shard in (0..self.profile.shards).map(ShardId) {
            let leader = self.leader_of(shard);
            let last = self.ledger.last(shard);
            waits.push(format!("shard {shard}: leader {leader:?}, {last} entries committed"));
            for (n, node) in self.nodes.iter().enumerate() {
                let group = node.running.as_ref().and_then(|r| r.groups.get(&shard));
                let brief = group.map(|group| group.replica.summary());
                waits.push(format!("node {n}: {brief:?}"));
            }
        }
        waits.join("; ")
    }

    /// Starts the final reads once every volume has its full size again.
    fn begin_reading(&mut self) {
        if !self.restore_sizes() {
            return;
        }
        self.phase = Phase::Reading;
        for volume in 0..self.volumes.len() {
            let reader = self.clients.iter().position(|client| client.volume == volume);
            for (at, client) in self.clients[..self.profile.clients].iter_mut().enumerate() {
                if client.volume == volume {
                    let from = if Some(at) == reader { 0 } else { self.profile.sectors };
                    client.reading_from = from;
                    let generation = client.generation;
                    self.schedule.after(0, ScheduledEvent::ClientStep { client: at, generation });
                }
            }
        }
    }

    fn has_read_all(&self) -> bool {
        let clients = &self.clients[..self.profile.clients];
        clients.iter().all(|client| client.reading_from >= self.profile.sectors)
    }

    pub(super) fn has_converged(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.running.as_ref().is_some_and(|running| {
                running.queue.is_empty()
                    && running.writing.is_empty()
                    && running
                        .groups
                        .iter()
                        .all(|(shard, group)| group.replica.applied() == self.ledger.last(*shard))
            })
        })
    }

    /// Runs the final checks.
    fn check_all(&mut self) {
        self.phase = match self.profile.snapshots {
            Some(_) => Phase::Clearing { since: self.schedule.now() },
            None => Phase::Over,
        };
        let result = self
            .check_history()
            .and_then(|()| self.check_replicas())
            .and_then(|()| self.check_digests())
            .and_then(|()| self.check_equal_slots());
        if let Err(kind) = result {
            self.fail(kind);
        }
    }

    fn check_history(&mut self) -> Result<(), FailureKind> {
        match linear::check(self.history.operations()) {
            Linearizability::Linearizable => Ok(()),
            Linearizability::Violation(violation) => {
                Err(FailureKind::NotLinearizable(Box::new(violation)))
            }
            Linearizability::Undecided { volume, sector } => {
                Err(FailureKind::Undecided { volume, sector })
            }
        }
    }

    /// Checks that every replica matches the reference model.
    fn check_replicas(&mut self) -> Result<(), FailureKind> {
        // Repair needs a copy of the same version, so all replicas must flush their data first.
        for n in 0..self.nodes.len() {
            self.settle(n);
        }
        for n in 0..self.nodes.len() {
            self.scrub(n);
            for shard in (0..self.profile.shards).map(ShardId) {
                let Some(reader) = self.reader(n, shard) else { continue };
                let expected = self.ledger.volumes(shard);
                Self::check_catalogue(n, &reader, &expected)?;
                // With snapshots, chunks outlive their volume. The count of slots finds leaks then.
                if self.profile.snapshots.is_none() {
                    Self::check_owners(n, &reader, &expected)?;
                }
                self.check_snapshot_list(n, &reader)?;
                self.check_cuts(n, shard)?;
                self.check_contents(n, &reader)?;
                self.check_writers(n, &reader)?;
            }
        }
        Ok(())
    }

    /// Checks that a replica has exactly the committed volumes.
    fn check_catalogue(
        node: usize,
        reader: &ShardReader,
        expected: &BTreeMap<VolumeId, (String, u64)>,
    ) -> Result<(), FailureKind> {
        let found = reader.volumes().into_iter();
        let found = found.map(|of| (of.id, (of.name.to_string(), of.size / SECTOR_BYTES)));
        let found: BTreeMap<_, _> = found.collect();
        if found != *expected {
            let (expected, found) = (expected.clone().into_iter(), found.into_iter());
            let (expected, found) = (expected.collect(), found.collect());
            return Err(FailureKind::CatalogueDiffers { node, expected, found });
        }
        Ok(())
    }

    /// Checks that a replica has no chunks of deleted volumes.
    fn check_owners(
        node: usize,
        reader: &ShardReader,
        expected: &BTreeMap<VolumeId, (String, u64)>,
    ) -> Result<(), FailureKind> {
        let unreadable =
            |error: ReadError| FailureKind::Unreadable { node, reason: error.to_string() };
        let mut after = None;
        loop {
            let page =
                reader.stored().manifest(LogIndex::ZERO, after, 1 << 16).map_err(unreadable)?;
            let kept = page.present.iter().find(|run| !expected.contains_key(&run.volume));
            if let Some(run) = kept {
                return Err(FailureKind::ChunksKept { node, volume: run.volume });
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    pub(super) fn reader(&self, n: usize, shard: ShardId) -> Option<ShardReader> {
        let running = self.nodes[n].running.as_ref()?;
        running.groups.get(&shard).map(|group| group.reader.clone())
    }

    /// Finds and repairs a node's damaged chunks.
    fn scrub(&mut self, n: usize) {
        for shard in (0..self.profile.shards).map(ShardId) {
            let Some(reader) = self.reader(n, shard) else { continue };
            if let Ok(page) = reader.stored().scrub(None, 1 << 16) {
                self.repair(n, &page.damaged);
            }
        }
    }

    /// Checks that all replicas have equal digests.
    fn check_digests(&mut self) -> Result<(), FailureKind> {
        // A replica has no right checksum for a damaged block that was partly overwritten. If each
        // replica has other damaged blocks in that chunk, no repair makes the digests equal.
        if self.profile.flips_everywhere {
            return Ok(());
        }
        for shard in (0..self.profile.shards).map(ShardId) {
            let mut first: Option<(usize, Vec<RangeDigest>)> = None;
            for n in 0..self.nodes.len() {
                let Some(reader) = self.reader(n, shard) else { continue };
                let Ok(digests) = reader.stored().digests(None, 1 << 16) else { continue };
                match &first {
                    None => first = Some((n, digests)),
                    Some((other, expected)) if *expected != digests => {
                        return Err(FailureKind::DigestsDiffer { shard, nodes: [*other, n] });
                    }
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }
}

/// Deadline for the final reads.
const END_OF_READING: SimTime = SimTime(80 * SECOND);
