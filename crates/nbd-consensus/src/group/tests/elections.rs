//! Voting, campaigning and membership changes in a group of three.

use raft::eraftpb::{ConfChangeType, Message, MessageType};

use super::*;
use crate::config::ReadMode;
use crate::membership::encode_change;
use crate::message_flags;
use nbd_model::MembershipChange;

/// Replica 1 of three, in term 1 with an empty log.
fn replica(change: impl Fn(&mut GroupConfig)) -> Group {
    let mut config = GroupConfig { restarted: false, ..config() };
    change(&mut config);
    let hard_state = hard_state(1, None, 0);
    let from = RecoveredGroup { membership: three(), hard_state, ..RecoveredGroup::default() };
    Group::new(config, from).unwrap()
}

fn message(kind: MessageType, from: u64, term: u64) -> Message {
    Message { msg_type: kind, from, to: 1, term, ..Message::default() }
}

fn deliver(group: &mut Group, message: &Message) -> Effects {
    group.step(NOW, Input::Message(message.write_to_bytes().unwrap().into()))
}

/// Requests a pre-vote and a vote for the next term, and counts the responses.
fn votes(group: &mut Group) -> usize {
    let ask = |group: &mut Group, kind| {
        let term = group.status().term.0;
        let effects = deliver(group, &message(kind, 3, term + 1));
        let held = effects.appends.iter().map(|append| append.send_after_persist.len());
        effects.send_now.len() + held.sum::<usize>()
    };
    ask(group, MessageType::MsgRequestPreVote) + ask(group, MessageType::MsgRequestVote)
}

fn ticks(group: &mut Group, count: usize) {
    (0..count).for_each(|_| drop(group.step(NOW, Input::Tick)));
}

#[test]
fn no_vote_during_a_lease_even_after_a_broken_connection() {
    let mut group = replica(|_| ());
    for kind in [MessageType::MsgHeartbeat, MessageType::MsgAppend] {
        deliver(&mut group, &message(kind, 2, 1));
        ticks(&mut group, 11);
        group.step(NOW, Input::LeaderLost);
        assert!(group.step(NOW, Input::Campaign).is_empty(), "no vote for itself either");
        assert_eq!(votes(&mut group), 0);
    }
    ticks(&mut group, 1);
    assert_eq!(group.status().role, Role::PreCandidate, "the hint removes the random delay");
    assert_eq!(votes(&mut group), 2);
}

#[test]
fn a_late_vote_counts_only_while_the_election_is_undecided() {
    let timed_out_candidate = || {
        let mut group = replica(|_| ());
        group.step(NOW, Input::Campaign);
        let vote = deliver(&mut group, &message(MessageType::MsgRequestPreVoteResponse, 2, 2));
        ticks(&mut group, 100);
        assert_eq!(group.status().role, Role::Candidate, "its own vote is not durable yet");
        assert!(deliver(&mut group, &message(MessageType::MsgRequestPreVote, 3, 3)).is_empty());
        group.step(NOW, Input::Persisted(vote.appends[0].ready));
        ticks(&mut group, 24);
        assert_eq!(group.status().role, Role::PreCandidate);
        group
    };
    let vote_of = |from, term| message(MessageType::MsgRequestVoteResponse, from, term);
    let mut group = timed_out_candidate();
    deliver(&mut group, &vote_of(2, 1));
    assert_eq!(group.status().role, Role::PreCandidate, "a vote of an earlier term");
    let rival = Message { log_term: 1, index: 1, ..message(MessageType::MsgRequestPreVote, 3, 3) };
    deliver(&mut group, &rival);
    assert_eq!(group.status().role, Role::Follower, "it withdraws from the next election only");
    let won = deliver(&mut group, &vote_of(2, 2));
    assert_eq!((group.status().role, group.status().term.0), (Role::Leader, 2));

    // The leader hears nobody, steps down and times out again.
    group.step(NOW, Input::Persisted(won.appends[0].ready));
    ticks(&mut group, 100);
    deliver(&mut group, &vote_of(3, 2));
    assert_eq!((group.status().role, group.status().term.0), (Role::PreCandidate, 2));

    let mut group = timed_out_candidate();
    deliver(&mut group, &message(MessageType::MsgHeartbeat, 3, 2));
    ticks(&mut group, 24);
    deliver(&mut group, &vote_of(2, 2));
    assert_eq!(group.status().role, Role::PreCandidate, "another replica has won");
}

// Bug: the leader of a lost history silenced a voter of the new one, and the shard stayed down.
#[test]
fn only_the_leader_of_its_term_can_tell_a_replica_that_it_has_lost_entries() {
    let mut group = replica(|_| ());
    deliver(&mut group, &message(MessageType::MsgHeartbeat, 2, 1));
    let ahead = |from| Message { commit: 9, ..message(MessageType::MsgHeartbeat, from, 1) };
    assert!(deliver(&mut group, &ahead(3)).refused.is_none());
    assert_eq!(group.status().leader, ReplicaId::new(2));
    assert!(deliver(&mut group, &ahead(2)).refused.is_some());
}

#[test]
fn a_former_leader_gives_no_vote_while_a_front_end_shares_its_lease() {
    let (mut group, end) = (replica(|_| ()), Timestamp(100));
    group.share_lease(end);
    assert!(group.step(NOW, Input::Campaign).is_empty());
    assert_eq!(votes(&mut group), 0);
    group.step(end, Input::Tick);
    assert_eq!(votes(&mut group), 2);
}

#[test]
fn a_vote_that_the_leader_asked_for_is_granted_at_once() {
    let mut group = replica(|_| ());
    deliver(&mut group, &message(MessageType::MsgHeartbeat, 2, 1));
    let mut ask = message(MessageType::MsgRequestVote, 3, 2);
    ask.context = raft::CAMPAIGN_TRANSFER.into();
    let effects = deliver(&mut group, &ask);
    assert_eq!(effects.appends[0].hard_state, Some(hard_state(2, Some(THREE), 0)));
    // A transfer to this replica also starts immediately.
    let mut group = replica(|_| ());
    deliver(&mut group, &message(MessageType::MsgHeartbeat, 2, 1));
    let effects = deliver(&mut group, &message(MessageType::MsgTimeoutNow, 2, 1));
    assert_eq!(effects.role_changed.unwrap().role, Role::Candidate);
}

#[test]
fn no_vote_for_an_election_timeout_after_a_restart() {
    let mut group = replica(|config| config.restarted = true);
    for _ in 0..13 {
        assert_eq!(votes(&mut group), 0);
        assert!(group.step(NOW, Input::Campaign).is_empty());
        assert!(deliver(&mut group, &message(MessageType::MsgTimeoutNow, 2, 1)).is_empty());
        let mut forced = message(MessageType::MsgRequestVote, 3, 2);
        forced.context = raft::CAMPAIGN_TRANSFER.into();
        assert!(deliver(&mut group, &forced).is_empty());
        group.step(NOW, Input::Tick);
    }
    assert_eq!(votes(&mut group), 2);
}

#[test]
fn in_quorum_mode_a_hint_is_enough() {
    let mut group = replica(|_| ());
    // The leader's read mode decides, and the leader reports that it holds no lease.
    let mut beat = message(MessageType::MsgHeartbeat, 2, 1);
    message_flags::set_lease_flags(&mut beat, ReadMode::Quorum);
    deliver(&mut group, &beat);
    assert_eq!(votes(&mut group), 0, "the leader is still in contact");
    let effects = group.step(NOW, Input::LeaderLost);
    let asks = Leadership { role: Role::PreCandidate, term: Term(1), leader: None };
    assert_eq!((effects.role_changed, effects.send_now.len()), (Some(asks), 2));
    assert_eq!(votes(&mut group), 2);
}

/// Replica 1 of three, as the leader of term 2.
fn leader_of_three() -> Group {
    let mut group = replica(|_| ());
    group.step(NOW, Input::Campaign);
    let campaign = deliver(&mut group, &message(MessageType::MsgRequestPreVoteResponse, 2, 2));
    group.step(NOW, Input::Persisted(campaign.appends[0].ready));
    deliver(&mut group, &message(MessageType::MsgRequestVoteResponse, 2, 2));
    assert_eq!(group.status().role, Role::Leader);
    group
}

#[test]
fn a_leader_tolerates_only_a_short_loss_of_its_majority() {
    let mut group = leader_of_three();
    ticks(&mut group, 23);
    assert_eq!(group.status().role, Role::Leader, "a new leader also tolerates silence");
    let respond = |group: &mut Group| {
        deliver(group, &message(MessageType::MsgHeartbeatResponse, 2, 2));
    };
    respond(&mut group);
    // Each silence is twice as long as the time after which raft-rs would step down.
    for _ in 0..5 {
        ticks(&mut group, 23);
        assert_eq!(group.status().role, Role::Leader);
        respond(&mut group);
    }
    ticks(&mut group, 24);
    assert_eq!(group.status().role, Role::Leader);
    ticks(&mut group, 12);
    assert_eq!(group.status().role, Role::Follower, "no follower responds");
}

#[test]
fn leader_lost_is_ignored_without_a_leader() {
    let mut group = replica(|config| config.read_mode = ReadMode::Quorum);
    assert!(group.step(NOW, Input::LeaderLost).is_empty());
}

/// A log with one committed entry, followed by these changes, which are not known to be committed.
fn with_changes(changes: &[MembershipChange]) -> RecoveredGroup {
    let change = |(index, change): (u64, &MembershipChange)| Entry {
        kind: EntryKind::ConfChange,
        data: encode_change(*change).into(),
        ..entry(index, 1, "")
    };
    let tail: Vec<_> = (2..).zip(changes).map(change).collect();
    RecoveredGroup {
        terms: vec![Term(1); 1 + tail.len()],
        tail,
        membership: three(),
        ..recovered(1, 1, 1)
    }
}

// Goal: after a restart, a membership change in the log still proves that the previous one is
// committed. With an older membership, the replica could become a second leader.
#[test]
fn a_change_in_the_log_proves_the_one_before_it() {
    let (four, five) = (ReplicaId::new(4).unwrap(), ReplicaId::new(5).unwrap());
    let changes = [MembershipChange::AddVoter(four), MembershipChange::AddVoter(five)];
    let mut group = Group::new(config(), with_changes(&changes[..1])).unwrap();
    assert_eq!(group.status().committed, LogIndex(1));
    assert_eq!(group.step(NOW, Input::Tick).apply, []);
    let mut group = Group::new(config(), with_changes(&changes)).unwrap();
    assert_eq!(group.status().committed, LogIndex(2));
    let apply = group.step(NOW, Input::Tick).apply;
    let after = Membership::of_voters([ONE, TWO, THREE, four]);
    assert_eq!((apply[0].change, apply[0].membership.as_ref()), (Some(changes[0]), Some(&after)));
    assert_eq!((apply.len(), group.status().membership), (1, after));
}

#[test]
fn a_leader_of_one_adds_a_learner() {
    let mut group = leader(config());
    let change = MembershipChange::AddLearner(TWO);
    let propose = |ticket| Input::ChangeMembership { ticket: Ticket(ticket), change };
    let effects = group.step(NOW, propose(1));
    let entry = effects.appends[0].entries[0].clone();
    let raw = ConfChange::parse_from_bytes(&entry.data).unwrap();
    assert_eq!((raw.change_type, raw.node_id), (ConfChangeType::AddLearnerNode, 2));
    assert_eq!(entry.kind, EntryKind::ConfChange);
    let busy = vec![(Ticket(2), RejectReason::MembershipBusy)];
    assert_eq!(group.step(NOW, propose(2)).rejected, busy);

    let effects = group.step(NOW, persisted(3));
    let membership = Membership::new([ONE], [TWO]);
    let ticket = Some(Ticket(1));
    let expected = CommittedEntry { entry, ticket, change: Some(change), membership };
    assert_eq!(effects.apply, [expected]);
    // The change is in effect, but the next change must wait until the caller has applied it.
    assert_eq!(group.status().peers.len(), 1);
    assert_eq!(group.step(NOW, propose(2)).rejected, busy);
    group.step(NOW, applied(2));
    let no_effect = vec![(Ticket(3), RejectReason::NoEffect)];
    assert_eq!(group.step(NOW, propose(3)).rejected, no_effect);
}

#[test]
fn a_new_leader_changes_no_members_before_it_serves() {
    let from = RecoveredGroup { membership: three(), ..recovered(5, 5, 5) };
    let mut group = Group::new(GroupConfig { restarted: false, ..config() }, from).unwrap();
    group.step(NOW, Input::Campaign);
    let campaign = deliver(&mut group, &message(MessageType::MsgRequestPreVoteResponse, 2, 2));
    group.step(NOW, Input::Persisted(campaign.appends[0].ready));
    let leads = deliver(&mut group, &message(MessageType::MsgRequestVoteResponse, 2, 2));
    assert_eq!(leads.role_changed.unwrap().role, Role::Leader);
    let four = ReplicaId::new(4).unwrap();
    let change = MembershipChange::AddLearner(four);
    let effects = group.step(NOW, Input::ChangeMembership { ticket: Ticket(1), change });
    assert_eq!(effects.rejected, [(Ticket(1), RejectReason::MembershipBusy)]);
}

// Goal: a lease from one set of voters ends, because it does not bind the voters two changes later.
#[test]
fn a_lease_ends_when_the_voters_change() {
    let mut group = leader(config());
    let change = |ticket, change| Input::ChangeMembership { ticket: Ticket(ticket), change };
    group.step(NOW, change(1, MembershipChange::AddLearner(TWO)));
    group.step(NOW, persisted(3));
    group.step(NOW, applied(2));
    group.step(NOW, Input::Read(vec![Ticket(2)]));
    let answer = Message { index: 2, ..message(MessageType::MsgAppendResponse, 2, 1) };
    deliver(&mut group, &answer);
    assert_eq!(group.read_lease(), Some(Timestamp::MAX));
    let effects = group.step(NOW, change(3, MembershipChange::AddVoter(TWO)));
    assert_eq!(effects.rejected, []);
    let effects = group.step(NOW, Input::Persisted(effects.appends[0].ready));
    assert_eq!((effects.apply.len(), group.read_lease()), (1, None));
    // A round among the new voters begins at once.
    let is_beat = |out: &OutMessage| {
        let message = codec::decode(&out.bytes.to_bytes()).unwrap();
        (message.msg_type == MessageType::MsgHeartbeat).then_some(message.context)
    };
    let context = effects.send_now.iter().find_map(is_beat).unwrap();
    let mut answer = Message { context, ..message(MessageType::MsgHeartbeatResponse, 2, 1) };
    deliver(&mut group, &answer);
    assert_eq!(group.read_lease(), None, "a follower that may not respect leases");
    message_flags::set_lease_flags(&mut answer, ReadMode::Quorum);
    deliver(&mut group, &answer);
    assert_eq!(group.read_lease(), Some(NOW.after(Duration::from_micros(247_500))));
}

#[test]
fn a_copy_votes_only_for_the_most_complete_log_of_all_voters() {
    let ask = |group: &mut Group, from, index| {
        let request = message(MessageType::MsgRequestPreVote, from, 2);
        !deliver(group, &Message { index, log_term: 1, ..request }).send_now.is_empty()
    };
    let mut group = replica(|config| config.is_copy = true);
    assert!(!ask(&mut group, 2, 4), "replica 3 may have more");
    assert!(ask(&mut group, 3, 5));
    assert!(!ask(&mut group, 2, 4));

    group.step(NOW, Input::Campaign);
    deliver(&mut group, &message(MessageType::MsgRequestPreVoteResponse, 2, 2));
    assert_eq!(group.status().role, Role::PreCandidate, "its own log is empty");
    assert!(group.is_unchecked_copy());
}

#[test]
fn a_copy_is_checked_once_it_has_a_committed_entry_of_its_leader() {
    let mut group = replica(|config| config.is_copy = true);
    let heartbeat = |commit| Message { commit, ..message(MessageType::MsgHeartbeat, 2, 1) };
    deliver(&mut group, &heartbeat(0));
    let mut append = message(MessageType::MsgAppend, 2, 1);
    append.entries.push(eraftpb::Entry { index: 1, term: 1, ..Default::default() });
    deliver(&mut group, &append);
    assert!(deliver(&mut group, &heartbeat(2)).refused.is_some());
    assert!(group.is_unchecked_copy());
    deliver(&mut group, &heartbeat(1));
    assert!(!group.is_unchecked_copy());
}

#[test]
fn a_follower_that_answers_but_takes_no_entries_is_stalled() {
    let mut group = replica(|_| ());
    group.step(NOW, Input::Campaign);
    let voted = deliver(&mut group, &message(MessageType::MsgRequestPreVoteResponse, 2, 2));
    group.step(NOW, Input::Persisted(voted.appends[0].ready));
    let elected = deliver(&mut group, &message(MessageType::MsgRequestVoteResponse, 2, 2));
    group.step(NOW, Input::Persisted(elected.appends[0].ready));
    let stored = |from| Message { index: 1, ..message(MessageType::MsgAppendResponse, from, 2) };
    deliver(&mut group, &stored(2));
    let stalled_after = |group: &mut Group, count| {
        for _ in 0..count {
            for from in [2, 3] {
                deliver(group, &message(MessageType::MsgHeartbeatResponse, from, 2));
            }
            ticks(group, 1);
        }
        Vec::from_iter(group.status().peers.iter().map(|peer| peer.stalled))
    };
    assert_eq!(stalled_after(&mut group, crate::limits::FOLLOWER_STALL_TICKS), [false, false]);
    assert_eq!(stalled_after(&mut group, 1), [false, true]);
    deliver(&mut group, &stored(3));
    assert_eq!(stalled_after(&mut group, 1), [false, false]);
}
