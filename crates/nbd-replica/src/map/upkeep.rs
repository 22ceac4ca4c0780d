//! The background work on the map that every node does.

use std::time::Duration;

use nbd_model::FormatLevel;
use nbd_rpc::reason;
use nbd_service::LiveCluster;
use nbd_service::workers::run_blocking;
use nbd_store::MapFile;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::MapEditor;
use super::registration::Registration;

/// Interval between looks at the local replica of shard 0.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest pause after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Gets each new map, from the local replica of shard 0 or from other nodes.
pub(crate) async fn follow(editor: MapEditor, stop: CancellationToken) {
    let local = editor.clone();
    let remote = editor.follower.clone().follow_unless(Box::new(move || local.is_current()));
    let local = async {
        loop {
            editor.publish();
            sleep(POLL_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(async { tokio::join!(remote, local, lead(&editor)) }).await;
}

/// Keeps the node's entry and its file `map` current.
pub(crate) async fn record(
    live: LiveCluster,
    registration: Registration,
    file: MapFile,
    stop: CancellationToken,
) {
    tokio::join!(stop.run_until_cancelled(registration.run()), store(&live, &file, &stop));
}

/// Makes each new leader of shard 0 build the first map, or replace the maps of lost entries.
async fn lead(editor: &MapEditor) {
    let (mut done_in, mut pause) = (None, POLL_INTERVAL);
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(group) = editor.leading() else { continue };
        let (term, reader) = (group.status().term, group.reader());
        let is_due = done_in != Some(term)
            && reader.format_level() >= FormatLevel::GROWTH
            && reader.is_id_in_all_shards();
        if !is_due {
            continue;
        }
        match editor.update(|_| Ok(())).await {
            Ok(_) => (done_in, pause) = (Some(term), POLL_INTERVAL),
            Err(status) => {
                debug!(why = reason(&status), "cannot commit the cluster map yet");
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }
}

/// A write is never abandoned, because it must end before the directory is unlocked.
async fn store(live: &LiveCluster, file: &MapFile, stop: &CancellationToken) {
    let (mut stored, mut has_failed) = (0, false);
    while let Some(map) = stop.run_until_cancelled(live.map_after(stored)).await {
        let (version, file) = (map.version, file.clone());
        let write = move || match file.read() {
            Ok(Some(old)) if old == *map => Ok(()),
            _ => file.write(&map),
        };
        match run_blocking(write).await {
            Ok(()) => (stored, has_failed) = (version, false),
            Err(error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    warn!(%error, "cannot write the file map: trying again");
                }
                stop.run_until_cancelled(sleep(PAUSE_MAX)).await;
            }
        }
    }
}
