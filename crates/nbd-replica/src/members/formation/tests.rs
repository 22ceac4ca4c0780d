use super::*;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

/// The founder `id` with the given data directory.
fn node(id: u64, directory: u128) -> ReplicaRegistration {
    ReplicaRegistration {
        node: format!("n{id}").parse().unwrap(),
        directory,
        addresses: ReplicaAddresses { grpc: format!("n{id}:7400"), ..Default::default() },
    }
}

fn formed(replica: u64, directories: &[(u64, u128)]) -> Formation {
    let replicas: Vec<_> =
        directories.iter().map(|&(n, directory)| with_id(id(n), node(n, directory))).collect();
    let membership = Membership::of_voters(replicas.iter().map(|replica| replica.id));
    let next_replica = replicas.iter().map(|replica| replica.id.get()).max().unwrap() + 1;
    Formation {
        replica: id(replica),
        membership,
        replicas,
        next_replica,
        level: FormatLevel::FIRST,
        cluster_id: None,
        lineage: Arc::default(),
    }
}

fn fresh(n: u64, directory: u128) -> (ReplicaId, FounderState) {
    (id(n), FounderState::Fresh(node(n, directory)))
}

fn has_formed(n: u64, directories: &[(u64, u128)]) -> (ReplicaId, FounderState) {
    (id(n), FounderState::Formed(formed(n, directories)))
}

/// The decision of the first of three nodes, whose directory is 100.
fn decide_first(
    last: &[(ReplicaId, FounderState)],
    now: &[(ReplicaId, FounderState)],
) -> FormationDecision {
    let answers = |state: &[(ReplicaId, FounderState)]| state.iter().cloned().collect();
    decide(id(1), &node(1, 100), &[id(2), id(3)], &answers(last), &answers(now))
}

const ALL: [(u64, u128); 3] = [(1, 100), (2, 200), (3, 300)];

#[test]
fn a_registered_node_that_is_no_member_joins() {
    let mut formation = formed(1, &[(1, 10), (2, 20), (3, 30), (4, 40)]);
    formation.membership = Membership::of_voters([id(1), id(2), id(3)]);
    let answers = [(id(1), FounderState::Formed(formation))].into();
    let decision = decide(id(4), &node(4, 40), &[id(1), id(2), id(3)], &answers, &answers);
    assert_eq!(decision, FormationDecision::Join);
}

#[test]
fn two_fresh_rounds_form_the_same_group_on_all_nodes() {
    let round = [fresh(2, 200), fresh(3, 300)];
    assert_eq!(decide_first(&[], &round), FormationDecision::AskAgain);
    assert_eq!(decide_first(&round, &round), FormationDecision::Form(formed(1, &ALL)));
    let others: FounderStates = [fresh(1, 100), fresh(3, 300)].into();
    let second = decide(id(2), &node(2, 200), &[id(1), id(3)], &others, &others);
    assert_eq!(second, FormationDecision::Form(formed(2, &ALL)));
}

#[test]
fn formation_waits_for_all_founders() {
    let round = [fresh(2, 200)];
    assert_eq!(decide_first(&round, &round), FormationDecision::AskAgain);
    assert_eq!(decide_first(&[], &[]), FormationDecision::AskAgain);
}

#[test]
fn a_directory_that_changed_between_two_rounds_is_asked_again() {
    let (before, after) = ([fresh(2, 200), fresh(3, 300)], [fresh(2, 201), fresh(3, 300)]);
    assert_eq!(decide_first(&before, &after), FormationDecision::AskAgain);
}

#[test]
fn one_formed_peer_that_knows_this_directory_is_enough() {
    let expected = FormationDecision::Form(formed(1, &ALL));
    assert_eq!(decide_first(&[], &[has_formed(3, &ALL)]), expected);
    assert_eq!(decide_first(&[], &[fresh(2, 200), has_formed(3, &ALL)]), expected);
}

#[test]
fn a_wiped_disk_always_joins() {
    let wiped = [(1, 99), (2, 200), (3, 300)];
    assert_eq!(decide_first(&[], &[has_formed(3, &wiped)]), FormationDecision::Join);
    assert_eq!(
        decide_first(&[], &[has_formed(2, &ALL), has_formed(3, &wiped)]),
        FormationDecision::Join
    );
    // Removed, or never a member.
    assert_eq!(decide_first(&[], &[has_formed(3, &ALL[1..])]), FormationDecision::Join);
    // The node joined under a later id but did not store it. Joining again returns the same id.
    let joined = [(2, 200), (3, 300), (4, 100)];
    assert_eq!(decide_first(&[], &[has_formed(2, &joined)]), FormationDecision::Join);
}

#[test]
fn a_single_node_forms_at_once() {
    let alone = decide(id(1), &node(1, 100), &[], &FounderStates::new(), &FounderStates::new());
    assert_eq!(alone, FormationDecision::Form(formed(1, &ALL[..1])));
}

#[test]
fn a_formation_reply_round_trips() {
    let identity = NodeIdentity {
        level_max: FormatLevel::LATEST,
        cluster: "demo".parse().unwrap(),
        node: "n2".parse().unwrap(),
        directory: 200,
        addresses: node(2, 200).addresses,
    };
    let name = "n2".parse().unwrap();
    let formation = formed(2, &ALL);
    let reply = formation_reply(&identity, Some(&formation), true);
    assert_eq!(parse_reply(&name, reply), Ok(FounderState::Formed(formation)));
    let reply = formation_reply(&identity, None, false);
    assert_eq!(parse_reply(&name, reply.clone()), Ok(FounderState::Fresh(node(2, 200))));
    // The address belongs to another node.
    assert!(parse_reply(&"n3".parse().unwrap(), reply).is_err());
}

#[test]
fn nodes_that_are_configured_differently_do_not_form_together() {
    let founders = |names: &[&str]| Founders {
        nodes: names.iter().map(|name| (name.parse().unwrap(), format!("{name}:7400"))).collect(),
    };
    let names = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
    let mine = founders(&["n1", "n2", "n3"]);
    assert!(check_founders(&names(&["n1", "n2", "n3"]), &mine).is_ok());
    for other in [&["n1", "n2"][..], &["n2", "n1", "n3"], &["n1", "n2", "n3", "n4"]] {
        let refused = check_founders(&names(other), &mine).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    }
}

mod loopback {
    use std::sync::Arc;

    use nbd_log::io::MemoryDisk;
    use nbd_replica_core::disk::checkpoint_thread::{CheckpointThread, REPAIR_QUEUE_MAX};
    use nbd_replica_core::disk::failure::Failure;
    use nbd_replica_core::group::handle::{self, GroupKeeper, GroupMailbox};
    use nbd_rpc::v1::admin_server::AdminServer;
    use nbd_store::{NodeStore, StoreOptions};
    use tokio::net::TcpListener;

    use super::*;
    use crate::members::admin_service::{AdminParts, AdminService};
    use crate::members::join::RemovedShards;
    use crate::registry::{HostedReplica, Replicas};
    use crate::repair::scrub::ScrubState;
    use crate::usage::UsageMeter;

    const SHARD: ShardId = ShardId(0);

    /// A node whose group is not started: it can only form.
    struct Node {
        former: ShardFormer,
        reader: ShardReader,
        checkpoints: CheckpointHandle,
        _group: (GroupKeeper, GroupMailbox),
        _lock: Box<dyn nbd_log::io::DiskLock>,
    }

    impl Node {
        fn start(disk: &MemoryDisk, n: u64, founders: &Founders, listener: TcpListener) -> Self {
            let grpc = listener.local_addr().unwrap().to_string();
            let options = StoreOptions {
                cluster: "demo".parse().unwrap(),
                node: format!("n{n}").parse().unwrap(),
                shards: vec![SHARD],
                segment_bytes: 1 << 20,
                log_bytes_max: 8 << 20,
                log_cache_bytes: 1 << 16,
                checkpoint_log_bytes: 2 << 20,
                meta_cache_bytes: 1 << 16,
                space_reserve_bytes: 0,
                level_max: FormatLevel::LATEST,
                decode_change: nbd_consensus::decode_change,
                rng_seed: rand::random(),
            };
            let store = NodeStore::open(Arc::new(disk.clone()), options).unwrap();
            let NodeStore {
                segments, checkpointer, mut shards, space, identity: stored, lock, ..
            } = store;
            let reader = shards.remove(0).reader;
            let (group, keeper, mailbox) = handle::mailbox(reader.clone(), u64::MAX);
            let shard =
                HostedReplica { founders: founders.clone(), ..HostedReplica::idle(group, &space) };
            let meter = UsageMeter { space: Arc::clone(&space), capacity: None };
            let checkpoints = CheckpointHandle::new();
            let checkpointing = CheckpointThread {
                new_shards: tokio::sync::mpsc::channel(1).0,
                checkpointer,
                segments,
                space,
                replicas: Replicas::default().running(),
                handle: checkpoints.clone(),
                damaged: tokio::sync::mpsc::channel(REPAIR_QUEUE_MAX).0,
                failure: Failure::default(),
            };
            checkpointing.spawn(&"node".parse().unwrap()).unwrap();
            let (peers, stop) =
                (Arc::new(AdminPeers::new(&Security::default())), CancellationToken::new());
            let identity = Arc::new(NodeIdentity {
                level_max: FormatLevel::LATEST,
                cluster: KnownCluster::new(stored.cluster.clone(), None, Security::default()),
                node: stored.node.clone(),
                directory: stored.directory,
                addresses: ReplicaAddresses { grpc, ..Default::default() },
            });
            let text = format!(
                "name = 'demo'\n[[nodes]]\nname = 'n1'\nnbd = 'n1:1'\ngrpc = '{}'\n\
                 http = 'n1:3'\n[[shards]]\nreplicas = ['n1']",
                listener.local_addr().unwrap()
            );
            let cluster = nbd_service::ClusterConfig::from_toml(&text, "cluster.toml".as_ref());
            let live = LiveCluster::fixed(cluster.unwrap());
            let service = AdminService::new(AdminParts {
                editor: crate::map::MapEditor::new(
                    Arc::clone(&identity),
                    live.clone(),
                    Replicas::default(),
                ),
                meter,
                identity: Arc::clone(&identity),
                shards: Replicas::only(shard),
                host: tokio::sync::mpsc::channel(1).0,
                peers: Arc::clone(&peers),
                removed: RemovedShards::default(),
                scrub: ScrubState::default(),
                is_new_node: true,
                addresses: nbd_replica_core::group::peers::Addresses::new(live.clone()),
                checkpoints: checkpoints.clone(),
            });
            let server = nbd_rpc::server().add_service(AdminServer::new(service));
            tokio::spawn(server.serve_with_incoming(nbd_rpc::incoming(listener)));
            let former = ShardFormer {
                live,
                identity,
                peers,
                checkpoints: checkpoints.clone(),
                invitation: Invitation::default(),
                obstacles: Obstacles::default(),
                assigned_id: AssignedIdFile::new(Arc::new(disk.clone())),
                stop,
            };
            Self { former, reader, checkpoints, _group: (keeper, mailbox), _lock: lock }
        }

        async fn form(&self, founders: &Founders) -> Formation {
            let formed = self.former.form(&self.reader, founders);
            tokio::time::timeout(Duration::from_secs(20), formed).await.unwrap().unwrap()
        }
    }

    impl Drop for Node {
        fn drop(&mut self) {
            self.former.stop.cancel();
            self.checkpoints.stop();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn three_nodes_that_start_one_after_the_other_form_one_group() {
        let mut listeners = Vec::new();
        for _ in 0..3 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let at = |n: usize| listeners[n].local_addr().unwrap().to_string();
        let nodes = (0..3).map(|n| (format!("n{}", n + 1).parse().unwrap(), at(n)));
        let founders = Founders { nodes: nodes.collect() };
        let mut rest = listeners.into_iter();
        let disks: Vec<_> = (1..=3).map(MemoryDisk::new).collect();

        let first = Node::start(&disks[0], 1, &founders, rest.next().unwrap());
        let second = Node::start(&disks[1], 2, &founders, rest.next().unwrap());
        let waiting = first.former.form(&first.reader, &founders);
        let waited = tokio::time::timeout(Duration::from_millis(500), waiting).await;
        assert!(waited.is_err(), "formation must wait for the third node");
        assert_eq!(first.reader.formation(), None);

        let third = Node::start(&disks[2], 3, &founders, rest.next().unwrap());
        let (one, two) = tokio::join!(first.form(&founders), second.form(&founders));
        // The third node adopts the formation of the other two.
        let three = third.form(&founders).await;
        for (n, formation) in (1..).zip([&one, &two, &three]) {
            assert_eq!(formation.replica, id(n));
            assert_eq!(formation.membership, Membership::of_voters((1..=3).map(id)));
            assert_eq!((&formation.replicas, formation.next_replica), (&one.replicas, 4));
        }
        assert_eq!(third.reader.formation(), Some(three), "it is stored");
        // A formed node uses its stored formation without asking.
        assert_eq!(first.form(&founders).await, one);
    }
}
