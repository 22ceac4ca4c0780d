//! Fetches the content of the pages that show the cluster.

use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Json};
use nbd_api::{ClusterAddresses, History, NodeState, Page, ProblemType, Session, Shard, Snapshot};
use nbd_console::history_pages::EVENT_ROWS;
use nbd_console::pages::{
    ClientsPage, DETAILED_SHARDS_MAX, NodesPage, OperationsPage, ShardsPage, SnapshotGroupPage,
    StartPage, VolumePage, VolumeQuery, VolumesPage,
};
use nbd_console::upkeep_pages::{NotificationsPage, OperationPage, ProjectsPage};
use nbd_console::{Frame, PAGE_ROWS, QUICK_REFRESH, REFRESH_HEADER, link};
use nbd_health::overview::Overview;
use nbd_model::ShardId;
use nbd_model::limits::SNAPSHOTS_PER_VOLUME_MAX;
use nbd_tls::Mode;

use super::common::{Answer, html, survey, with_health};
use super::history_pages::latest_events;
use super::values::{params, required};
use crate::background::Context;
use crate::http::browser::host_of;
use crate::http::input::{Params, Segments};
use crate::http::problem::status_and_title;
use crate::http::{
    activity, history, nodes, operations, projects, receivers, sessions, snapshots, summary,
    volume_list, volumes,
};
use crate::limits::OVERVIEW_DEADLINE;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::snapshot_groups;

/// Never fails, because this page explains outages. Its cost does not depend on the number of
/// volumes.
pub(super) async fn start(
    api: Context,
    Extension(frame): Extension<Frame>,
    headers: HeaderMap,
) -> Response {
    if api.caller.project.is_some() {
        return Redirect::to(link::VOLUMES).into_response();
    }
    let time = api.list_deadline().min(OVERVIEW_DEADLINE);
    let (overview, activity, history, events) = tokio::join!(
        survey(&api),
        activity::of_cluster(&api, time),
        last_hour(&headers, history::cluster(api.scope(), params(&[]))),
        latest_events(&api, &[], PAGE_ROWS),
    );
    let nodes = nodes::page(&api, &overview).await.items;
    let frame = with_health(frame, &api, &overview);
    html(&StartPage {
        frame,
        cluster: summary::view(&api, &overview),
        health: overview.health(),
        shards: answering(&overview),
        nodes,
        operations: overview.running(),
        events,
        activity: activity.ok(),
        history,
        plan: overview.plan,
    })
}

/// The history for the small charts. The page has a use without it.
async fn last_hour(
    headers: &HeaderMap,
    history: impl Future<Output = Result<Json<History>, ErrorResponse>>,
) -> Option<History> {
    if headers.get(REFRESH_HEADER).is_some_and(|value| value == QUICK_REFRESH) {
        return None;
    }
    Some(history.await.ok()?.0)
}

pub(super) async fn volumes(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let [prefix, contains, label, sort, cursor] = ["prefix", "contains", "label", "sort", "cursor"]
        .map(|name| given.one(name).unwrap_or_default());
    // The form sends `q`. Bookmarks may have the name of the API's parameter.
    let contains = given.one("q").unwrap_or(contains);
    let limit = PAGE_ROWS.to_string();
    let filters = [
        ("prefix", prefix),
        ("contains", contains),
        ("label", label),
        ("sort", sort),
        ("cursor", cursor),
    ];
    let asked = params(&[&filters[..], &[("limit", &limit)]].concat());
    let (overview, listed) = tokio::join!(survey(&api), volume_list::list(api.scope(), asked));
    let frame = with_health(frame, &api, &overview);
    let volumes = match listed {
        Ok(Json(page)) => Ok(page),
        // The search form stays on the page, so that the user can correct it.
        Err(failure) if failure.problem().kind != ProblemType::Unavailable => {
            Err(failure.problem().clone())
        }
        Err(failure) => return Err(failure),
    };
    let status = volumes.as_ref().err().map(|problem| status_and_title(problem.kind).0);
    let [prefix, contains, label, sort, cursor] =
        [prefix, contains, label, sort, cursor].map(str::to_owned);
    let page = VolumesPage {
        frame,
        query: VolumeQuery { prefix, contains, label, sort, cursor },
        volumes,
    };
    Ok((status.unwrap_or_default(), html(&page)).into_response())
}

pub(super) async fn volume(
    api: Context,
    headers: HeaderMap,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let name = required(&given, "name")?;
    let own = [("volume", name)];
    let (overview, details, sessions, activity, history, events) = tokio::join!(
        survey(&api),
        volumes::get(api.scope(), Segments(name.to_owned()), params(&[])),
        sessions(&api, name, ""),
        activity::of_volume(&api, name),
        last_hour(&headers, history::volume(api.scope(), Segments(name.to_owned()), params(&[]))),
        latest_events(&api, &own, EVENT_ROWS),
    );
    let details = match (details, name.rsplit_once('@')) {
        // Lists of sessions link to the export name, which may name a snapshot.
        (Err(failure), Some((volume, _))) if failure.is_not_found() => {
            return Ok(Redirect::to(&link::volume(volume)).into_response());
        }
        (details, _) => details?.0,
    };
    let frame = with_health(frame, &api, &overview);
    let has_snapshots = details.snapshots.count > 0;
    Ok(html(&VolumePage {
        nbd: nbd_addresses(&api, &overview, &frame),
        shard: overview.shard(ShardId(details.volume.shard)).and_then(Result::ok),
        events,
        frame,
        details,
        sessions: sessions?,
        snapshots: if has_snapshots { snapshots(&api, name).await? } else { Vec::new() },
        shows_all_snapshots: given.one("snapshots") == Some("all"),
        activity: activity.ok(),
        history,
        plan: None,
    }))
}

pub(super) async fn snapshot_group(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let id = required(&given, "id")?;
    let (overview, group) = tokio::join!(survey(&api), snapshot_groups::find(&api, id));
    Ok(html(&SnapshotGroupPage { frame: with_health(frame, &api, &overview), group: group? }))
}

/// Where clients attach: at the load balancers that run, or else at a node.
fn nbd_addresses(api: &Scope, overview: &Overview, frame: &Frame) -> String {
    let host = frame.server.as_deref().and_then(host_of);
    let ClusterAddresses { mut nbd, mut requires_tls, .. } =
        overview.client_addresses(host.as_deref());
    if let Some(node) = api.cluster.config().nodes().first().filter(|_| nbd.is_empty()) {
        nbd.push(node.addresses.nbd.to_string());
        requires_tls = api.tls.as_ref().is_some_and(|tls| tls.policy().clients == Mode::Require);
    }
    format!("{}{}", if requires_tls { "nbds://" } else { "" }, nbd.join(","))
}

pub(super) async fn clients(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let [volume, cursor] =
        ["volume", "cursor"].map(|name| given.one(name).unwrap_or_default().to_owned());
    let (overview, sessions) = tokio::join!(survey(&api), sessions(&api, &volume, &cursor));
    let frame = with_health(frame, &api, &overview);
    Ok(html(&ClientsPage { frame, volume, cursor, sessions: sessions? }))
}

pub(super) async fn shards(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let mut overview = survey(&api).await;
    let frame = with_health(frame, &api, &overview);
    if let Some(only) = given.shard(&api.cluster.shards())? {
        overview.shards.retain(|shard, _| *shard == only);
    }
    let is_compact = overview.shards.len() > DETAILED_SHARDS_MAX;
    let pages = overview.shards.len().div_ceil(PAGE_ROWS).max(1);
    let page = given.one("page").unwrap_or("0").parse().ok().filter(|page| *page < pages);
    let page: usize = page.ok_or_else(|| ErrorResponse::not_found("there is no such page"))?;
    overview.shards = overview.shards.into_iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).collect();
    let (health, shards) = (overview.health().shards, answering(&overview));
    Ok(html(&ShardsPage { frame, page, has_more: page + 1 < pages, is_compact, health, shards }))
}

pub(super) async fn nodes(api: Context, Extension(frame): Extension<Frame>) -> Response {
    let overview = survey(&api).await;
    let (mut frame, nodes) =
        (with_health(frame, &api, &overview), nodes::page(&api, &overview).await);
    // An operator may stop all cordoned nodes, so they are checked together.
    let cordoned = nodes.items.iter().filter(|it| it.cordoned && it.state == NodeState::Up);
    let stop = overview.check_stop(&cordoned.map(|it| it.node.as_str()).collect());
    // A green notice would read as a permission to stop the node.
    frame.notice.take_if(|_| stop.blockers.iter().any(|blocker| blocker.hosted));
    html(&NodesPage { frame, nodes, stop, balancers: overview.balancers(), plan: overview.plan })
}

pub(super) async fn operations(api: Context, Extension(frame): Extension<Frame>) -> Answer {
    let listed = operations::list(api.scope(), params(&[("backups", "true")]));
    let (overview, listed) = tokio::join!(survey(&api), listed);
    let frame = with_health(frame, &api, &overview);
    Ok(html(&OperationsPage { frame, operations: listed?.0 }))
}

pub(super) async fn operation(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let id = Segments(required(&given, "id")?.to_owned());
    let found = operations::get(api.scope(), id, params(&[]));
    let (overview, found) = tokio::join!(survey(&api), found);
    let frame = with_health(frame, &api, &overview);
    let volume = given.one("volume").unwrap_or_default().to_owned();
    Ok(html(&OperationPage { frame, operation: found?.0, volume }))
}

pub(super) async fn notifications(api: Context, Extension(frame): Extension<Frame>) -> Answer {
    let (overview, listed) = tokio::join!(survey(&api), receivers::list(api.clone(), params(&[])));
    let frame = with_health(frame, &api, &overview);
    Ok(html(&NotificationsPage { frame, receivers: listed?.0 }))
}

pub(super) async fn projects(api: Context, Extension(frame): Extension<Frame>) -> Answer {
    let (overview, listed) = tokio::join!(survey(&api), projects::list(api.scope(), params(&[])));
    let frame = with_health(frame, &api, &overview);
    Ok(html(&ProjectsPage { frame, projects: listed?.0 }))
}

/// One page of sessions. An empty `volume` selects all volumes.
async fn sessions(api: &Scope, volume: &str, cursor: &str) -> Result<Page<Session>, ErrorResponse> {
    let limit = PAGE_ROWS.to_string();
    let asked = params(&[("volume", volume), ("cursor", cursor), ("limit", &limit)]);
    Ok(sessions::list(api.clone(), asked).await?.0)
}

async fn snapshots(api: &Scope, volume: &str) -> Result<Vec<Snapshot>, ErrorResponse> {
    let all = params(&[("limit", &SNAPSHOTS_PER_VOLUME_MAX.to_string())]);
    let (api, volume) = (api.clone(), Segments(volume.to_owned()));
    Ok(snapshots::list_of_volume(api, volume, all).await?.0.items)
}

fn answering(overview: &Overview) -> Vec<Shard> {
    overview.shards.keys().filter_map(|shard| overview.shard(*shard)?.ok()).collect()
}
