//! The handler for `/events`.

use axum::Json;
use nbd_api::{Event, Events, Node, NodeState, Timestamp};
use nbd_health::cluster::history::Gathered;
use nbd_health::paging::cursor;
use nbd_model::EventKind;
use nbd_rpc::v1;
use serde::{Deserialize, Serialize};

use super::input::Params;
use crate::service::events::micros;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// The position of the last event on a page.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cursor {
    time_us: u64,
    id: u64,
}

fn time_of(event: &v1::Event) -> Timestamp {
    let micros = i64::try_from(event.time_us).ok();
    micros.and_then(|it| Timestamp::from_microsecond(it).ok()).unwrap_or(Timestamp::MAX)
}

fn view(event: v1::Event) -> Event {
    let time = time_of(&event);
    let v1::Event { time_us, id, kind, message, is_warning, node, shard, volume, user } = event;
    let [node, volume, user] = [node, volume, user].map(|it| Some(it).filter(|it| !it.is_empty()));
    let id = format!("{time_us:016x}{id:016x}");
    Event { id, time, kind, warning: is_warning, message, node, shard, volume, user }
}

/// Fails if no node answers. An empty result would wrongly suggest that nothing has happened.
pub(super) fn require_any_node<T>(gathered: &Gathered<T>) -> Result<(), ErrorResponse> {
    gathered.has_answer.then_some(()).ok_or_else(|| ErrorResponse::unavailable("no node answers"))
}

/// List events
///
/// Lists what has happened, newest first: failures and repairs, the planner's actions, backups, and
/// changes with their users. Needs no majority. A project gets only the events of its volumes.
#[utoipa::path(
    get, path = "/events", tag = "cluster", operation_id = "listEvents",
    params(
        ("since" = Option<Timestamp>, Query, description = "Only events from this time on."),
        ("volume" = Option<String>, Query, description = "Only events of volumes with this name."),
        ("node" = Option<String>, Query, description = "Only events about this node."),
        ("kind" = Option<Vec<String>>, Query, description =
            "Only events of this kind. Repeat to allow several."),
        ("warnings" = Option<bool>, Query, description = "Only warnings."),
        ("limit" = Option<u32>, Query, description = "Maximum events per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of events.", body = Events))
)]
pub(super) async fn list(api: Scope, params: Params) -> Result<Json<Events>, ErrorResponse> {
    params.only(&["since", "volume", "node", "warnings", "limit", "cursor"], &["kind"])?;
    let only_warnings = params.flag("warnings")?;
    let no_time = |_| ErrorResponse::malformed("since", "must be a time like 2026-01-31T12:00:00Z");
    let since = params.one("since").map(str::parse::<Timestamp>).transpose().map_err(no_time)?;
    let (limit, before) = (params.limit()?, params.cursor::<Cursor>()?.unwrap_or_default());
    let [volume, node] = ["volume", "node"].map(|it| params.one(it).unwrap_or_default().to_owned());
    let query = v1::ListEventsRequest {
        cluster: String::new(),
        since_us: since.map_or(0, micros),
        before_us: before.time_us,
        before_id: before.id,
        volume,
        volume_prefix: api.prefix(),
        node,
        kinds: params.all("kind").map(str::to_owned).collect(),
        only_warnings,
        // The further event shows whether there is a next page.
        limit: limit + 1,
    };
    let mut events = api.cluster.events(query).await;
    require_any_node(&events)?;
    let has_more = events.items.len() > limit as usize;
    events.items.truncate(limit as usize);
    let last = events.items.last().filter(|_| has_more);
    let next = last.map(|last| cursor(&Cursor { time_us: last.time_us, id: last.id }));
    // A node of an earlier release ignores this filter. The page is then shorter.
    events.items.retain(|event| event.is_warning || !only_warnings);
    Ok(Json(Events {
        next,
        items: events.items.into_iter().map(view).collect(),
        missing_nodes: if api.caller.project.is_some() { Vec::new() } else { events.missing },
    }))
}

/// Says since when each of the nodes is down, as far as the events tell.
pub(super) async fn add_down_times(api: &Api, nodes: &mut [Node]) {
    if !api.records_events || nodes.iter().all(|node| node.state == NodeState::Up) {
        return;
    }
    let kinds = ["node_down", "node_up", "node_started"].map(str::to_owned).into();
    let query = v1::ListEventsRequest { kinds, limit: 1000, ..Default::default() };
    // Waiting for the silent nodes once more would double the time of the response.
    let silent = nodes.iter().filter(|it| it.state == NodeState::Down).map(|it| it.node.clone());
    let events = api.cluster.events_without(query, &Vec::from_iter(silent)).await.items;
    for node in nodes.iter_mut().filter(|node| node.state == NodeState::Down) {
        let last = events.iter().find(|event| event.node == node.node);
        node.down_since =
            last.filter(|event| event.kind.parse() == Ok(EventKind::NodeDown)).map(time_of);
    }
}
