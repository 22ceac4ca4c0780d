//! Watches one replica, and turns the changes of its state into events.
//!
//! All replicas see a change of the shard, so only the leader reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nbd_model::{EventKind, NodeName, ReplicaId, ShardId, Term, VolumeId};
use nbd_replica_core::sessions::hosted::{HostedShard, ScheduleFailure};
use nbd_rpc::v1::Event;
use nbd_service::HumanDuration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{History, now_us};
use crate::repair::resync::ResyncProgress;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An election takes much less. A shard without a leader for this long has no majority.
const LEADERLESS_AFTER: Duration = Duration::from_secs(3);

pub(crate) struct ReplicaEvents {
    history: History,
    node: NodeName,
    hosted: HostedShard,
    resync: watch::Receiver<Option<ResyncProgress>>,
    /// The last leader that this process has known.
    leader: Option<(Term, NodeName)>,
    /// Since when no leader is known, and whether an event says so.
    leaderless: Option<(Instant, bool)>,
    /// When the running resync began, and its bytes so far.
    resyncing: Option<(Instant, u64)>,
    /// The shard at the last check, and whether this replica led it.
    last: Option<(ShardView, bool)>,
}

/// What the leader reports on.
struct ShardView {
    /// The node of each member, and whether the member votes.
    members: BTreeMap<ReplicaId, (NodeName, bool)>,
    children: BTreeSet<ShardId>,
    flattening: BTreeSet<VolumeId>,
    overdue: BTreeMap<ScheduleFailure, (VolumeId, u32)>,
}

/// A duration with as many digits as people need.
fn rounded(time: Duration) -> HumanDuration {
    let unit_ms = if time.as_secs() < 2 { 1 } else { 1000 };
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    HumanDuration::new(Duration::from_millis((millis / unit_ms * unit_ms).max(1)))
}

impl ReplicaEvents {
    pub(crate) fn new(
        history: History,
        node: NodeName,
        hosted: HostedShard,
        resync: watch::Receiver<Option<ResyncProgress>>,
    ) -> Self {
        let (leader, leaderless, resyncing, last) = (None, None, None, None);
        Self { history, node, hosted, resync, leader, leaderless, resyncing, last }
    }

    /// Runs until the group stops.
    pub(crate) async fn run(mut self) {
        let mut route = self.hosted.group.route();
        loop {
            let now = route.borrow_and_update().clone();
            self.follow_leader(now.usable().map(|leader| (now.term, leader.node.clone())));
            self.follow_resync();
            self.follow_writers();
            self.follow_shard(now.serving);
            let is_resyncing = self.resyncing.is_some();
            tokio::select! {
                changed = route.changed() => if changed.is_err() {
                    return;
                },
                // A short resync would begin and end between two checks.
                Ok(()) = self.resync.changed(), if !is_resyncing => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    fn record(&self, event: Event) {
        self.history.record(event.of_shard(self.hosted.group.shard()));
    }

    fn follow_writers(&self) {
        let taken = std::mem::take(&mut *self.hosted.taken_over.lock());
        for name in taken.into_iter().filter_map(|id| self.hosted.group.reader().export_name(id)) {
            let message = "an incoming writer took over the volume";
            self.record(Event::of(EventKind::VolumeTakenOver, message).of_volume(&name));
        }
    }

    fn follow_leader(&mut self, leader: Option<(Term, NodeName)>) {
        let (shard, me) = (self.hosted.group.shard(), &self.node);
        let Some((term, node)) = leader else {
            let (since, is_reported) =
                *self.leaderless.get_or_insert_with(|| (Instant::now(), false));
            // A replica that is starting, or was removed, says nothing about its shard.
            let is_voter = self.leader.is_some() && self.hosted.group.status().voter;
            if is_voter && !is_reported && since.elapsed() >= LEADERLESS_AFTER {
                let message = format!("shard {shard} has no leader that {me} can reach");
                let event =
                    Event::of(EventKind::LeaderMissing, message).warning().of_node(me.as_str());
                let age_us = u64::try_from(since.elapsed().as_micros()).unwrap_or(0);
                self.record(Event { time_us: now_us().saturating_sub(age_us), ..event });
                self.leaderless = Some((since, true));
            }
            return;
        };
        let pause = self.leaderless.take().map(|(since, _)| since.elapsed());
        let before = self.leader.replace((term, node.clone()));
        if node != *me || before.as_ref().is_some_and(|(earlier, _)| *earlier == term) {
            return;
        }
        let mut message = format!("{me} leads shard {shard}");
        if let Some((_, earlier)) = before {
            message += &if earlier == *me {
                " again".to_owned()
            } else {
                format!(" instead of {earlier}")
            };
            message.extend(pause.map(|pause| match pause < LEADERLESS_AFTER {
                true => format!(", after an election of {}", rounded(pause)),
                false => format!(", after {} without a leader", rounded(pause)),
            }));
        }
        self.record(Event::of(EventKind::LeaderChanged, message).of_node(me.as_str()));
    }

    fn follow_resync(&mut self) {
        let (shard, me) = (self.hosted.group.shard(), &self.node);
        let done = self.resync.borrow_and_update().map(|progress| progress.bytes_done);
        let event = match (self.resyncing, done) {
            (None, Some(_)) => Some(Event::of(
                EventKind::ResyncStarted,
                format!("{me} begins to copy shard {shard}"),
            )),
            (Some((since, bytes)), None) => {
                let (mib, time) = (bytes.div_ceil(1 << 20), rounded(since.elapsed()));
                let amount = if mib > 0 { format!("about {mib}MiB in ") } else { String::new() };
                let message = format!("{me} has ended its copy of shard {shard}: {amount}{time}");
                Some(Event::of(EventKind::ResyncEnded, message))
            }
            _ => None,
        };
        event.into_iter().for_each(|event| self.record(event.of_node(me.as_str())));
        let since = self.resyncing.map_or_else(Instant::now, |(since, _)| since);
        self.resyncing = done.map(|bytes| (since, bytes));
    }

    fn follow_shard(&mut self, leads: bool) {
        let reader = self.hosted.group.reader();
        let Some(group) = reader.formation() else { return };
        let members = group.replicas.iter().filter(|info| group.membership.contains(info.id));
        let now = ShardView {
            members: members
                .map(|it| (it.id, (it.node.clone(), group.membership.is_voter(it.id))))
                .collect(),
            children: group.lineage.splits().iter().map(|split| split.origin.shard).collect(),
            flattening: reader.flattening().iter().map(|volume| volume.id).collect(),
            overdue: self.hosted.due.overdue(),
        };
        // What a new leader has applied as a follower is old news.
        if let Some((before, true)) = &self.last {
            self.changes(before, &now).into_iter().for_each(|event| self.record(event));
        }
        self.last = Some((now, leads));
    }

    fn changes(&self, before: &ShardView, now: &ShardView) -> Vec<Event> {
        let (shard, reader) = (self.hosted.group.shard(), self.hosted.group.reader());
        let name_of = |id: &VolumeId| reader.volume(*id).map(|volume| Arc::clone(&volume.name));
        let mut events = Vec::new();
        for (id, (node, votes)) in &now.members {
            if *votes && before.members.get(id).is_none_or(|(_, voted)| !voted) {
                let message =
                    format!("the new replica on {node} has all data of shard {shard}, and votes");
                events.push(Event::of(EventKind::ReplicaAdded, message).of_node(node.as_str()));
            }
        }
        for (_, (node, _)) in before.members.iter().filter(|(id, _)| !now.members.contains_key(id))
        {
            let message = format!("a replica on {node} was removed from shard {shard}");
            events.push(Event::of(EventKind::ReplicaRemoved, message).of_node(node.as_str()));
        }
        for child in now.children.difference(&before.children) {
            let message =
                format!("shard {shard} has given a part of its volumes to the new shard {child}");
            events.push(Event::of(EventKind::ShardSplit, message));
        }
        let ended = before.flattening.difference(&now.flattening);
        for name in ended.filter(|id| reader.parent_of(**id).is_none()).filter_map(name_of) {
            let message = "the volume is flattened, and needs no parent";
            events.push(Event::of(EventKind::VolumeFlattened, message).of_volume(&name));
        }
        for (failure, (first, count)) in &now.overdue {
            let Some(name) = name_of(first).filter(|_| !before.overdue.contains_key(failure))
            else {
                continue;
            };
            let others = if *count > 1 {
                format!(", like those of {} more", count - 1)
            } else {
                String::new()
            };
            let message = format!("the volume's scheduled snapshot is overdue{others}: {failure}");
            events.push(Event::of(EventKind::ScheduleFailed, message).warning().of_volume(&name));
        }
        events
    }
}
