//! Episodes in which majorities and whole shards are lost, and old disks return.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use nbd_sim::time::SECOND;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use crate::world::World;

/// A returning node has asked its peers, and has acted on the answers, within this time.
const RETURN_MAX: u64 = 10 * SECOND;

impl World {
    /// The lost majority returns after a power cut. Only the survivor can tell it of the recovery.
    pub(crate) fn return_old_majority(&mut self) -> anyhow::Result<()> {
        self.pause_planner()?;
        let before = self.truth();
        let shard = self.pick(&Vec::from_iter(before.shards.keys().copied()))?;
        let mut voters = before.voters(shard);
        voters.shuffle(&mut self.fault_rng);
        let lost = &voters[1..];
        lost.iter().for_each(|node| self.take_away(*node));
        let mut survivors = BTreeMap::<_, Vec<_>>::new();
        for &id in before.shards.keys() {
            let mut left = before.voters(id);
            left.retain(|node| !lost.contains(node));
            if let [survivor] = left[..] {
                survivors.entry(survivor).or_default().push(id);
            }
        }
        for (node, shards) in survivors {
            self.take_away(node);
            if let Some(reason) = self.recover_on(node, &shards)? {
                bail!("node {node} cannot recover {shards:?}: {reason}");
            }
            self.power_on(&[node])?;
        }
        self.resume_planner()?;
        self.add_nodes(lost.len())?;
        self.heal()?;

        self.pause_planner()?;
        let mut others = self.running_nodes();
        others.retain(|node| *node != voters[0]);
        self.move_shard(shard, &others)?;
        self.check_and_write()?;
        self.await_deletions(shard)?;
        let mut servers = self.black_out();
        servers.retain(|server| *server != voters[0]);
        // The old group may elect a leader before it meets anybody.
        self.power_on(lost)?;
        let head_start = self.fault_rng.random_range(0..4) * SECOND;
        self.run_for(head_start)?;
        self.power_on(&voters[..1])?;
        self.run_for(RETURN_MAX)?;
        let leaders = self.truth().shards.remove(&shard).unwrap_or_default().leaders;
        ensure!(leaders.is_empty(), "the old group of shard {shard} serves: {leaders:?}");
        self.power_on(&servers)?;
        self.await_health()?;
        self.resume_planner()?;
        self.exchange_nodes(lost)
    }

    /// The shard has moved to nodes that the old disk has never heard of.
    pub(crate) fn recover_old_disk(&mut self) -> anyhow::Result<()> {
        self.pause_planner()?;
        let shard = self.pick(&Vec::from_iter(self.truth().shards.into_keys()))?;
        let mut voters = self.truth().voters(shard);
        voters.shuffle(&mut self.fault_rng);
        self.take_away(voters[0]);
        let new = self.add_nodes(voters.len())?;
        self.move_shard(shard, &new)?;
        self.check_and_write()?;
        self.await_deletions(shard)?;
        let refusal = self.recover_on(voters[0], &[shard])?;
        refusal.with_context(|| format!("a recovery has rolled back the healthy shard {shard}"))?;
        self.power_on(&voters[..1])?;
        self.resume_planner()?;
        self.heal()?;
        self.exchange_nodes(&voters)
    }

    /// Either part of a split is lost. A node from before the split has its last copy.
    pub(crate) fn lose_shard(&mut self) -> anyhow::Result<()> {
        let parent = self.divisible_shard()?;
        let keeper = self.pick(&self.truth().voters(parent))?;
        self.take_away(keeper);
        self.move_shard(parent, &self.running_nodes())?;
        self.insist("POST", &format!("/shards/{parent}/split"), Value::Null)?;
        let doomed = self.add_nodes(3)?;
        let child = self.truth().shards.into_keys().max().context("no shard")?;
        let shard = self.pick(&[parent, child])?;
        self.move_shard(shard, &doomed)?;
        self.await_deletions(shard)?;
        let volumes = self.truth().shards.remove(&shard).unwrap_or_default().volumes;
        doomed.iter().for_each(|node| self.take_away(*node));
        self.power_on(&[keeper])?;
        self.run_for(RETURN_MAX)?;
        let is_kept = self.records.census.lock().reader(keeper, parent).is_ok();
        ensure!(is_kept, "node {keeper} has deleted the last copy of shard {shard}");

        // The request is refused while a node runs from which the shard could be recovered.
        self.take_away(keeper);
        self.insist("POST", &format!("/shards/{shard}/give-up"), json!({"lose_volumes": true}))?;
        self.power_on(&[keeper])?;
        self.resume_planner()?;
        volumes.iter().try_for_each(|name| self.add_volume(name))?;
        // The operator may have been wrong about the disks.
        if self.fault_rng.random() {
            self.power_on(&doomed)?;
        }
        self.heal()?;
        self.exchange_nodes(&doomed)?;
        self.exchange_nodes(&[keeper])
    }
}
