//! Makes a node obey `nbdctl cluster restart`, unless that would cost a shard its majority.
//!
//! 1. The leader of shard 0 writes the order into the map, which holds only one ([`orders`]).
//! 2. The node checks its shards ([`check`]), and commits its answer to the map.
//! 3. If it has accepted, all processes of the machine end, and their supervisor starts them again.
//!
//! The turns of `Admin.MayRestart` would not do. A leader keeps them in memory, and each restart
//! changes leaders.

mod check;
pub(super) mod orders;

use std::time::Duration;

use nbd_map::restart::{has_expired, runs_on};
use nbd_model::cluster_map::{RestartOrder, RestartStage};
use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::{reason, v1};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use tracing::{debug, warn};

use super::MapEditor;

/// How long a failed check is repeated. A new leader has not yet heard from all voters.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// If the commit of the answer takes longer, the node checks its shards again.
const CHECK_LIFETIME: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The number by which an order names this process. `None` if it obeys no order.
pub(crate) fn instance(editor: &MapEditor) -> Option<u64> {
    runs_on(&editor.identity.node).then_some(editor.instance)
}

/// Answers the orders for this process, and returns once it has accepted one.
pub(crate) async fn accepted(editor: &MapEditor) {
    let mut seen = 0;
    loop {
        let map = editor.live.map_after(seen).await;
        seen = map.version;
        if let Some(order) = map.restart.as_deref()
            && instance(editor) == Some(order.node)
            && order.stage == RestartStage::Ordered
            && answer(editor, order).await
        {
            return;
        }
    }
}

/// Commits the node's answer, and returns whether the node must stop.
async fn answer(editor: &MapEditor, order: &RestartOrder) -> bool {
    let mut refusal = None;
    loop {
        // A refusal is final, because a call that has failed can still commit it.
        if refusal.is_none() {
            refusal = decide(editor, order).await.err();
        }
        let checked_at = Instant::now();
        match (send(editor, order, refusal.as_deref()).await, &refusal) {
            (Ok(()), Some(why)) => {
                warn!(%why, "restart refused");
                return false;
            }
            (Ok(()), None) if checked_at.elapsed() <= CHECK_LIFETIME => return true,
            (Ok(()), None) => {}
            (Err(status), _) if status.code() == Code::FailedPrecondition => return false,
            (Err(status), _) => debug!(why = reason(&status), "cannot answer a restart order yet"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// The error says why the node must keep running.
async fn decide(editor: &MapEditor, order: &RestartOrder) -> Result<(), String> {
    if has_expired(order) {
        return Err("the order has expired: check the machine's network and clock".to_owned());
    }
    let started_at = Instant::now();
    loop {
        let result = check::own_shards(editor, order.force).await;
        if result.is_ok() || started_at.elapsed() >= SETTLE_TIME {
            return result;
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn send(
    editor: &MapEditor,
    order: &RestartOrder,
    refusal: Option<&str>,
) -> Result<(), Status> {
    let call = |channel, to| {
        let request = v1::AnswerRestartRequest {
            to: Some(to),
            machine: order.machine.to_string(),
            node: order.node,
            expires_ms: order.expires_ms,
            refusal: refusal.map(str::to_owned),
        };
        async move { MapClient::new(channel).answer_restart(request).await }
    };
    editor.call_leader(call).await.map(drop)
}
