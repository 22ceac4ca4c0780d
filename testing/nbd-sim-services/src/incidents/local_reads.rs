//! Incidents with a single writer that reads from the follower on its machine.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use nbd_client::Connection;
use nbd_sim::time::SECOND;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{POLL_INTERVAL, STEP_MAX};
use crate::http::Api;
use crate::single_writer::{self, EXPORT, Requests, VOLUME};
use crate::world::World;

const LEADER: usize = 1;
const FOLLOWER: usize = 2;

/// A resync of this much data takes 2 s.
const OTHER_MEBIBYTES: u64 = 8;

/// No replica accepts more entries while its log hangs.
const QUEUED_ENTRIES_MAX: usize = 128;

/// Longer than a read lease, and than the delay of a report of local reads.
const SETTLING: Duration = Duration::from_millis(300);

impl World {
    /// The follower falls behind the leader, and then gets ahead of it. A reader at the leader
    /// shows what is current. At last, neither the writer nor its follower learns of a fence.
    pub(crate) fn disturb_local_reads(&mut self) -> anyhow::Result<()> {
        let (api, stop) = (Api::new(&self.scenario), CancellationToken::new());
        let writer = self.begin_local_reads()?;
        let reader = self.attach_at(LEADER, &format!("{VOLUME}@ro"))?;
        for _ in 0..3 {
            self.keep_sending(&writer, Requests::All, stop.clone())?;
            self.keep_sending(&reader, Requests::Reads, stop.clone())?;
        }
        for node in [FOLLOWER, LEADER] {
            self.machines[node - 1].log_hangs = true;
            self.run_for(SECOND * 3 / 4)?;
            self.machines[node - 1].log_hangs = false;
            self.await_local_reads()?;
        }
        stop.cancel();
        self.run_for(SECOND / 2)?;
        self.network.hold(LEADER, FOLLOWER, true);
        self.perform(STEP_MAX, "a fence must be answered", async move {
            api.call("POST", &format!("/volumes/{VOLUME}/fence"), Value::Null).await?;
            let read = timeout(SETTLING, writer.read(0, 512)).await;
            ensure!(!matches!(read, Ok(Ok(_))), "a fenced writer still reads");
            Ok(())
        })?;
        self.network.hold(LEADER, FOLLOWER, false);
        Ok(())
    }

    /// The follower misses the writes to another volume. Only its resync keeps it from answering.
    pub(crate) fn read_during_resync(&mut self) -> anyhow::Result<()> {
        let api = Api::new(&self.scenario);
        self.begin_local_reads()?;
        let volume = json!({"name": "other", "size": OTHER_MEBIBYTES << 20});
        self.perform(STEP_MAX, "a volume must be created", api.call("POST", "/volumes", volume))?;
        let other = self.attach_at(LEADER, "other")?;
        self.await_local_reads()?;
        self.machines[FOLLOWER - 1].log_hangs = true;
        // The end of this session would make all reads depend on a later entry.
        let _other = self.perform(3 * STEP_MAX, "the log must be overwritten", async move {
            // The follower queues the first entries for its disk.
            for _ in 0..QUEUED_ENTRIES_MAX {
                other.write(0, Bytes::from(vec![0x5a; 512])).await?;
            }
            for mebibyte in (0..OTHER_MEBIBYTES).cycle().take(48) {
                other.write(mebibyte << 20, Bytes::from(vec![0x5a; 1 << 20])).await?;
            }
            Ok(other)
        })?;
        self.machines[FOLLOWER - 1].log_hangs = false;
        self.perform(STEP_MAX, "the follower must begin a resync", async move {
            while !is_in_resync(api).await? {}
            sleep(SETTLING).await;
            let before = local_reads(api).await?;
            sleep(SETTLING).await;
            let has_served = local_reads(api).await? > before && is_in_resync(api).await?;
            ensure!(!has_served, "a follower has answered reads during its resync");
            Ok(())
        })?;
        self.await_local_reads()
    }

    /// Attaches the writer, which then reads until the work ends.
    fn begin_local_reads(&mut self) -> anyhow::Result<Connection> {
        let creation = single_writer::create_volume(Arc::clone(&self.records));
        self.perform(STEP_MAX, "a volume must be created", creation)?;
        self.make_leader(0, LEADER)?;
        let writer = self.attach_at(FOLLOWER, EXPORT)?;
        self.keep_sending(&writer, Requests::Reads, self.records.work_ended.clone())?;
        self.await_local_reads()?;
        Ok(writer)
    }

    fn keep_sending(
        &mut self,
        connection: &Connection,
        requests: Requests,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let (records, rng) = (Arc::clone(&self.records), StdRng::from_rng(&mut self.fault_rng));
        let program = single_writer::send(records, connection.clone(), requests, stop, rng);
        self.spawn(self.scenario.client_machine(), Box::pin(program))
    }

    fn await_local_reads(&mut self) -> anyhow::Result<()> {
        let api = Api::new(&self.scenario);
        self.perform(STEP_MAX, "the follower must answer reads", async move {
            let wanted = local_reads(api).await? + 20;
            while local_reads(api).await? < wanted {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }
}

async fn local_reads(api: Api) -> anyhow::Result<u64> {
    let page = api.get("/sessions").await?;
    let sessions = page["items"].as_array().context("the list of sessions has no items")?;
    Ok(sessions.iter().filter_map(|it| it["attachment"]["local_reads"].as_u64()).sum())
}

async fn is_in_resync(api: Api) -> anyhow::Result<bool> {
    Ok(api.members(0).await?.iter().any(|member| member.resync.is_some()))
}
