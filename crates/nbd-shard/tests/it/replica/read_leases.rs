//! What waits for the end of a front end's read lease.

use nbd_consensus::Timestamp;
use nbd_model::{FormatLevel, WriterClaim, encode_fence, encode_open_writer};

use super::*;

const WRITER: SessionId = SessionId(7);

/// Three voters, the volume of a single writer, and the end of that writer's lease.
fn leased() -> (Cluster, VolumeId, u64) {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    let members: Vec<_> = cluster.nodes[0].reader.membership().all().collect();
    let levels = (2..=FormatLevel::SNAPSHOTS.get()).filter_map(FormatLevel::new);
    let raises = levels.map(|level| command::encode_set_format_level(level, &members));
    let creation = command::encode_create_volume("a", 4096, "").unwrap();
    cluster.propose(0, raises.chain([creation]).zip(100..).collect());
    cluster.run(4);
    let (volume, owner) = (cluster.nodes[0].reader.volumes()[0].id, Owner::default());
    let (session, replaces) = (WRITER, SessionId::NONE);
    let claim = WriterClaim { session, volume, owner, writer: None, resumes: false, replaces };
    cluster.propose(0, vec![(encode_open_writer(&claim), 99)]);
    cluster.run(4);
    let end = renew(&mut cluster).unwrap();
    assert!(Some(Timestamp(end)) < cluster.nodes[0].replica.read_lease());
    (cluster, volume, end)
}

fn renew(cluster: &mut Cluster) -> Option<u64> {
    let now = Timestamp(cluster.now);
    let lease = cluster.nodes[0].replica.grant_read_lease(now, WRITER, Epoch::FIRST)?;
    Some(now.after(lease.time).0)
}

#[test]
fn what_could_break_a_read_lease_waits_for_its_end_and_delays_no_write() {
    let other = ReplicaId::new(3).unwrap();
    for case in 0..4 {
        let (mut cluster, volume, end) = leased();
        let event = match case {
            0 => ReplicaEvent::Propose(vec![(encode_fence(WRITER, volume), 1)]),
            1 => ReplicaEvent::Propose(vec![(command::encode_delete_volume(volume, true), 1)]),
            2 => ReplicaEvent::ChangeMembership(MembershipChange::Remove(other), 1),
            _ => ReplicaEvent::TransferLeader(other),
        };
        cluster.step(0, event);
        let write = command::encode_write(WRITER, Epoch::FIRST, 1, volume, 0, &[1; 512]);
        cluster.propose(0, vec![(write, 2)]);
        cluster.settle();
        assert_eq!(cluster.nodes[0].answers[&2], ReplicaReply::Outcome(Outcome::Done));
        let is_done = |it: &Cluster| it.nodes[0].answers.contains_key(&1) || it.leader() == Some(2);
        while cluster.now < end {
            assert!(!is_done(&cluster) && renew(&mut cluster).is_none(), "case {case}");
            cluster.run(1);
        }
        cluster.run(6);
        assert!(is_done(&cluster), "case {case}");
    }
}

#[test]
fn no_read_lease_is_granted_while_only_the_followers_have_applied_a_fence() {
    let (mut cluster, volume, _) = leased();
    cluster.hung.insert(0);
    cluster.propose(0, vec![(encode_fence(WRITER, volume), 1)]);
    cluster.run(16);
    assert_eq!([0, 1].map(|at| cluster.nodes[at].reader.session_count()), [1, 0]);
    assert_eq!(renew(&mut cluster), None);
}

#[test]
fn a_returned_read_lease_delays_nothing() {
    let (mut cluster, ..) = leased();
    cluster.nodes[0].replica.return_read_lease(WRITER, Epoch::FIRST);
    cluster.propose(0, vec![(command::encode_close_session(WRITER, Epoch::FIRST), 1)]);
    cluster.settle();
    assert_eq!(cluster.nodes[0].answers[&1], ReplicaReply::Outcome(Outcome::SessionClosed));
}
