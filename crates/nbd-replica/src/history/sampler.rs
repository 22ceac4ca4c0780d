//! Takes a sample every 10 s, from the counters that the attachments keep anyway.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::NodeName;
use nbd_replica_core::group::clock;
use nbd_replica_core::group::recent::{self, PERIOD_NS, RecentTotals};
use nbd_replica_core::group::throttle::Throttle;
use nbd_rpc::history::PERIODS;
use nbd_rpc::v1;
use nbd_rpc::v1::history_record::Content;
use tokio::time::{Instant, sleep, timeout};

use super::{History, now_us};
use crate::registry::Replicas;
use crate::usage::UsageMeter;

/// Requests that were answered at the end of a period may still be counting themselves.
const GRACE: Duration = Duration::from_millis(50);

/// The sizes of the replicas need the disk. If it hangs, the last sizes stand.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

const PERIOD_S: u32 = PERIODS[0].0;
const _: () = assert!(PERIOD_S as u64 * 1_000_000_000 == PERIOD_NS);

pub(crate) struct Sampler {
    pub(crate) history: History,
    pub(crate) node: NodeName,
    pub(crate) replicas: Replicas,
    pub(crate) meter: UsageMeter,
    /// All resyncs of the node pass it.
    pub(crate) resyncs: Arc<Throttle>,
}

fn traffic(RecentTotals { reads, writes }: &RecentTotals) -> v1::Traffic {
    v1::Traffic::of((&reads.latencies, reads.bytes), (&writes.latencies, writes.bytes))
}

impl Sampler {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let (started, mut resynced, mut sizes) = (Instant::now(), 0, Vec::new());
        let mut measurement = None;
        loop {
            sleep(Duration::from_nanos(PERIOD_NS - clock::now().0 % PERIOD_NS) + GRACE).await;
            let mut sample = self.last_period(started.elapsed());
            let total = self.resyncs.taken();
            sample.resync_bytes = total - std::mem::replace(&mut resynced, total);
            // A late measurement continues, so a hung disk holds only one thread.
            let measure = || Box::pin(async { self.meter.measure(&self.replicas.all()).await });
            if let Ok(usage) =
                timeout(MEASURE_TIMEOUT, measurement.get_or_insert_with(measure)).await
            {
                (sizes, measurement) = (usage.map_or(sizes, |usage| usage.replicas), None);
            }
            for replica in &mut sample.replicas {
                let size = sizes.iter().find(|(shard, _)| shard.0 == replica.shard);
                replica.bytes = size.map_or(0, |(_, bytes)| *bytes);
            }
            self.history.with_state(|state| state.add_own(Content::Measured(sample)));
        }
    }

    /// The traffic of the period that has just ended.
    fn last_period(&self, uptime: Duration) -> v1::Sample {
        let (now, period_s) = (clock::now(), u64::from(PERIOD_S));
        // The periods follow the time since boot, so each counts where its middle lies.
        let middle_us = now_us().saturating_sub((now.0 % PERIOD_NS + PERIOD_NS / 2) / 1000);
        let mut sample = v1::Sample {
            node: self.node.to_string(),
            period_s: PERIOD_S,
            start_s: middle_us / 1_000_000 / period_s * period_s,
            seconds: u32::try_from(uptime.as_secs()).unwrap_or(u32::MAX).clamp(1, PERIOD_S),
            ..v1::Sample::default()
        };
        for replica in self.replicas.all() {
            let last = replica.hosted.attached.of_period(recent::period(now).saturating_sub(1));
            let has_led = replica.group.route().borrow().serving || !last.volumes.is_empty();
            sample.has_led |= has_led;
            sample.replicas.push(v1::ShardBytes {
                shard: replica.group.shard().0,
                bytes: 0,
                has_led,
            });
            sample.traffic.get_or_insert_default().add(&traffic(&last.total));
            sample.volumes.extend(last.volumes.iter().map(|(volume, totals)| v1::VolumeTraffic {
                volume: volume.0,
                traffic: Some(traffic(totals)),
            }));
        }
        sample.keep_busiest();
        sample
    }
}
