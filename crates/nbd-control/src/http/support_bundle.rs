//! The handler for `/cluster/support-bundle`. `nbdctl support-bundle` collects the same files
//! itself, so that it also works with an earlier or a hanging control API.

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use nbd_api::text::visible;
use nbd_api::{NodeDiagnostics, ProblemType, Timestamp};
use nbd_health::cluster::fan_out;
use serde::Serialize;

use super::input::{Params, Segments};
use super::{
    events, nodes, operations, placement, sessions, shards, summary, upgrade, volume_list,
};
use crate::background::Context;
use crate::limits::PAGE_MAX;
use crate::service::problem::ErrorResponse;

/// The directory in the archive that holds all files.
const ROOT: &str = "support-bundle";

/// Builds the tar archive of a support bundle from the paths and contents of its files.
///
/// # Errors
/// A path is too long.
pub fn archive<'a>(
    files: impl Iterator<Item = (&'a str, &'a str)>,
    now: Timestamp,
) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().try_into().unwrap_or_default());
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, format!("{ROOT}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()
}

#[derive(Default)]
struct Bundle {
    files: Vec<(String, String)>,
    missing: String,
}

impl Bundle {
    fn take<T>(&mut self, path: &str, part: Result<Json<T>, ErrorResponse>) -> Option<T> {
        let failed = |error: &ErrorResponse| {
            self.missing += &format!("{path}: {}\n", error.problem().detail)
        };
        part.inspect_err(failed).ok().map(|Json(part)| part)
    }

    fn add<T: Serialize>(&mut self, path: &str, part: Result<Json<T>, ErrorResponse>) {
        let text = self.take(path, part).and_then(|it| serde_json::to_string_pretty(&it).ok());
        self.files.extend(text.map(|text| (path.to_owned(), text + "\n")));
    }
}

/// Download a support bundle
///
/// Returns a tar archive with the cluster's state, and the settings, metrics and log lines of each
/// node. Lists have their first 1000 items. It has no volume data and no tokens. Needs no majority.
#[utoipa::path(
    get, path = "/cluster/support-bundle", tag = "cluster", operation_id = "getSupportBundle",
    responses((status = 200, description = "The archive.", body = String,
        content_type = "application/x-tar"))
)]
pub(super) async fn get(api: Context, params: Params) -> Result<Response, ErrorResponse> {
    params.none()?;
    let (state, none) = (|| State(Arc::clone(&api)), || Params::new(Vec::new()));
    let long = || Params::new(vec![("limit".to_owned(), PAGE_MAX.to_string())]);
    let with_backups = Params::new(vec![("backups".to_owned(), true.to_string())]);
    let names = Vec::from_iter(api.cluster.config().nodes().iter().map(|it| it.name.to_string()));
    let of_node = |name| nodes::diagnostics(state(), Segments(name), none());
    let parts = tokio::join!(
        Box::pin(summary::cluster_health(api.clone(), none())),
        Box::pin(summary::cluster(state(), none())),
        Box::pin(upgrade::get(state(), none())),
        Box::pin(nodes::list(state(), none())),
        Box::pin(shards::list(state(), none())),
        Box::pin(operations::list(api.scope(), with_backups)),
        Box::pin(placement::plan(state(), none())),
        Box::pin(volume_list::list(api.scope(), long())),
        Box::pin(sessions::list(api.scope(), long())),
        Box::pin(events::list(api.scope(), long())),
        Box::pin(fan_out(names.clone(), of_node)),
    );
    let (now, mut bundle) = (Timestamp::now(), Bundle::default());
    bundle.add("health.json", parts.0);
    bundle.add("cluster.json", parts.1);
    bundle.add("format-levels.json", parts.2);
    bundle.add("nodes.json", parts.3);
    bundle.add("shards.json", parts.4);
    bundle.add("operations.json", parts.5);
    bundle.add("plan.json", parts.6);
    bundle.add("volumes.json", parts.7);
    bundle.add("sessions.json", parts.8);
    bundle.add("events.json", parts.9);
    for (node, part) in names.iter().zip(parts.10) {
        // The prefix keeps a node with the name ".." inside the archive's directory.
        let path = format!("nodes/node-{node}");
        let Some(NodeDiagnostics { settings, metrics, log, .. }) = bundle.take(&path, part) else {
            continue;
        };
        let log = log.iter().map(|line| visible(line) + "\n").collect();
        let texts = [("settings", settings), ("metrics", metrics), ("log", log)];
        bundle.files.extend(texts.map(|(name, text)| (format!("{path}/{name}.txt"), text)));
    }
    let about = format!("time: {now}\ncontrol API: {}\n", nbd_service::version::get());
    let own = [("about.txt", about.as_str()), ("missing.txt", bundle.missing.as_str())];
    let files = bundle.files.iter().map(|(name, text)| (name.as_str(), text.as_str()));
    let failed = |error: io::Error| ErrorResponse::new(ProblemType::Internal, error.to_string());
    let archive = archive(own.into_iter().chain(files), now).map_err(failed)?;
    let name = now.strftime("attachment; filename=support-bundle-%Y%m%dT%H%M%SZ.tar").to_string();
    let headers =
        [(header::CONTENT_TYPE, "application/x-tar"), (header::CONTENT_DISPOSITION, &name)];
    Ok((headers, archive).into_response())
}
