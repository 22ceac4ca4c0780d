//! An incident with requests that wait for the limit of their volume.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use nbd_sim::time::SECOND;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::task::JoinSet;

use super::STEP_MAX;
use crate::client::attach;
use crate::http::Api;
use crate::world::World;

/// Five such requests would leave a load balancer too little memory for a sixth. Together they need
/// 40 s at the limit.
const REQUEST_BYTES: usize = 8 << 20;

/// The clients never give up.
const TIMEOUT: Duration = Duration::from_secs(3_600);

impl World {
    /// Large requests wait for longer than the timeouts for slow clients and silent leaders, and
    /// through a change of the leader. They must delay no other volume, and none may fail.
    pub(crate) fn exceed_limit(&mut self, balancer: usize) -> anyhow::Result<()> {
        let (api, mut rng) = (Api::new(&self.scenario), StdRng::from_rng(&mut self.fault_rng));
        let (other, mut waiting) = self.perform(STEP_MAX, "a limit must be set", async move {
            for (name, limit) in [("limited", 1 << 20), ("other", 0)] {
                let volume = json!({"name": name, "size": REQUEST_BYTES, "bandwidth_limit": limit});
                let created = api.call_with_key("POST", "/volumes", Some(name), &volume).await?;
                ensure!(created.status < 300, "{name} must be created: {created:?}");
            }
            let mut waiting = JoinSet::new();
            for number in 0..5 {
                let (_, client) = attach(balancer..=balancer, "limited", TIMEOUT, &mut rng).await?;
                waiting.spawn(async move {
                    match number {
                        0 => client.write(0, Bytes::from(vec![7; REQUEST_BYTES])).await,
                        _ => client.read(0, REQUEST_BYTES as u64).await.map(drop),
                    }
                });
            }
            Ok((attach(balancer..=balancer, "other", TIMEOUT, &mut rng).await?.1, waiting))
        })?;
        self.run_for(6 * SECOND)?;
        self.perform(4 * SECOND, "a limit must not delay another volume", async move {
            // A read would prove nothing, because reads have memory of their own.
            Ok(other.write(0, Bytes::from(vec![8; REQUEST_BYTES])).await?)
        })?;
        let leader = self.fault_rng.random_range(1..=self.scenario.nodes);
        self.make_leader(0, leader)?;
        self.run_for(SECOND)?;
        self.perform(STEP_MAX, "the requests must finish without their limit", async move {
            let early = waiting.try_join_next();
            ensure!(early.is_none(), "a request did not wait for its limit: {early:?}");
            api.call("PATCH", "/volumes/limited", json!({"bandwidth_limit": 0})).await?;
            Ok(waiting.join_all().await.into_iter().collect::<Result<(), _>>()?)
        })
    }
}
