//! What the manual tells an operator to do.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_consensus::decode_change;
use nbd_log::io::{Disk, MemoryDisk};
use nbd_model::{FormatLevel, ShardId};
use nbd_recover::Verdict;
use nbd_rpc::Security;
use nbd_service::HostPort;
use nbd_sim::time::SECOND;
use nbd_store::MapFile;
use nbd_store::forced::{ConfirmedShard, recover_under};
use nbd_store::offline::{OfflineStore, ReplayLimit};
use rand::RngExt as _;
use serde_json::{Value, json};

use super::{HEALING_MAX, NODES};
use crate::growth::machine;
use crate::http::Api;
use crate::incidents::STEP_MAX;
use crate::network::{GRPC, disk_ports, endpoint};
use crate::service::Setup;
use crate::world::World;

/// The cluster refuses a request while it finishes the last change.
const REFUSALS_MAX: u32 = 120;

impl World {
    /// Repeats a request until it is accepted. Its subject may be gone after an earlier attempt.
    pub(super) fn insist(
        &mut self,
        method: &'static str,
        path: &str,
        body: Value,
    ) -> anyhow::Result<()> {
        let (api, path) = (Api::new(&self.scenario), path.to_owned());
        self.perform(HEALING_MAX, &format!("{method} {path} must be answered"), async move {
            for refusals in 0.. {
                let response = api.call(method, &path, body.clone()).await?;
                if response.status != 409 {
                    break;
                }
                ensure!(refusals < REFUSALS_MAX, "{method} {path}: {response:?}");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            Ok(())
        })
    }

    /// Keeps the planner from moving the replicas that an episode relies on.
    pub(super) fn pause_planner(&mut self) -> anyhow::Result<()> {
        self.insist("PATCH", "/cluster", json!({"placement": "paused"}))?;
        self.run_for(SECOND)?;
        self.await_truth("the moves must end", |_, truth| truth.is_at_rest())?;
        // After a recovery, a node would keep such a replica for the operator.
        self.truth().shards.into_keys().try_for_each(|shard| self.await_deletions(shard))
    }

    pub(super) fn await_deletions(&mut self, shard: ShardId) -> anyhow::Result<()> {
        self.await_truth("removed replicas must be deleted", |world, truth| {
            let (census, voters) = (world.records.census.lock(), truth.voters(shard));
            census
                .readers
                .keys()
                .all(|it| voters.contains(it) || census.reader(*it, shard).is_err())
        })
    }

    pub(super) fn resume_planner(&mut self) -> anyhow::Result<()> {
        self.insist("PATCH", "/cluster", json!({"placement": "auto"}))
    }

    /// The name and the gRPC port of the node on a machine.
    pub(super) fn node_on(&self, machine: usize) -> (String, u16) {
        match self.services.setups.get(&machine) {
            Some(Setup::Joined { name, port, .. }) => (name.clone(), *port),
            Some(Setup::Disk { name, .. }) => (name.clone(), disk_ports(machine)[1]),
            _ => (format!("n{machine}"), GRPC),
        }
    }

    pub(super) fn contacts(&self, nodes: &[usize]) -> anyhow::Result<Vec<HostPort>> {
        nodes.iter().map(|it| Ok(endpoint(*it, self.node_on(*it).1).to_string().parse()?)).collect()
    }

    /// Gives a stopped machine an empty disk, and the present nodes for `--join`.
    pub(super) fn set_up(
        &mut self,
        machine: usize,
        setup: impl FnOnce(Vec<HostPort>) -> Setup,
    ) -> anyhow::Result<()> {
        let join = self.contacts(&self.running_nodes())?;
        self.services.setups.insert(machine, setup(join));
        self.disks[machine - 1] = MemoryDisk::new(self.fault_rng.random());
        Ok(())
    }

    /// Returns the machines of the new nodes.
    pub(super) fn add_nodes(&mut self, count: usize) -> anyhow::Result<Vec<usize>> {
        self.add_nodes_as(count, |name, join| Setup::Joined { name, port: GRPC, join })
    }

    /// `setup` gets the name and the `--join` of each new node.
    pub(super) fn add_nodes_as(
        &mut self,
        count: usize,
        setup: fn(String, Vec<HostPort>) -> Setup,
    ) -> anyhow::Result<Vec<usize>> {
        let mut new = Vec::new();
        for _ in 0..count {
            let free = (1..=self.scenario.nodes).filter(|it| !self.life.nodes.contains(it));
            let node = self.pick(&free.collect::<Vec<_>>())?;
            self.take_away(node);
            self.life.named += 1;
            let name = format!("n{node}-{}", self.life.named);
            self.set_up(node, |join| setup(name, join))?;
            self.life.nodes.push(node);
            new.push(node);
        }
        self.power_on(&new)?;
        self.await_truth("new nodes must join", |_, truth| {
            new.iter().all(|node| truth.map.nodes.keys().any(|name| machine(name) == *node))
        })?;
        Ok(new)
    }

    /// Removes live or dead nodes, after it has added as many as the cluster then lacks.
    pub(super) fn exchange_nodes(&mut self, old: &[usize]) -> anyhow::Result<()> {
        self.add_nodes((NODES + old.len()).saturating_sub(self.life.nodes.len()))?;
        for node in old {
            self.insist("DELETE", &format!("/nodes/{}", self.node_on(*node).0), Value::Null)?;
        }
        self.await_truth("removed nodes must leave", |_, truth| {
            truth.map.version > 0
                && truth.map.nodes.keys().all(|name| !old.contains(&machine(name)))
        })?;
        // The operator waits until the control API reports the end.
        self.run_for(SECOND)?;
        old.iter().for_each(|node| self.take_away(*node));
        self.life.nodes.retain(|node| !old.contains(node));
        Ok(())
    }

    /// Replaces each voter of `shard` that is not on one of `nodes`. Dead ones go first.
    pub(super) fn move_shard(&mut self, shard: ShardId, nodes: &[usize]) -> anyhow::Result<()> {
        loop {
            self.await_truth("the moves must end", |_, truth| truth.is_at_rest())?;
            let (truth, running) = (self.truth(), self.running_nodes());
            let voters = &truth.shards[&shard].voters;
            let leaving = voters.iter().filter(|(node, _)| !nodes.contains(node));
            let Some((from, old)) = leaving.min_by_key(|(node, _)| running.contains(node)) else {
                return Ok(());
            };
            let to =
                nodes.iter().find(|node| !voters.contains_key(node)).context("no free node")?;
            let body = json!({"node": self.node_on(*to).0});
            self.insist("POST", &format!("/shards/{shard}/members/{old}/replace"), body)?;
            self.await_truth("a replica must move", |_, truth| {
                !truth.voters(shard).contains(from)
            })?;
        }
    }

    /// Does what `nbdctl recover --shard` does on a stopped node. Returns the refusal, if any.
    pub(super) fn recover_on(
        &mut self,
        node: usize,
        shards: &[ShardId],
    ) -> anyhow::Result<Option<String>> {
        let copy: Arc<dyn Disk> = Arc::new(self.disks[node - 1].after_crash(0));
        let mut store =
            OfflineStore::open_copy(&copy, ReplayLimit::End, FormatLevel::LATEST, decode_change)?;
        let (stored, shards) = (MapFile::new(copy).read()?, shards.to_vec());
        let (map, verdicts) = self.perform(2 * STEP_MAX, "a recovery must decide", async move {
            let map = nbd_recover::newest_map(&store, None, stored, &[], Security::default()).await;
            store.shards.retain(|it| shards.contains(&it.shard));
            let (selected, mut verdicts) = (Vec::from_iter(&store.shards), Vec::new());
            let peers =
                nbd_recover::ask(&store, &selected, None, map.as_ref(), Security::default()).await;
            for (it, peers) in selected.into_iter().zip(peers) {
                let verdict = nbd_recover::judge(it, it.fitness_under(map.as_ref())?, &peers);
                verdicts.push((
                    ConfirmedShard { shard: it.shard, last: (it.last_term, it.last) },
                    verdict,
                ));
            }
            Ok((map, verdicts))
        })?;
        let mut confirmed = Vec::new();
        for (shard, verdict) in verdicts {
            if let Verdict::Refuse(reason) = verdict {
                return Ok(Some(reason));
            }
            confirmed.push(shard);
        }
        let disk: Arc<dyn Disk> = Arc::new(self.disks[node - 1].clone());
        recover_under(map.as_ref(), &disk, &confirmed, FormatLevel::LATEST, decode_change)?;
        Ok(None)
    }

    /// A shard with two families, with the planner paused.
    pub(super) fn divisible_shard(&mut self) -> anyhow::Result<ShardId> {
        self.pause_planner()?;
        loop {
            let shards = self.truth().shards.into_iter().filter(|(_, it)| it.volumes.len() > 2);
            if let Ok(shard) = self.pick(&Vec::from_iter(shards.map(|(id, _)| id))) {
                return Ok(shard);
            }
            self.add_families(1)?;
        }
    }
}
