//! Fetches the content of the pages in [`nbd_console::history_pages`].

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use nbd_api::{Event, History};
use nbd_console::history_pages::{
    CapacityPage, DeletedPage, EVENT_ROWS, EventView, EventsPage, HistoryPage, MARKED_KINDS,
    NodePage,
};
use nbd_console::{Frame, PAGE_ROWS};

use super::common::{Answer, html, keep_deleted_seconds, survey, with_health};
use super::values::params;
use crate::background::Context;
use crate::http::input::{Params, Segments};
use crate::http::{activity, events, history, naming, nodes, tls};
use crate::limits::OVERVIEW_DEADLINE;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// Charts mark at most this many events, the newest ones.
const MARKS_MAX: usize = 500;

/// The history links to this many nodes. The page of each node links to its history.
const LINKED_NODES_MAX: usize = 24;

/// The events that accompany a page. The page has a use without them.
pub(super) async fn latest_events(
    api: &Scope,
    filters: &[(&str, &str)],
    limit: usize,
) -> Vec<Event> {
    let limit = limit.to_string();
    let asked = params(&[filters, &[("limit", &limit)]].concat());
    events::list(api.clone(), asked).await.map(|it| it.0.items).unwrap_or_default()
}

fn text(given: &Params, name: &str) -> String {
    given.one(name).unwrap_or_default().to_owned()
}

pub(super) async fn history(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let (node, range) = (text(&given, "node"), text(&given, "range"));
    let history = history::cluster(api.scope(), params(&[("range", &range), ("node", &node)]));
    let mut filters = Vec::from(MARKED_KINDS.map(|kind| ("kind", kind)));
    filters.push(("node", &node));
    let page = charts(&api, frame, history, &filters).await?;
    Ok(html(&HistoryPage { node, ..page }))
}

pub(super) async fn volume_history(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let (volume, range) = (text(&given, "name"), text(&given, "range"));
    let history =
        history::volume(api.scope(), Segments(volume.clone()), params(&[("range", &range)]));
    let page = charts(&api, frame, history, &[("volume", &volume)]).await?;
    Ok(html(&HistoryPage { volume, ..page }))
}

/// The page of a history, without the name of its subject. `marked` selects the events.
async fn charts(
    api: &Context,
    frame: Frame,
    history: impl Future<Output = Result<Json<History>, ErrorResponse>>,
    marked: &[(&str, &str)],
) -> Result<HistoryPage, ErrorResponse> {
    let activity = activity::of_cluster(api, OVERVIEW_DEADLINE);
    let (overview, history, mut events, activity) =
        tokio::join!(survey(api), history, latest_events(api, marked, MARKS_MAX), activity);
    let Json(history) = history?;
    events.retain(|event| history.points.first().is_some_and(|first| event.time >= first.time));
    let busiest = activity.into_iter().flat_map(|it| it.busiest).map(|volume| volume.name);
    Ok(HistoryPage {
        frame: with_health(frame, api, &overview),
        node: String::new(),
        volume: String::new(),
        history,
        events,
        nodes: overview.nodes.into_keys().take(LINKED_NODES_MAX).collect(),
        // Snapshots have no page of their own.
        busiest: busiest.filter(|name| !name.contains('@')).collect(),
    })
}

pub(super) async fn events(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let [volume, node, cursor] = ["volume", "node", "cursor"].map(|name| text(&given, name));
    let view = EventView::parse(&text(&given, "show"))
        .ok_or_else(|| ErrorResponse::malformed("show", "must be all or warnings"))?;
    let (limit, warnings) = (PAGE_ROWS.to_string(), (view == EventView::Warnings).to_string());
    let asked = params(&[
        ("volume", &volume),
        ("node", &node),
        ("warnings", &warnings),
        ("cursor", &cursor),
        ("limit", &limit),
    ]);
    let (overview, events) = tokio::join!(survey(&api), events::list(api.scope(), asked));
    let frame = with_health(frame, &api, &overview);
    Ok(html(&EventsPage { frame, volume, node, cursor, view, events: events?.0 }))
}

pub(super) async fn capacity(api: Context, Extension(frame): Extension<Frame>) -> Answer {
    let (overview, capacity) =
        tokio::join!(survey(&api), history::capacity(api.scope(), params(&[])));
    let (frame, keep_deleted_seconds) =
        (with_health(frame, &api, &overview), keep_deleted_seconds(&api));
    Ok(html(&CapacityPage { frame, capacity: capacity?.0, keep_deleted_seconds }))
}

pub(super) async fn deleted(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let (cursor, limit) = (text(&given, "cursor"), PAGE_ROWS.to_string());
    let listed =
        naming::list_deleted(api.scope(), params(&[("cursor", &cursor), ("limit", &limit)]));
    let (overview, listed) = tokio::join!(survey(&api), listed);
    let (frame, keep_deleted_seconds) =
        (with_health(frame, &api, &overview), keep_deleted_seconds(&api).unwrap_or(0));
    Ok(html(&DeletedPage { frame, cursor, volumes: listed?.0, keep_deleted_seconds }))
}

pub(super) async fn node(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let name = text(&given, "node");
    let diagnostics =
        nodes::diagnostics(State(Arc::clone(&api)), Segments(name.clone()), params(&[]));
    let own = [("node", name.as_str())];
    let (overview, diagnostics, events) =
        tokio::join!(survey(&api), diagnostics, latest_events(&api, &own, EVENT_ROWS));
    let node = nodes::page(&api, &overview).await.items.into_iter().find(|it| it.node == name);
    let mut warnings = overview.health().warnings;
    warnings.retain(|warning| warning.node.iter().chain(&warning.peer).any(|it| *it == name));
    let processes = tls::processes(&overview, None).processes;
    Ok(html(&NodePage {
        frame: with_health(frame, &api, &overview),
        node: node.ok_or_else(|| nodes::unknown(&name))?,
        warnings,
        diagnostics: diagnostics.ok().map(|Json(diagnostics)| diagnostics),
        tls: processes.into_iter().find(|it| it.name == name).and_then(|it| it.tls),
        events,
    }))
}
