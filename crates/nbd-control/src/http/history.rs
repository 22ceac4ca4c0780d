//! Handlers for the history of the cluster and of volumes, and for the capacity.

use std::collections::BTreeMap;

use axum::Json;
use nbd_api::{Capacity, History, HistoryPoint, HistoryRange, RecentIo, RecentRequests, Timestamp};
use nbd_health::overview::Overview;
use nbd_model::ShardId;
use nbd_rpc::history::PERIODS;
use nbd_rpc::latency::Histogram;
use nbd_rpc::v1;

use super::events::require_any_node;
use super::input::{Params, Segments};
use super::volume_list;
use crate::service::problem::{ErrorResponse, require_any_shard};
use crate::service::scope::Scope;
use crate::service::state::{Api, now_ms};
use crate::service::volumes;

/// Nodes end their periods at different moments. By this time after a step, all have measured it.
const LAG_S: u64 = 6;

/// The number of volumes in [`Capacity::largest`].
const LARGEST: usize = 10;

/// Whose history is wanted.
#[derive(Debug, Clone, Copy)]
enum Subject<'a> {
    Cluster,
    Node(&'a str),
    Volume(ShardId, u64),
}

fn range(params: &Params) -> Result<HistoryRange, ErrorResponse> {
    let text = params.one("range").unwrap_or("hour");
    let range = HistoryRange::ALL.into_iter().find(|range| range.as_str() == text);
    range.ok_or_else(|| ErrorResponse::malformed("range", "must be hour, day or month"))
}

/// Show the history of the cluster
///
/// Returns requests, latencies, used space and resync traffic over time. Needs no majority.
#[utoipa::path(
    get, path = "/cluster/history", tag = "cluster", operation_id = "getHistory",
    params(
        ("range" = Option<HistoryRange>, Query, description = "Default: `hour`."),
        ("node" = Option<String>, Query, description = "Only this node, and the shards it led."),
    ),
    responses((status = 200, description = "The history.", body = History))
)]
pub(super) async fn cluster(api: Scope, params: Params) -> Result<Json<History>, ErrorResponse> {
    params.only(&["range", "node"], &[])?;
    let node = params.one("node").filter(|node| !node.is_empty());
    history(&api, range(&params)?, node.map_or(Subject::Cluster, Subject::Node)).await.map(Json)
}

/// Show the history of a volume
///
/// Returns requests and latencies over time. Each node samples its 10 busiest volumes, so a quiet
/// volume beside busy ones has gaps.
#[utoipa::path(
    get, path = "/volumes/{name}/history", tag = "volumes", operation_id = "getVolumeHistory",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("range" = Option<HistoryRange>, Query, description = "Default: `hour`."),
    ),
    responses((status = 200, description = "The history.", body = History))
)]
pub(super) async fn volume(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<History>, ErrorResponse> {
    params.only(&["range"], &[])?;
    let range = range(&params)?;
    let (shard, id) = volumes::id_of(&api, &name, api.deadline()).await?;
    let mut history = history(&api, range, Subject::Volume(shard, id)).await?;
    history.missing_nodes.retain(|_| api.caller.project.is_none());
    Ok(Json(history))
}

async fn history(
    api: &Api,
    range: HistoryRange,
    subject: Subject<'_>,
) -> Result<History, ErrorResponse> {
    let (period_s, steps) = PERIODS[range as usize];
    let step = u64::from(period_s);
    // A longer step is shown while it lasts.
    let measured_s = (now_ms() / 1000).saturating_sub(LAG_S + u64::from(PERIODS[0].0));
    let since_s = (measured_s / step + 1).saturating_sub(steps.into()) * step;
    let mut query = v1::ListSamplesRequest { period_s, since_s, ..Default::default() };
    match subject {
        Subject::Cluster => {}
        Subject::Node(node) => node.clone_into(&mut query.node),
        Subject::Volume(_, id) => query.volume = id,
    }
    let samples = api.cluster.samples(query).await;
    require_any_node(&samples)?;
    let by_start = samples.items.chunk_by(|a, b| a.start_s == b.start_s);
    let by_start = BTreeMap::from_iter(by_start.map(|samples| (samples[0].start_s, samples)));
    let point = |start_s: u64| {
        let time = Timestamp::from_second(start_s.cast_signed()).unwrap_or_default();
        let samples = by_start.get(&start_s).copied().unwrap_or_default();
        HistoryPoint { time, ..point(samples, subject) }
    };
    let points = (0..u64::from(steps)).map(|number| point(since_s + number * step)).collect();
    Ok(History { range, step_seconds: period_s, points, missing_nodes: samples.missing })
}

/// Adds up the samples that several nodes have of one step.
#[expect(clippy::cast_precision_loss, reason = "a rate needs few digits")]
fn point(samples: &[v1::Sample], subject: Subject<'_>) -> HistoryPoint {
    let Some(seconds) = samples.iter().map(|sample| sample.seconds.max(1)).max() else {
        return HistoryPoint::default();
    };
    let rate = |amount: u64| amount as f64 / f64::from(seconds);
    let requests = |latencies: Histogram, bytes| RecentRequests {
        per_second: rate(latencies.count()),
        bytes_per_second: rate(bytes),
        p50_us: latencies.percentile_us(50),
        p99_us: latencies.percentile_us(99),
    };
    let io = traffic(samples, subject).map(|sum| {
        let [reads, writes] = sum.latencies();
        RecentIo {
            reads: requests(reads, sum.read_bytes),
            writes: requests(writes, sum.write_bytes),
        }
    });
    if let Subject::Volume(..) = subject {
        return HistoryPoint { io, ..HistoryPoint::default() };
    }
    let mut shards = BTreeMap::<u32, u64>::new();
    for replica in samples.iter().flat_map(|sample| &sample.replicas) {
        let largest = shards.entry(replica.shard).or_default();
        *largest = replica.bytes.max(*largest);
    }
    let resynced = samples.iter().map(|sample| sample.resync_bytes).fold(0, u64::saturating_add);
    let used = Some(shards.into_values().fold(0, u64::saturating_add));
    HistoryPoint {
        io,
        used,
        resync_bytes_per_second: Some(rate(resynced)),
        ..HistoryPoint::default()
    }
}

/// Returns `None` if the samples do not tell. An outage must not look like an idle cluster.
fn traffic(samples: &[v1::Sample], subject: Subject<'_>) -> Option<v1::Traffic> {
    let has_leader = samples.iter().any(|sample| sample.has_led);
    let (parts, is_known): (Vec<_>, _) = match subject {
        Subject::Cluster => (samples.iter().map(|it| &it.traffic).collect(), has_leader),
        Subject::Node(_) => (samples.iter().map(|it| &it.traffic).collect(), true),
        Subject::Volume(shard, _) => {
            let replicas =
                samples.iter().flat_map(|it| &it.replicas).filter(|it| it.shard == shard.0);
            // Before a split, the volume was in another shard.
            let has_leader = replicas.map(|it| it.has_led).max().unwrap_or(has_leader);
            let parts =
                Vec::from_iter(samples.iter().flat_map(|it| &it.volumes).map(|it| &it.traffic));
            let was_idle = has_leader && samples.iter().all(|sample| !sample.has_more_volumes);
            let is_known = was_idle || !parts.is_empty();
            (parts, is_known)
        }
    };
    let mut sum = v1::Traffic::default();
    parts.into_iter().flatten().for_each(|part| sum.add(part));
    is_known.then_some(sum)
}

/// Show the capacity
///
/// Says what uses the disk of each node, how much the volumes may still grow, and when the first
/// disk is full.
#[utoipa::path(
    get, path = "/cluster/capacity", tag = "cluster", operation_id = "getCapacity",
    responses((status = 200, description = "The capacity.", body = Capacity))
)]
pub(super) async fn capacity(api: Scope, params: Params) -> Result<Json<Capacity>, ErrorResponse> {
    params.none()?;
    let (period_s, steps) = PERIODS[HistoryRange::Day as usize];
    let since_s = (now_ms() / 1000).saturating_sub(u64::from(period_s * steps));
    let largest = [("sort", "-allocated".to_owned()), ("limit", LARGEST.to_string())];
    let (overview, samples, largest) = tokio::join!(
        Overview::with_space(&api.cluster, api.list_deadline()),
        api.cluster.samples(v1::ListSamplesRequest { period_s, since_s, ..Default::default() }),
        volume_list::list(api.clone(), Params::new(largest.map(|(k, v)| (k.to_owned(), v)).into())),
    );
    require_any_shard(overview.shards.len(), &overview.missing())?;
    // A leader of an earlier release cannot sort by space.
    let mut largest = largest.map(|Json(page)| page.items).unwrap_or_default();
    largest.sort_by_key(|volume| std::cmp::Reverse(volume.allocated));
    Ok(Json(Capacity { largest, ..overview.capacity(&samples.items) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: Subject<'_> = Subject::Volume(ShardId(0), 1);

    fn sample(has_led: bool, writes: u64, shards: &[(u32, u64)]) -> v1::Sample {
        let traffic = v1::Traffic {
            writes: vec![0, 0, writes],
            write_bytes: writes << 12,
            ..Default::default()
        };
        let replicas =
            shards.iter().map(|&(shard, bytes)| v1::ShardBytes { shard, bytes, has_led });
        v1::Sample {
            seconds: 10,
            has_led,
            traffic: Some(traffic),
            replicas: replicas.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn requests_add_up_and_each_shard_counts_once() {
        let samples = [sample(true, 100, &[(0, 5), (1, 70)]), sample(true, 50, &[(0, 6), (1, 0)])];
        let HistoryPoint { io, used, .. } = point(&samples, Subject::Cluster);
        let expected = RecentRequests {
            per_second: 15.0,
            bytes_per_second: 61_440.0,
            p50_us: Some(3),
            p99_us: Some(4),
        };
        assert_eq!((io.unwrap().writes, used), (expected, Some(76)));
    }

    #[test]
    fn what_is_unknown_is_no_zero() {
        let (leaderless, idle) = ([sample(false, 0, &[(0, 5)])], [sample(true, 0, &[])]);
        assert_eq!(point(&[], Subject::Node("a")), HistoryPoint::default());
        assert_eq!(point(&leaderless, Subject::Cluster).io, None);
        assert_eq!(point(&leaderless, Subject::Node("a")).io, Some(RecentIo::default()));
        assert_eq!(point(&idle, VOLUME).io, Some(RecentIo::default()));
        let other_shard_leads = [sample(false, 0, &[(0, 5)]), sample(true, 9, &[(1, 5)])];
        assert_eq!(point(&other_shard_leads, VOLUME).io, None);
        let crowded = [v1::Sample { has_more_volumes: true, ..sample(true, 9, &[]) }];
        assert_eq!(point(&crowded, VOLUME).io, None);
    }
}
