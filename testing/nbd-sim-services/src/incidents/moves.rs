//! Incidents in a grown cluster. Placement is paused, and the incidents order the moves.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use nbd_model::ShardId;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::v1::{self, MoveReason};
use nbd_sim::time::SECOND;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{POLL_INTERVAL, STEP_MAX};
use crate::client::{attach, name_in_shard, volume_name};
use crate::growth::{Census, FOUNDERS, channel_to};
use crate::service::CLUSTER;
use crate::world::World;

const MAP_SHARD: ShardId = ShardId(0);
const OTHER_SHARD: ShardId = ShardId(1);

/// Enough for a node to delete a replica, or to form a shard, if it wrongly wanted to.
pub(super) const TEMPTATION: u64 = 3 * SECOND;

impl World {
    /// A shard gets the requests of a planner and a control API whose knowledge is outdated.
    pub(crate) fn send_bad_orders(&mut self) -> anyhow::Result<()> {
        self.create_in_wrong_shard()?;
        // Node 4 is in the zone of node 1, and node 5 has no room.
        let sound = self.order(OTHER_SHARD, 1, 4)?;
        let stale = v1::MoveReplicaRequest { members: vec![1, 2, 9], ..sound.clone() };
        let repair = v1::MoveReplicaRequest { reason: MoveReason::Repair.into(), ..sound.clone() };
        self.expect_refusal(stale, "have changed")?;
        self.expect_refusal(repair, "has not missed")?;
        self.expect_refusal(self.order(OTHER_SHARD, 2, 4)?, "in the zone")?;
        self.expect_refusal(self.order(OTHER_SHARD, 2, 5)?, "beyond 85 %")?;

        let late = self.order(OTHER_SHARD, 2, 6)?;
        self.send_order(3, sound)??;
        self.expect_refusal(self.order(OTHER_SHARD, 2, 6)?, "is moving")?;
        self.await_census("a move must end", |census| census.is_steady(OTHER_SHARD))?;
        self.expect_refusal(late, "have changed")
    }

    /// Shard 0 loses its majority after another shard has left the nodes of the old file. That
    /// shard must keep serving, also after all processes have restarted.
    pub(crate) fn lose_first_shard(&mut self) -> anyhow::Result<()> {
        for founder in 1..=FOUNDERS {
            self.move_replica(OTHER_SHARD, founder, founder + FOUNDERS)?;
        }
        // A removed replica could still name the leader.
        self.await_census("node 3 must delete its replica", |it| !it.has_replica(3, OTHER_SHARD))?;
        self.records.unavailable_shards.lock().insert(0);
        self.take_away(1);
        self.take_away(2);
        self.use_volume(OTHER_SHARD)?;
        self.records.unavailable_shards.lock().insert(1);
        (3..=self.scenario.servers()).for_each(|server| self.cut_power(server, self.now));
        self.use_volume(OTHER_SHARD)?;
        self.bring_in(1)?;
        self.bring_in(2)
    }

    /// A replaced node returns while its former shard has no majority. The map no longer lists its
    /// replica, but a recovery may need that copy.
    pub(crate) fn return_without_majority(&mut self) -> anyhow::Result<()> {
        self.take_away(1);
        self.move_replica(OTHER_SHARD, 1, 4)?;
        self.records.unavailable_shards.lock().extend([0, 1]);
        self.take_away(2);
        self.take_away(4);
        // A leader that has survived needs three election timeouts to step down.
        self.run_for(SECOND)?;
        self.bring_in(1)?;
        self.run_for(TEMPTATION)?;
        self.bring_in(2)?;
        self.bring_in(4)
    }

    /// An operator removes all founders. They start again with the old file: first together with
    /// their directories, and then one by one with empty disks.
    pub(crate) fn restart_removed_founders(&mut self) -> anyhow::Result<()> {
        let founders = 1..=FOUNDERS;
        for node in founders.clone() {
            self.records.absences.lock().retired.insert(node);
            self.demand("DELETE", format!("/nodes/n{node}"), Value::Null)?;
        }
        self.demand("PATCH", "/cluster".into(), json!({"placement": "auto"}))?;
        let have_left = |world: &Self| {
            let census = world.records.census.lock();
            founders
                .clone()
                .all(|it| census.entry(it).is_none() && !census.has_replica(it, MAP_SHARD))
        };
        self.run_until(4 * STEP_MAX, "the founders must leave", have_left)?;
        founders.clone().for_each(|node| self.cut_power(node, self.now));
        self.run_for(TEMPTATION)?;
        ensure!(have_left(self), "the founders have formed shard 0 again");
        for node in founders.clone() {
            self.wipe_node(node, self.now);
            self.run_for(SECOND / 4)?;
        }
        self.run_for(SECOND)?;
        ensure!(have_left(self), "a removed founder has returned by itself");
        Ok(())
    }

    /// A node fails while its new disk fills, and the target of its move fails too. Both return,
    /// and the new disk must get its replica after all.
    pub(crate) fn fail_move_from_new_disk(&mut self) -> anyhow::Result<()> {
        self.make_leader(0, 3)?;
        self.wipe_node(1, self.now);
        self.await_census("the new disk must join", |census| census.has_replica(1, MAP_SHARD))?;
        self.take_away(1);
        self.run_for(SECOND)?;
        self.send_order(3, self.order(MAP_SHARD, 1, 4)?)??;
        self.take_away(4);
        self.run_until(2 * STEP_MAX, "the move must be cancelled", |world| {
            world.records.census.lock().is_steady(MAP_SHARD)
        })?;
        self.bring_in(1)?;
        self.bring_in(4)
    }

    fn create_in_wrong_shard(&mut self) -> anyhow::Result<()> {
        self.make_leader(1, 3)?;
        let request = v1::CreateVolumeRequest {
            target: Some(v1::ShardTarget {
                cluster: CLUSTER.into(),
                shard: 1,
                ..Default::default()
            }),
            name: name_in_shard("stray", &self.scenario, 0),
            size: 1 << 20,
            ..Default::default()
        };
        let reply = self.call(3, move |channel| {
            let request = request.clone();
            async { ControlClient::new(channel).create_volume(request).await.map(drop) }
        })?;
        ensure!(reply.is_err(), "shard 1 has created a volume of shard 0");
        Ok(())
    }

    pub(super) fn move_replica(
        &mut self,
        shard: ShardId,
        from: usize,
        to: usize,
    ) -> anyhow::Result<()> {
        self.send_order(3, self.order(shard, from, to)?)??;
        self.await_census("a move must end", |census| census.is_steady(shard))
    }

    fn expect_refusal(&mut self, order: v1::MoveReplicaRequest, why: &str) -> anyhow::Result<()> {
        let reply = self.send_order(3, order.clone())?;
        let is_refused = reply.as_ref().is_err_and(|status| status.message().contains(why));
        ensure!(is_refused, "{order:?} must be refused with {why:?}: {reply:?}");
        Ok(())
    }

    fn send_order(
        &mut self,
        node: usize,
        order: v1::MoveReplicaRequest,
    ) -> anyhow::Result<Result<(), Status>> {
        self.call(node, move |channel| {
            let order = order.clone();
            async { AdminClient::new(channel).move_replica(order).await.map(drop) }
        })
    }

    /// Repeats a gRPC call to a node until it is accepted or refused.
    fn call<F: Future<Output = Result<(), Status>> + Send>(
        &mut self,
        node: usize,
        send: impl Fn(Channel) -> F + Send + 'static,
    ) -> anyhow::Result<Result<(), Status>> {
        self.perform(STEP_MAX, &format!("node {node} must answer a call"), async move {
            let channel = channel_to(node)?;
            loop {
                let call = send(channel.clone());
                match call.await {
                    Err(status) if status.code() == Code::Unavailable => sleep(POLL_INTERVAL).await,
                    reply => return Ok(reply),
                }
            }
        })
    }

    pub(super) fn await_census(
        &mut self,
        promise: &str,
        holds: impl Fn(&Census) -> bool,
    ) -> anyhow::Result<()> {
        self.run_until(STEP_MAX, promise, |world| holds(&world.records.census.lock()))
    }

    /// Attaches the volume of a shard at a load balancer, and reads from it.
    fn use_volume(&mut self, shard: ShardId) -> anyhow::Result<()> {
        let (records, mut rng) = (Arc::clone(&self.records), StdRng::from_rng(&mut self.fault_rng));
        self.perform(STEP_MAX, &format!("shard {shard} must serve without shard 0"), async move {
            let volume = volume_name(&records.scenario, shard.0 as usize);
            let servers = records.scenario.balancer_machines();
            let (_, connection) =
                attach(servers, &volume, Duration::from_secs(60), &mut rng).await?;
            connection.read(0, 4096).await?;
            Ok(())
        })
    }
}
