//! Handlers for `/activity`, `/shards/{shard}/activity` and `/cluster/activity`.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use nbd_api::{
    Activity, ClusterActivity, IoCounts, Page, RecentIo, RecentRequests, VolumeActivity,
};
use nbd_health::cluster::{CallError, Cluster, Route};
use nbd_health::overview::members;
use nbd_rpc::latency::Histogram;
use nbd_rpc::v1;

use super::input::{self, Params, Segments};
use crate::service::problem::{ErrorResponse, require_any_shard};
use crate::service::redirects::by_name;
use crate::service::scope::Scope;
use crate::service::state::Api;
use crate::service::views::{counts, recent, usage};
use crate::service::volumes::check_managed;

/// The number of volumes in [`ClusterActivity::busiest`].
const BUSIEST: u32 = 10;

/// Show a shard's I/O activity
///
/// The counters start with the leader's process. To get rates, compare two responses with the same
/// `origin`. `recent` has the rates and latency percentiles of the last 10 to 20 seconds.
#[utoipa::path(
    get, path = "/shards/{shard}/activity", tag = "shards", operation_id = "getActivity",
    params(("shard" = u32, Path, description = "The shard's number.")),
    responses((status = 200, description = "The shard's activity.", body = Activity))
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    Segments(shard): Segments<String>,
    params: Params,
) -> Result<Json<Activity>, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    Ok(Json(of_shard(api.cluster.clone(), shard.into(), api.cluster.deadline()).await?))
}

/// List the I/O activity of all shards
#[utoipa::path(
    get, path = "/activity", tag = "shards", operation_id = "listActivity",
    responses((status = 200, description = "The activity of each shard.", body = Page<Activity>))
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Page<Activity>>, ErrorResponse> {
    params.none()?;
    let time = api.list_deadline();
    let replies = api.cluster.ask_all(|cluster, route| of_shard(cluster, route, time));
    let (mut items, mut missing_shards) = (Vec::new(), Vec::new());
    for (shard, answer) in replies.await {
        match answer {
            Ok(activity) => items.push(activity),
            Err(CallError::Unavailable { .. }) => missing_shards.push(shard.0),
            Err(error) => return Err(error.into()),
        }
    }
    require_any_shard(items.len() + missing_shards.len(), &missing_shards)?;
    Ok(Json(Page { items, next: None, missing_shards }))
}

/// Show the cluster's I/O activity
///
/// Sums the activity of the reachable shards. The latency percentiles cover all their requests.
#[utoipa::path(
    get, path = "/cluster/activity", tag = "cluster", operation_id = "getClusterActivity",
    responses((status = 200, description = "The cluster's activity.", body = ClusterActivity))
)]
pub(super) async fn cluster(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<ClusterActivity>, ErrorResponse> {
    params.none()?;
    Ok(Json(of_cluster(&api, api.list_deadline()).await?))
}

/// The sum of all shards that answer within `time`.
pub(super) async fn of_cluster(
    api: &Api,
    time: Duration,
) -> Result<ClusterActivity, ErrorResponse> {
    let replies = api.cluster.ask_all(|cluster, route| {
        let request =
            v1::ActivityRequest { without_volumes: true, busiest: BUSIEST, ..Default::default() };
        async move { cluster.activity(route, time, request).await }
    });
    let (mut answers, mut missing_shards) = (Vec::new(), Vec::new());
    for (shard, answer) in replies.await {
        match answer {
            Ok(reply) => answers.push(reply),
            Err(CallError::Unavailable { .. }) => missing_shards.push(shard.0),
            Err(error) => return Err(error.into()),
        }
    }
    require_any_shard(answers.len() + missing_shards.len(), &missing_shards)?;
    Ok(sum(&answers, missing_shards))
}

/// The activity of one volume, in the form of a cluster's activity.
pub(super) async fn of_volume(api: &Scope, name: &str) -> Result<ClusterActivity, ErrorResponse> {
    check_managed(api, name)?;
    let request = v1::ActivityRequest { only_volume: name.to_owned(), ..Default::default() };
    let ask = |route| api.cluster.activity(route, api.list_deadline(), request.clone());
    let reply = by_name(api, name, ask).await?;
    // An earlier release lists all volumes. A volume without I/O is not listed.
    let volume = reply.volumes.into_iter().find(|volume| volume.name == name).unwrap_or_default();
    Ok(ClusterActivity {
        origin: origin(reply.incarnation),
        total: counts(volume.counts.unwrap_or_default()),
        recent: recent(reply.recent_ms, volume.recent.as_ref()),
        missing_shards: Vec::new(),
        busiest: Vec::new(),
    })
}

async fn of_shard(cluster: Cluster, route: Route, time: Duration) -> Result<Activity, CallError> {
    let shard = route.shard;
    let reply = cluster.activity(route, time, v1::ActivityRequest::default()).await?;
    let status = cluster.shard(shard, time).await?;
    let live = members(&status).filter(|member| member.active);
    Ok(Activity {
        shard: shard.0,
        origin: origin(reply.incarnation),
        lag: live.map(|member| member.lag).max().unwrap_or(0),
        total: counts(reply.total.unwrap_or_default()),
        recent: recent(reply.recent_ms, reply.recent.as_ref()),
        volumes: volumes(&reply).collect(),
    })
}

fn volumes(reply: &v1::ActivityReply) -> impl Iterator<Item = VolumeActivity> {
    reply.volumes.iter().map(|volume| VolumeActivity {
        name: volume.name.clone(),
        counts: counts(volume.counts.unwrap_or_default()),
        sessions: volume.sessions,
        recent: recent(reply.recent_ms, volume.recent.as_ref()),
        snapshots: usage(volume.snapshots),
    })
}

fn origin(incarnation: u64) -> String {
    format!("{incarnation:016x}")
}

/// Adds up the replies of several shards.
fn sum(replies: &[v1::ActivityReply], missing_shards: Vec<u32>) -> ClusterActivity {
    let (mut total, mut incarnations) = (IoCounts::default(), 0_u64);
    let (mut reads, mut writes) = (RequestSum::default(), RequestSum::default());
    for reply in replies {
        // One node can lead several shards, so equal incarnations must not cancel out.
        incarnations = incarnations.wrapping_mul(31).wrapping_add(reply.incarnation);
        total.add(&counts(reply.total.unwrap_or_default()));
        let (Some(io), Some(rates)) =
            (&reply.recent, recent(reply.recent_ms, reply.recent.as_ref()))
        else {
            continue;
        };
        reads.add(&rates.reads, io.reads.as_ref());
        writes.add(&rates.writes, io.writes.as_ref());
    }
    // A sum without the shards of an earlier release would look complete.
    let is_complete = replies.iter().all(|reply| reply.recent_ms > 0);
    let recent = is_complete.then(|| RecentIo { reads: reads.finish(), writes: writes.finish() });
    let rate = |it: &VolumeActivity| {
        it.recent.map_or(0.0, |it| it.reads.per_second + it.writes.per_second)
    };
    let mut busiest = Vec::from_iter(replies.iter().flat_map(volumes).filter(|it| rate(it) > 0.0));
    busiest.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
    busiest.truncate(BUSIEST as usize);
    ClusterActivity { origin: origin(incarnations), total, recent, missing_shards, busiest }
}

/// The recent reads or writes of several shards.
#[derive(Debug, Default)]
struct RequestSum {
    per_second: f64,
    bytes_per_second: f64,
    latencies: Histogram,
}

impl RequestSum {
    fn add(&mut self, rates: &RecentRequests, requests: Option<&v1::RecentRequests>) {
        self.per_second += rates.per_second;
        self.bytes_per_second += rates.bytes_per_second;
        self.latencies.add(requests.map_or(&[], |requests| &requests.buckets));
    }

    fn finish(self) -> RecentRequests {
        let Self { per_second, bytes_per_second, latencies } = self;
        let [p50_us, p99_us] = [50, 99].map(|percent| latencies.percentile_us(percent));
        RecentRequests { per_second, bytes_per_second, p50_us, p99_us }
    }
}

#[cfg(test)]
mod tests {
    use nbd_rpc::latency::bucket;

    use super::*;

    fn reply(writes: u64, latency_us: u64, recent_ms: u64) -> v1::ActivityReply {
        let mut histogram = Histogram::default();
        histogram.0[bucket(latency_us * 1000)] = writes;
        let summary = histogram.summary(writes * 4096);
        let requests = v1::RecentRequests { buckets: histogram.0.to_vec(), ..summary };
        v1::ActivityReply {
            incarnation: 7,
            total: Some(v1::IoCounts { writes, ..Default::default() }),
            recent: Some(v1::RecentIo { reads: None, writes: Some(requests) }),
            recent_ms,
            ..Default::default()
        }
    }

    #[test]
    fn percentiles_of_the_cluster_come_from_all_requests() {
        let sum = sum(&[reply(980, 100, 10_000), reply(20, 50_000, 20_000)], Vec::new());
        let RecentIo { reads, writes } = sum.recent.unwrap();
        assert_eq!((sum.total.writes, reads), (1000, RecentRequests::default()));
        assert_eq!((writes.per_second, writes.bytes_per_second), (99.0, 99.0 * 4096.0));
        assert!((64..128).contains(&writes.p50_us.unwrap()), "{writes:?}");
        assert!((32_768..65_536).contains(&writes.p99_us.unwrap()), "{writes:?}");
    }

    #[test]
    fn a_leader_of_an_earlier_release_leaves_the_rates_unknown() {
        let earlier = v1::ActivityReply { recent: None, ..reply(5, 100, 0) };
        let sum = sum(&[reply(10, 100, 10_000), earlier], Vec::new());
        assert_eq!((sum.total.writes, sum.recent), (15, None));
    }
}
