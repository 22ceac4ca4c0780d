//! A deterministic in-memory cluster of one group, driven by a seed.
//!
//! The network loses, duplicates and reorders messages. Disks are slow and lose unsynced writes,
//! state machines apply late, and clocks drift. The harness checks every effect against Raft's
//! guarantees, using only the public API and its simulated disks.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use nbd_consensus::{
    Append, CommittedEntry, Effects, Entry, EntryKind, Fetch, Group, GroupConfig, HardState, Input,
    Leadership, MessageError, OutMessage, Proposal, ReadMode, RecoveredGroup, RejectReason, Role,
    Ticket, Timestamp, decode_change,
};
use nbd_model::command::with_estimated_rows;
use nbd_model::{
    Epoch, LogIndex, Membership, MembershipChange, ReplicaId, SessionId, ShardId, Term, VolumeId,
    encode_trim,
};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

/// SplitMix64, a small generator with the same output on every platform.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).expect("below a usize")
    }
}

/// How a proposal ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProposalOutcome {
    Applied,
    Superseded,
    Refused,
    /// The proposing replica restarted or installed a snapshot.
    Unknown,
}

/// One tick, in nanoseconds.
pub(crate) const TICK: u64 = 25_000_000;

/// What survives a crash.
#[derive(Debug)]
struct Disk {
    hard_state: HardState,
    entries: BTreeMap<u64, Entry>,
    compacted: (LogIndex, Term),
    checkpoint: Checkpoint,
}

/// State machine and hard state as of the last checkpoint.
#[derive(Debug, Clone)]
struct Checkpoint {
    index: LogIndex,
    term: Term,
    members: Membership,
    hard_state: HardState,
}

pub(crate) struct Node {
    id: ReplicaId,
    config: GroupConfig,
    pub(crate) group: Group,
    disk: Disk,
    /// Appends handed out and not durable.
    appends: VecDeque<Append>,
    /// Entries handed out and not applied.
    to_apply: VecDeque<CommittedEntry>,
    applied: LogIndex,
    applied_term: Term,
    /// As of `applied`.
    members: Membership,
    /// Pending proposals since this replica's last restart.
    open: BTreeSet<Ticket>,
    leadership: Option<Leadership>,
    /// The clock rate, in local nanoseconds per 1,000 true nanoseconds.
    rate: u64,
    /// The frozen clock value while the replica's virtual machine is paused.
    paused_at: Option<u64>,
    /// The local time of the next tick.
    next_tick: u64,
    /// The sender of a snapshot offer that was not yet fetched.
    offer: Option<ReplicaId>,
    log_frozen: bool,
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) random: Random,
    network: Vec<(usize, ReplicaId, Bytes)>,
    /// True time, in nanoseconds.
    pub(crate) time: u64,
    /// Whether replicas compact their log at each checkpoint, even if peers still need the entries.
    pub(crate) compacts_eagerly: bool,
    change: Box<dyn Fn(&mut GroupConfig)>,
    /// Replicas that emulate the legacy version, which has no message flags.
    pub(crate) legacy: BTreeSet<usize>,
    /// Links that drop all messages, as node indexes of sender and receiver.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Every entry that any replica has reported as committed.
    pub(crate) committed: BTreeMap<u64, (Term, Bytes)>,
    pub(crate) outcomes: HashMap<Ticket, ProposalOutcome>,
    /// For each pending read, the highest commit index of any replica when the read began.
    reads: HashMap<Ticket, u64>,
    /// Membership changes proposed.
    changes: BTreeSet<Ticket>,
    refusals: HashMap<Ticket, RejectReason>,
    /// How many replicas the group began with.
    initial_replicas: usize,
    pub(crate) reads_served: usize,
    pub(crate) fetches: usize,
    pub(crate) elections: usize,
    /// Snapshots installed.
    pub(crate) installed: usize,
    /// Membership changes applied.
    pub(crate) changed: usize,
    /// The number of checks that found a valid lease.
    pub(crate) leases: usize,
    /// Messages sent so far.
    pub(crate) sent: usize,
    tickets: u64,
}

/// The estimated rows of each proposed trim.
pub(crate) const TRIM_ROWS: u64 = 1 << 16;

/// Added to the ticket of a trim.
const TRIM_TICKET: u64 = 1 << 40;

/// Data that no other proposal has.
pub(crate) fn data_of(ticket: Ticket) -> Bytes {
    if ticket.0 >= TRIM_TICKET {
        let trim = encode_trim(SessionId(1), Epoch::FIRST, ticket.0, VolumeId(1), 0, 1 << 32);
        return with_estimated_rows(&trim, TRIM_ROWS);
    }
    Bytes::from(format!("data of {}", ticket.0))
}

impl Cluster {
    /// Creates `size` replicas with different election timeouts.
    pub(crate) fn new(size: usize, seed: u64, change: impl Fn(&mut GroupConfig) + 'static) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            random: Random(seed),
            network: Vec::new(),
            time: 1_000_000_000,
            compacts_eagerly: false,
            change: Box::new(change),
            legacy: BTreeSet::new(),
            cut: BTreeSet::new(),
            committed: BTreeMap::new(),
            outcomes: HashMap::new(),
            reads: HashMap::new(),
            changes: BTreeSet::new(),
            refusals: HashMap::new(),
            initial_replicas: size,
            reads_served: 0,
            fetches: 0,
            elections: 0,
            installed: 0,
            changed: 0,
            leases: 0,
            sent: 0,
            tickets: 0,
        };
        let members = Membership::of_voters((1..=size as u64).filter_map(ReplicaId::new));
        for _ in 0..size {
            cluster.add_node(members.clone());
        }
        cluster
    }

    /// Adds a new replica with this initial membership.
    fn add_node(&mut self, members: Membership) -> ReplicaId {
        let position = u32::try_from(self.nodes.len()).expect("fits in u32");
        let id = ReplicaId::new(u64::from(position) + 1).expect("above 0");
        let mut config = GroupConfig::new(ShardId(0), id);
        config.restarted = false;
        config.election_ticks = 10;
        config.election_ticks_jitter = false;
        config.election_ticks_extra = 4 * position;
        (self.change)(&mut config);
        let recovered = RecoveredGroup { membership: members.clone(), ..RecoveredGroup::default() };
        let checkpoint = Checkpoint {
            index: LogIndex::ZERO,
            term: Term::ZERO,
            members: members.clone(),
            hard_state: HardState::default(),
        };
        self.nodes.push(Node {
            id,
            group: Group::new(config.clone(), recovered).expect("valid settings"),
            config,
            disk: Disk {
                hard_state: HardState::default(),
                entries: BTreeMap::new(),
                compacted: (LogIndex::ZERO, Term::ZERO),
                checkpoint,
            },
            appends: VecDeque::new(),
            to_apply: VecDeque::new(),
            applied: LogIndex::ZERO,
            applied_term: Term::ZERO,
            members,
            open: BTreeSet::new(),
            leadership: None,
            rate: 1000,
            paused_at: None,
            next_tick: 0,
            offer: None,
            log_frozen: false,
        });
        id
    }

    /// Adds a replica that is not yet a member.
    pub(crate) fn newcomer(&mut self) -> ReplicaId {
        let initial_replicas = (1..=self.initial_replicas as u64).filter_map(ReplicaId::new);
        let members = Membership::of_voters(initial_replicas);
        self.add_node(members)
    }

    /// Gives each clock a drift of up to 4 % and a random tick phase.
    pub(crate) fn skew(&mut self) {
        for at in 0..self.nodes.len() {
            self.skew_node(at);
        }
    }

    fn skew_node(&mut self, at: usize) {
        self.nodes[at].rate = 960 + self.random.below(81) as u64;
        let phase = self.random.below(25) as u64 * 1_000_000;
        self.nodes[at].next_tick = self.clock(at) + phase;
    }

    /// A replica's local time.
    pub(crate) fn clock(&self, at: usize) -> u64 {
        let node = &self.nodes[at];
        node.paused_at.unwrap_or(self.time / 1000 * node.rate)
    }

    /// Pauses a replica's virtual machine: nothing reaches the replica, and its clock stands still.
    pub(crate) fn pause_machine(&mut self, at: usize) {
        self.nodes[at].paused_at = Some(self.clock(at));
        self.isolate(at);
    }

    /// Resumes the machine. Its clock then shows the right time again.
    pub(crate) fn correct_clock(&mut self, at: usize) {
        self.nodes[at].paused_at = None;
    }

    /// Advances true time, and ticks each replica that is due. Ticks are at least one interval
    /// apart.
    pub(crate) fn advance(&mut self, nanoseconds: u64) {
        self.time += nanoseconds;
        for at in 0..self.nodes.len() {
            let clock = self.clock(at);
            if clock >= self.nodes[at].next_tick {
                self.nodes[at].next_tick = clock + TICK;
                self.step(at, Input::Tick);
            }
        }
        self.check_leases();
    }

    /// Checks that no later term has a leader or a commit while a lease is valid. Paused clocks are
    /// exempt, because leases give no guarantee for them.
    fn check_leases(&mut self) {
        for at in 0..self.nodes.len() {
            if self.nodes[at].paused_at.is_some() {
                continue;
            }
            let clock = self.clock(at);
            let valid = |until: Timestamp| clock < until.0;
            if !self.nodes[at].group.read_lease().is_some_and(valid) {
                continue;
            }
            self.leases += 1;
            let term = self.nodes[at].leadership.expect("leads").term;
            let later = self.nodes.iter().filter_map(|node| node.leadership);
            let mut later = later.filter(|now| now.role == Role::Leader && now.term > term);
            assert_eq!(later.next(), None, "replica {} holds a lease of {term}", at + 1);
            let last = self.committed.last_key_value();
            let last_term = last.map_or(Term::ZERO, |(_, (term, _))| *term);
            assert!(last_term <= term, "replica {} would serve stale reads", at + 1);
        }
    }

    pub(crate) fn group(&self, at: usize) -> &Group {
        &self.nodes[at].group
    }

    pub(crate) fn id(&self, at: usize) -> ReplicaId {
        self.nodes[at].id
    }

    /// Whether a replica has never participated in the group.
    pub(crate) fn is_fresh(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        at >= self.initial_replicas && node.disk.last() == 0 && node.applied == LogIndex::ZERO
    }

    pub(crate) fn position(&self, id: ReplicaId) -> usize {
        self.nodes.iter().position(|node| node.id == id).expect("the replica exists")
    }

    /// The leader of the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| self.group(*at).status().role == Role::Leader;
        (0..self.nodes.len()).filter(leads).max_by_key(|at| self.group(*at).status().term)
    }

    pub(crate) fn step(&mut self, at: usize, input: Input) {
        let now = Timestamp(self.clock(at));
        let effects = self.nodes[at].group.step(now, input);
        self.handle_effects(at, effects);
        self.check_leases();
    }

    /// Asks a replica to change the members.
    pub(crate) fn change(&mut self, at: usize, change: MembershipChange) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.nodes[at].open.insert(ticket);
        self.changes.insert(ticket);
        self.step(at, Input::ChangeMembership { ticket, change });
        ticket
    }

    /// Like `change`, but returns the reason for a rejection.
    pub(crate) fn change_refused(
        &mut self,
        at: usize,
        change: MembershipChange,
    ) -> Option<RejectReason> {
        let ticket = self.change(at, change);
        self.refusals.get(&ticket).copied()
    }

    pub(crate) fn propose(&mut self, at: usize, count: u64) -> Vec<Ticket> {
        self.propose_from(at, self.tickets, count)
    }

    pub(crate) fn propose_trims(&mut self, at: usize, count: u64) -> Vec<Ticket> {
        self.propose_from(at, TRIM_TICKET + self.tickets, count)
    }

    fn propose_from(&mut self, at: usize, last_ticket: u64, count: u64) -> Vec<Ticket> {
        let tickets: Vec<_> = (1..=count).map(|n| Ticket(last_ticket + n)).collect();
        self.tickets += count;
        self.nodes[at].open.extend(&tickets);
        let proposal = |&ticket: &Ticket| Proposal { ticket, data: data_of(ticket) };
        self.step(at, Input::Propose(tickets.iter().map(proposal).collect()));
        tickets
    }

    pub(crate) fn read(&mut self, at: usize) {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let floor = self.committed.last_key_value().map_or(0, |(index, _)| *index);
        self.reads.insert(ticket, floor);
        self.step(at, Input::Read(vec![ticket]));
    }

    /// Makes a replica's oldest append durable, then sends its deferred messages.
    pub(crate) fn persist(&mut self, at: usize) -> bool {
        let node = &mut self.nodes[at];
        let Some(append) = node.appends.pop_front() else { return false };
        assert!(append.must_sync != append.is_empty());
        if let Some(hard_state) = append.hard_state {
            assert!(hard_state.term >= node.disk.hard_state.term);
            let last = node.disk.last();
            assert!(hard_state.commit.0 <= last, "a crash before the entries would be fatal");
            node.disk.hard_state = hard_state;
        }
        if let Some(first) = append.entries.first() {
            node.disk.entries.split_off(&first.index.0);
            node.disk.entries.extend(append.entries.iter().map(|e| (e.index.0, e.clone())));
        }
        self.step(at, Input::Persisted(append.ready));
        self.send(at, append.send_after_persist);
        true
    }

    /// Applies the oldest entry handed out to a replica.
    pub(crate) fn apply(&mut self, at: usize) -> bool {
        let node = &mut self.nodes[at];
        let Some(committed) = node.to_apply.pop_front() else { return false };
        let Entry { index, term, kind, data } = &committed.entry;
        (node.applied, node.applied_term) = (*index, *term);
        let change = (*kind != EntryKind::Command).then(|| decode_change(data)).flatten();
        let after = change.and_then(|change| node.members.after(change));
        assert_eq!(after, committed.membership);
        assert_eq!(committed.change, after.as_ref().and(change));
        if let Some(after) = after {
            node.members = after;
            self.changed += 1;
        }
        self.step(at, Input::Applied(committed.entry.index));
        true
    }

    /// Checkpoints a replica and compacts its log up to the oldest checkpoint of any replica. With
    /// `compacts_eagerly`, compacts up to the replica's own checkpoint.
    pub(crate) fn checkpoint(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let hard_state = node.group.hard_state();
        assert!(node.applied <= hard_state.commit && hard_state.commit.0 <= node.disk.last());
        let (index, term) = (node.applied, node.applied_term);
        let members = node.members.clone();
        node.disk.checkpoint = Checkpoint { index, term, members, hard_state };
        self.step(at, Input::Checkpointed { index, term });
        let everywhere = self.nodes.iter().map(|node| node.disk.checkpoint.index.0).min();
        let index = if self.compacts_eagerly { index.0 } else { everywhere.unwrap_or(0) };
        let node = &mut self.nodes[at];
        if let Some(term) = node.disk.entries.get(&index).map(|entry| entry.term) {
            node.disk.compacted = (LogIndex(index), term);
            node.disk.entries = node.disk.entries.split_off(&(index + 1));
            self.step(at, Input::Compacted(LogIndex(index)));
        }
    }

    /// Simulates a power loss: drops pending appends and restarts from the last checkpoint.
    pub(crate) fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.appends.clear();
        node.to_apply.clear();
        let Checkpoint { index: applied, term: applied_term, members, hard_state: checkpointed } =
            node.disk.checkpoint.clone();
        let mut hard_state = node.disk.hard_state;
        if checkpointed.term > hard_state.term
            || (checkpointed.term == hard_state.term && checkpointed.vote.is_some())
        {
            (hard_state.term, hard_state.vote) = (checkpointed.term, checkpointed.vote);
        }
        hard_state.commit = hard_state.commit.max(checkpointed.commit);
        let recovered = RecoveredGroup {
            hard_state,
            membership: members.clone(),
            applied,
            compacted: node.disk.compacted,
            terms: node.disk.entries.values().map(|entry| entry.term).collect(),
            tail: node.disk.entries.range(applied.0 + 1..).map(|(_, e)| e.clone()).collect(),
        };
        (node.applied, node.applied_term, node.members) = (applied, applied_term, members);
        (node.leadership, node.offer, node.log_frozen) = (None, None, false);
        node.config.restarted = true;
        let group = Group::new(node.config.clone(), recovered).expect("a crash is survivable");
        for ticket in std::mem::replace(&mut node.group, group).close() {
            if self.reads.remove(&ticket).is_none() {
                assert!(node.open.remove(&ticket));
                self.outcomes.insert(ticket, ProposalOutcome::Unknown);
            }
        }
        assert!(node.open.is_empty(), "tickets forgotten: {:?}", node.open);
        let phase = self.random.below(25) as u64 * 1_000_000;
        self.nodes[at].next_tick = self.clock(at) + phase;
    }

    /// Restarts a replica with this read mode, as the legacy or the current version.
    pub(crate) fn restart_as(&mut self, at: usize, mode: ReadMode, legacy: bool) {
        self.nodes[at].config.read_mode = mode;
        if legacy {
            self.legacy.insert(at);
        } else {
            self.legacy.remove(&at);
        }
        self.crash(at);
    }

    /// Advances a replica's resync by one step. The first step freezes the log. Once the log is
    /// idle, the second step installs the sender's last checkpoint, if it is still needed.
    pub(crate) fn resync(&mut self, at: usize) -> bool {
        let Some(from) = self.nodes[at].offer else { return false };
        if !self.nodes[at].log_frozen {
            self.nodes[at].log_frozen = true;
            self.step(at, Input::FreezeLog(true));
            return true;
        }
        let node = &self.nodes[at];
        let status = node.group.status();
        if status.persisted != status.last || !node.to_apply.is_empty() {
            return false;
        }
        let offered = self.nodes[self.position(from)].disk.checkpoint.clone();
        let node = &mut self.nodes[at];
        (node.offer, node.log_frozen) = (None, false);
        let Checkpoint { index, term, members, .. } = offered;
        if !node.group.wants_snapshot(index, term) {
            self.step(at, Input::FreezeLog(false));
            return true;
        }
        let hard_state = HardState { commit: index, ..node.group.hard_state() };
        node.disk.checkpoint = Checkpoint { index, term, members: members.clone(), hard_state };
        node.disk.compacted = (index, term);
        node.disk.entries.clear();
        (node.applied, node.applied_term, node.members) = (index, term, members.clone());
        self.installed += 1;
        self.step(at, Input::SnapshotInstalled { index, term, membership: members });
        true
    }

    /// Delivers the oldest message. With `chaos`, picks a random one and may lose or duplicate it.
    pub(crate) fn deliver(&mut self, chaos: bool) -> bool {
        if self.network.is_empty() {
            return false;
        }
        let position = if chaos { self.random.below(self.network.len()) } else { 0 };
        let (from, to, bytes) = self.network.remove(position);
        if chaos && self.random.below(20) == 0 {
            self.network.push((from, to, bytes.clone()));
        }
        let Some(at) = self.nodes.iter().position(|node| node.id == to) else { return true };
        let lost = chaos && self.random.below(20) == 0;
        if !lost {
            self.receive(from, at, bytes);
        }
        true
    }

    fn receive(&mut self, from: usize, at: usize, bytes: Bytes) {
        if !self.cut.contains(&(from, at)) {
            let bytes = self.emulate_legacy(from, at, bytes);
            self.step(at, Input::Message(bytes));
        }
    }

    /// Emulates the legacy version by rewriting message flags. A legacy replica sets no flags, and
    /// trusts every response as leader. As follower, it respects leases only in the mode `lease`.
    fn emulate_legacy(&self, from: usize, at: usize, bytes: Bytes) -> Bytes {
        let (sender, receiver) = (self.legacy.contains(&from), self.legacy.contains(&at));
        if !sender && !receiver {
            return bytes;
        }
        let mut message = Message::parse_from_carllerche_bytes(&bytes).expect("our own message");
        let respects = self.nodes[at].config.read_mode == ReadMode::Lease;
        message.deprecated_priority = match message.msg_type {
            MessageType::MsgHeartbeatResponse => u64::from(receiver),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                if receiver && !respects {
                    2
                } else {
                    0
                }
            }
            _ => message.deprecated_priority,
        };
        message.write_to_bytes().expect("a parsed message encodes").into()
    }

    /// The number of messages in flight to a replica.
    pub(crate) fn pending_for(&self, at: usize) -> usize {
        let id = self.nodes[at].id;
        self.network.iter().filter(|(_, to, _)| *to == id).count()
    }

    /// Delivers the oldest message to this replica, and lets it answer.
    pub(crate) fn deliver_to(&mut self, at: usize) -> bool {
        let id = self.nodes[at].id;
        let Some(position) = self.network.iter().position(|(_, to, _)| *to == id) else {
            return false;
        };
        let (from, _, bytes) = self.network.remove(position);
        self.receive(from, at, bytes);
        while self.persist(at) {}
        true
    }

    /// Runs until this replica is offered a snapshot, without installing the snapshot.
    pub(crate) fn run_until_offer(&mut self, offered: usize) {
        while self.nodes[offered].offer.is_none() {
            if !self.deliver(false) {
                self.advance(TICK / 100 * 105);
            }
            for at in 0..self.nodes.len() {
                while self.persist(at) || self.apply(at) {}
            }
        }
    }

    /// Forgets that a replica was offered a snapshot.
    pub(crate) fn lose_offer(&mut self, at: usize) {
        self.nodes[at].offer = None;
    }

    /// Runs all pending work without advancing time.
    pub(crate) fn settle(&mut self) {
        loop {
            let mut busy = self.deliver(false);
            for at in 0..self.nodes.len() {
                busy |= self.persist(at) | self.apply(at);
                busy |= self.resync(at);
            }
            if !busy {
                return;
            }
        }
    }

    /// Lets time pass, settling after each tick.
    pub(crate) fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            // A little more than a tick, for the slowest clock.
            self.advance(TICK / 100 * 105);
            self.settle();
        }
    }

    pub(crate) fn isolate(&mut self, at: usize) {
        for other in 0..self.nodes.len() {
            self.cut.extend([(at, other), (other, at)]);
        }
    }

    /// Heals everything and checks that all replicas agree and that each proposal ended the way it
    /// was reported.
    pub(crate) fn check_end(&mut self) {
        self.cut.clear();
        self.run(100);
        let leader = self.leader().expect("a healed cluster has a leader");
        // Committing one more entry resolves all pending proposals.
        self.propose(leader, 1);
        self.run(60);
        let last = self.committed.len() as u64;
        let leader = self.leader().expect("a healed cluster has a leader");
        let members = self.nodes[leader].members.clone();
        for node in self.nodes.iter().filter(|node| members.contains(node.id)) {
            assert_eq!(node.applied, LogIndex(last), "replica {} lags", node.id);
            assert_eq!(node.members, members, "replica {} has other members", node.id);
            assert_eq!(node.group.status().membership, members);
            assert!(node.open.is_empty(), "replica {} has {:?}", node.id, node.open);
        }
        assert!(self.reads.is_empty());
        let proposals = self.outcomes.iter().filter(|(ticket, _)| !self.changes.contains(ticket));
        for (ticket, outcome) in proposals {
            let data = data_of(*ticket);
            let times = self.committed.values().filter(|(_, value)| *value == data).count();
            match outcome {
                ProposalOutcome::Applied => assert_eq!(times, 1, "{ticket:?}"),
                ProposalOutcome::Superseded | ProposalOutcome::Refused => {
                    assert_eq!(times, 0, "{ticket:?}")
                }
                ProposalOutcome::Unknown => assert!(times <= 1, "{ticket:?}"),
            }
        }
    }

    fn handle_effects(&mut self, at: usize, effects: Effects) {
        // Late messages from a removed member may be rejected.
        let stale = matches!(effects.refused, Some(MessageError::Sender { .. }));
        let stale = stale && !self.changes.is_empty();
        assert!(stale || effects.refused.is_none(), "{:?}", effects.refused);
        self.nodes[at].appends.extend(effects.appends);
        self.send(at, effects.send_now);
        if let Some(now) = effects.role_changed {
            self.elections += usize::from(now.role == Role::Leader);
            self.nodes[at].leadership = Some(now);
        }
        if let Some(offer) = effects.snapshot_offered {
            self.nodes[at].offer = Some(offer.from);
        }
        for committed in effects.apply {
            self.check_committed(at, &committed);
            if let Some(ticket) = committed.ticket {
                let change = self.changes.contains(&ticket);
                assert!(change || committed.entry.data == data_of(ticket));
                self.end(at, ticket, ProposalOutcome::Applied);
            }
            self.nodes[at].to_apply.push_back(committed);
        }
        for (ticket, reason) in effects.rejected {
            match reason {
                _ if self.reads.remove(&ticket).is_some() => {}
                RejectReason::Superseded => self.end(at, ticket, ProposalOutcome::Superseded),
                RejectReason::Unknown => self.end(at, ticket, ProposalOutcome::Unknown),
                _ => {
                    self.refusals.insert(ticket, reason);
                    self.end(at, ticket, ProposalOutcome::Refused);
                }
            }
        }
        for (ticket, index) in effects.reads_ready {
            let floor = self.reads.remove(&ticket).expect("a read is answered once");
            assert!(index.0 >= floor, "a read at {index} misses what was committed up to {floor}");
            self.reads_served += 1;
        }
        for Fetch { first, last, .. } in effects.fetch {
            self.fetches += 1;
            let entries = &self.nodes[at].disk.entries;
            let entries = entries.range(first.0..=last.0).map(|(_, e)| e.clone()).collect();
            self.step(at, Input::Fetched { first, entries });
        }
    }

    fn end(&mut self, at: usize, ticket: Ticket, outcome: ProposalOutcome) {
        assert!(self.nodes[at].open.remove(&ticket), "{ticket:?} ended twice");
        self.outcomes.insert(ticket, outcome);
    }

    /// Committed entries agree everywhere, come in order, and are durable where they are applied.
    fn check_committed(&mut self, at: usize, committed: &CommittedEntry) {
        let Entry { index, term, data, .. } = &committed.entry;
        let node = &self.nodes[at];
        let before = node.to_apply.back().map_or(node.applied, |before| before.entry.index);
        assert_eq!(*index, before.next());
        assert_eq!(node.disk.entries.get(&index.0), Some(&committed.entry), "not durable");
        let known = self.committed.entry(index.0).or_insert_with(|| (*term, data.clone()));
        assert_eq!((known.0, &known.1), (*term, data), "replicas disagree on {index}");
    }

    fn send(&mut self, at: usize, messages: Vec<OutMessage>) {
        for OutMessage { to, bytes, .. } in messages {
            let bytes = bytes.to_bytes();
            self.check_promise(at, &bytes);
            self.sent += 1;
            self.network.push((at, to, bytes));
        }
    }

    /// Checks that the state that a message promises is durable at its sender.
    fn check_promise(&self, at: usize, bytes: &Bytes) {
        let message = Message::parse_from_carllerche_bytes(bytes).expect("our own message");
        let disk = &self.nodes[at].disk;
        let hard_state = disk.hard_state;
        let voted = |id| ReplicaId::new(id) == hard_state.vote && message.term == hard_state.term.0;
        match message.msg_type {
            MessageType::MsgAppendResponse if !message.reject => {
                assert!(message.index <= disk.last(), "acknowledged what is not durable");
            }
            MessageType::MsgRequestVote => assert!(voted(message.from), "own vote not durable"),
            MessageType::MsgRequestVoteResponse if !message.reject => {
                assert!(voted(message.to), "vote not durable");
            }
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                assert!(voted(message.from), "leads without a durable vote");
            }
            _ => {}
        }
    }
}

impl Disk {
    fn last(&self) -> u64 {
        self.entries.last_key_value().map_or(self.compacted.0.0, |(index, _)| *index)
    }
}
