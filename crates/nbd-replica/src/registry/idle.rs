//! A replica without tasks, for tests of single services.

use clap::Parser as _;
use nbd_front::{BoxFuture, ClusterAccess, NodeChannels};
use nbd_model::{Owner, VolumeId};
use nbd_replica_core::disk::checkpoint_thread::CheckpointHandle;
use nbd_replica_core::sessions::hosted::{
    BlockFetch, BlockFetchError, BlockRepair, HostingContext, OtherShards, ProjectPart,
    SpaceReservations,
};
use nbd_service::trace::Tracer;
use nbd_service::{ClusterConfig, Shutdown};
use nbd_store::{DamagedBlock, SpaceGauge};

use super::*;
use crate::config::{Config, Tuning};
use crate::members::join::RemovedShards;

#[derive(Debug)]
struct NoPeers;

impl BlockRepair for NoPeers {
    fn fetch(&self, _: VolumeId, _: Vec<DamagedBlock>) -> BlockFetch {
        Box::pin(async { Err(BlockFetchError::AllDamaged) })
    }
}

impl OtherShards for NoPeers {
    fn project_part<'a>(&'a self, _: ShardId, _: &'a str) -> BoxFuture<'a, ProjectPart> {
        Box::pin(std::future::pending())
    }
}

impl HostedReplica {
    pub(crate) fn idle(group: GroupHandle, space: &Arc<SpaceGauge>) -> Self {
        let toml = "name = 'demo'\n[[nodes]]\nname = 'a'\nnbd = '127.0.0.1:1'\n\
                    grpc = '127.0.0.1:2'\nhttp = '127.0.0.1:3'\n[[shards]]\nreplicas = ['a']\n";
        let cluster = ClusterConfig::from_toml(toml, "cluster.toml".as_ref()).unwrap();
        let tuning = Tuning::try_parse_from(["nbd-replica"]).unwrap();
        let config = Config::new(cluster, "a".parse().unwrap(), "/".into(), tuning).unwrap();
        let space =
            SpaceReservations { space: Arc::clone(space), checkpoints: CheckpointHandle::new() };
        let hosting = HostingContext::new(
            config.hosting_settings(),
            space,
            nbd_replica_core::fairness::Admission::default(),
            Arc::new(NoPeers),
            Arc::new(NoPeers),
            &Shutdown::new(),
            &Tracer::off(),
        );
        let hosted = HostedShard::new(group.clone(), Arc::new(hosting));
        let client = hosted.client(Arc::new(ClusterAccess {
            cluster: "demo".parse().unwrap(),
            owner: Owner { node: 1, incarnation: 1 },
            name: "a".into(),
            level_max: config.level_max,
            links: NodeChannels::default(),
            shutdown: Shutdown::new(),
        }));
        let resync = watch::channel(None).1;
        let probe =
            ShardProbe::new(client, group.clone(), resync.clone(), RemovedShards::default());
        Self {
            group,
            hosted,
            resync,
            founders: Founders { nodes: Vec::new() },
            invitation: Invitation::default(),
            controller: ControllerWaker::default(),
            turns: RestartTurns::default(),
            relay_budget: ByteBudget::new(64 << 20),
            probe: Arc::new(probe),
        }
    }
}

impl Replicas {
    pub(crate) fn only(replica: HostedReplica) -> Self {
        let replicas = Self::default();
        replicas.insert(Arc::new(replica));
        replicas
    }
}
