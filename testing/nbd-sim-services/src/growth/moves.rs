//! Orders moves beside the planner, and aims faults at them. The planner makes few moves, and each
//! step of a move takes milliseconds, so random faults would almost never hit one.

use std::time::Duration;

use anyhow::Context as _;
use nbd_model::ShardId;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::{self, MoveReason};
use nbd_rpc::{Channels, Security, with_timeout};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tonic::transport::Channel;
use tracing::info;

use super::Room;
use crate::faults::Fault;
use crate::network::{GRPC, endpoint};
use crate::service::CLUSTER;
use crate::world::World;

/// The mean number of steps between two orders. The leaders refuse most of them.
const ORDER_STEPS: u32 = 100;

const ORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The chance that a change of members is followed by a fault of one of them.
const FAULT_CHANCE: f64 = 0.25;

const AIMED_FAULTS: [Fault; 10] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Restart,
    Fault::Partition,
    Fault::HungDisk,
    Fault::Reset,
    Fault::WipedNode,
    Fault::WipedNode,
    Fault::DeadNode,
    Fault::RetiredNode,
];

impl World {
    /// Call this after each step of the work.
    pub(crate) fn disturb_moves(&mut self) -> anyhow::Result<()> {
        let changed = self.records.census.lock().just_changed();
        if let Some(&node) = changed.choose(&mut self.fault_rng)
            && self.fault_rng.random_bool(FAULT_CHANCE)
        {
            let fault = AIMED_FAULTS[self.fault_rng.random_range(0..AIMED_FAULTS.len())];
            self.inject(fault, node)?;
        }
        if self.fault_rng.random_ratio(1, ORDER_STEPS) { self.send_random_order() } else { Ok(()) }
    }

    /// An order that fits the present members of the shard.
    pub(crate) fn order(
        &self,
        shard: ShardId,
        from: usize,
        to: usize,
    ) -> anyhow::Result<v1::MoveReplicaRequest> {
        let census = self.records.census.lock();
        let members = census.members(shard);
        let old = members.iter().find(|(_, node)| **node == from);
        Ok(v1::MoveReplicaRequest {
            to: Some(v1::ShardAddress {
                cluster: CLUSTER.into(),
                shard: shard.0,
                forwarded: false,
            }),
            members: members.keys().map(|id| id.get()).collect(),
            old: old.with_context(|| format!("node {from} has left shard {shard}"))?.0.get(),
            node: format!("n{to}"),
            reason: MoveReason::Removal.into(),
            map_version: census.map_version(),
        })
    }

    /// The order keeps only the rules that need a view of all shards. The leader checks the rest.
    fn send_random_order(&mut self) -> anyhow::Result<()> {
        let shards = self.records.shards();
        let shard = ShardId(shards[self.fault_rng.random_range(0..shards.len())].try_into()?);
        let to = self.fault_rng.random_range(1..=self.scenario.nodes);
        let census = self.records.census.lock();
        let members = census.members(shard);
        // An order to a silent node would keep the leader busy until its timeout.
        let is_halted = census.are_many_down_for(0) || census.is_down_for(to, 0);
        drop(census);
        if is_halted || self.scenario.sites[to - 1].room != Room::Ample {
            return Ok(());
        }
        // A new shard has no members until its first checkpoint.
        if members.is_empty() {
            return Ok(());
        }
        let mut pick = || members.values().choose(&mut self.fault_rng).context("no members");
        let (any, asked) = (*pick()?, *pick()?);
        let zone = |node: usize| self.scenario.sites[node - 1].zone;
        let neighbour = members.into_values().find(|node| zone(*node) == zone(to));
        let from = neighbour.filter(|_| self.fault_rng.random()).unwrap_or(any);
        let reason = MoveReason::Balance.into();
        let order = v1::MoveReplicaRequest { reason, ..self.order(shard, from, to)? };
        let send = async move {
            let mut admin = AdminClient::new(channel_to(asked)?);
            let refusal = admin.move_replica(with_timeout(ORDER_TIMEOUT, order)).await.err();
            info!(%shard, from, to, refusal = refusal.map(|it| nbd_rpc::reason(&it)), "order sent");
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(send))
    }
}

pub(crate) fn channel_to(node: usize) -> anyhow::Result<Channel> {
    Ok(Channels::new(&Security::default()).to(None, &endpoint(node, GRPC).to_string())?)
}
