//! A cut whose coordinator dies while another leader holds a volume.

use std::time::Duration;

use anyhow::ensure;
use nbd_sim::time::SECOND;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::timeout;

use super::STEP_MAX;
use crate::client::attach;
use crate::groups::{self, PATH};
use crate::http::request;
use crate::world::World;

/// The nodes that lead shard 0 and shard 1.
const COORDINATOR: usize = 1;
const HOLDER: usize = 2;

const HOLD_MAX: u64 = 2 * SECOND;

/// Long enough for several attempts to attach.
const ATTACH_TIME: Duration = Duration::from_millis(400);

impl World {
    /// Prepares the user of groups. In a cluster of fixed shape, one cut then fails half-way.
    pub(crate) fn begin_groups(&mut self) -> anyhow::Result<()> {
        let preparation = groups::prepare(self.scenario.clone());
        self.perform(3 * STEP_MAX, "a first group must be taken", preparation)?;
        if self.scenario.grows() { Ok(()) } else { self.lose_coordinator() }
    }

    fn lose_coordinator(&mut self) -> anyhow::Result<()> {
        self.make_leader(0, COORDINATOR)?;
        self.make_leader(1, HOLDER)?;
        let [_, volume, _] = groups::volumes(&self.scenario);
        let (snapshot, mut rng) = (format!("{volume}@lost"), StdRng::from_rng(&mut self.fault_rng));
        let (writer, mut rng) =
            self.perform(STEP_MAX, "a volume must be attached", async move {
                Ok((
                    attach(HOLDER..=HOLDER, &volume, Duration::from_secs(60), &mut rng).await?.1,
                    rng,
                ))
            })?;

        let control = self.scenario.control_machine();
        let (path, body) = (format!("/api/v1{PATH}"), groups::new_group(&self.scenario, "lost"));
        let call = async move { request(control, "POST", &path, &body).await.map(drop) };
        self.spawn(self.scenario.client_machine(), Box::pin(call))?;
        self.run_until(STEP_MAX, "a cut must take its snapshots", |world| {
            groups::pending(&world.records).iter().any(|(_, snapshot)| snapshot.creator().0 == 1)
        })?;
        // The control API would repeat the call, and the next cut would end the hold.
        let until = self.now.plus(HOLD_MAX + SECOND);
        self.machines[control - 1].paused_until = until;
        self.cut_power(COORDINATOR, until);

        self.perform(HOLD_MAX, "a hold must end without a message", async move {
            Ok(writer.write(0, vec![0; 512].into()).await?)
        })?;
        self.perform(SECOND, "an attach must end", async move {
            let attempts = attach(HOLDER..=HOLDER, &snapshot, ATTACH_TIME, &mut rng);
            let is_refused = timeout(ATTACH_TIME, attempts).await.is_err();
            ensure!(is_refused, "a client has attached the pending snapshot {snapshot}");
            Ok(())
        })?;
        self.machines[control - 1].paused_until = self.now;
        self.recover(until)
    }
}
