//! Orders splits, and aims faults at them. The planner splits no shard as small as these.

use anyhow::ensure;
use nbd_model::ShardId;
use nbd_sim::time::MILLISECOND;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::Value;
use tracing::info;

use crate::faults::Fault;
use crate::http::{Response, request};
use crate::world::World;

/// The mean number of steps between two orders. The leaders refuse most of them.
const ORDER_STEPS: u32 = 500;

/// Each further shard makes the world slower.
const SPLITS_MAX: usize = 5;

/// The chance of a fault right after a step of a split. It shrinks with the time since then.
const FAULT_CHANCE: f64 = 0.04;

/// Faults follow a step of a split for this many milliseconds.
const AIM_MS: u32 = 200;

const AIMED_FAULTS: [Fault; 12] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::PowerLoss,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::Restart,
    Fault::Pause,
    Fault::Partition,
    Fault::HungDisk,
    Fault::SlowDisk,
    Fault::Reset,
    Fault::WipedNode,
];

impl World {
    /// Call this after each step of the work.
    pub(crate) fn disturb_splits(&mut self) -> anyhow::Result<()> {
        let census = self.records.census.lock();
        let (shards, stepped_at) = (census.shards(), census.split_stepped_at());
        let members = census.members(self.split_shard);
        drop(census);
        let age = stepped_at.map(|at| u32::try_from((self.now.0 - at.0) / MILLISECOND));
        if let Some(Ok(age @ ..AIM_MS)) = age {
            if self.fault_rng.random_bool(FAULT_CHANCE / f64::from(age + 1))
                && let Some(node) = members.into_values().choose(&mut self.fault_rng)
            {
                let fault = AIMED_FAULTS[self.fault_rng.random_range(0..AIMED_FAULTS.len())];
                self.inject(fault, node)?;
            }
        } else if shards.len() < self.scenario.shards + SPLITS_MAX
            && self.fault_rng.random_ratio(1, ORDER_STEPS)
            && let Some(&shard) = shards.choose(&mut self.fault_rng)
        {
            self.order_split(shard)?;
        }
        Ok(())
    }

    /// Does not wait for the answer. A repeated request would split again, so none follows a 503.
    pub(crate) fn order_split(&mut self, shard: ShardId) -> anyhow::Result<()> {
        self.split_shard = shard;
        let (api, path) =
            (self.scenario.control_machine(), format!("/api/v1/shards/{shard}/split"));
        let send = async move {
            let Response { status, body } = request(api, "POST", &path, &Value::Null).await?;
            info!(%shard, status, detail = %body["detail"], "split ordered");
            ensure!(matches!(status, 201 | 404 | 409 | 503), "POST {path}: {status} {body}");
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(send))
    }
}
