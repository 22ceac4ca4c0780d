//! How a process learns that `nbdctl cluster restart` wants it to end.

use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use nbd_model::NodeName;
use nbd_model::cluster_map::{DiskName, RestartOrder, RestartStage};
use nbd_service::LiveCluster;
use tracing::info;

/// Whether `nbdctl init` or `nbdctl join` has set this process up on the machine of `node`. Only
/// such a process is known to have a supervisor that starts it again.
#[must_use]
pub fn runs_on(node: &NodeName) -> bool {
    setup_machine().is_some_and(|machine| DiskName::of_node(node.as_str(), &machine).is_some())
}

/// The name of this machine, if `nbdctl init` or `nbdctl join` has set this process up.
#[must_use]
pub fn setup_machine() -> Option<String> {
    std::env::var("NBD_SETUP_MACHINE").ok()
}

/// The instance of a control API: a random number that lasts as long as the process.
#[must_use]
pub fn process_instance() -> u64 {
    static INSTANCE: LazyLock<u64> = LazyLock::new(rand::random);
    *INSTANCE
}

/// A process that was cut off can see an order when nobody expects a restart any more.
#[must_use]
pub fn has_expired(order: &RestartOrder) -> bool {
    UNIX_EPOCH.elapsed().is_ok_and(|now| now > Duration::from_millis(order.expires_ms))
}

/// Waits until a node of this machine has accepted an order that names this process.
pub async fn accepted(live: &LiveCluster, names_process: impl Fn(&RestartOrder) -> bool) {
    let mut seen = 0;
    loop {
        let map = live.map_after(seen).await;
        seen = map.version;
        if let Some(order) = map.restart.as_deref()
            && order.stage == RestartStage::Accepted
            && runs_on(&order.machine)
            && names_process(order)
            && !has_expired(order)
        {
            info!("stopping for a restart");
            return;
        }
    }
}
