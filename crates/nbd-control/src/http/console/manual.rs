//! Serves the pages of the manual that have remedies.
//!
//! They are part of the program, so that an operator has those of this release without a network.

use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Router};
use nbd_console::{Frame, ManualPage, link};

use super::common::html;
use crate::service::state::Api;

/// The page about troubleshooting, and the pages that it links to.
const PAGES: &[(&str, &str)] = &[
    ("BACKUP.md", include_str!("../../../../../docs/BACKUP.md")),
    ("DEPLOYMENT.md", include_str!("../../../../../docs/DEPLOYMENT.md")),
    ("DEVICES.md", include_str!("../../../../../docs/DEVICES.md")),
    ("ENCRYPTION.md", include_str!("../../../../../docs/ENCRYPTION.md")),
    ("FILES.md", include_str!("../../../../../docs/FILES.md")),
    ("GROWTH.md", include_str!("../../../../../docs/GROWTH.md")),
    ("KUBERNETES.md", include_str!("../../../../../docs/KUBERNETES.md")),
    ("NOTIFICATIONS.md", include_str!("../../../../../docs/NOTIFICATIONS.md")),
    ("OBSERVABILITY.md", include_str!("../../../../../docs/OBSERVABILITY.md")),
    ("OPERATIONS.md", include_str!("../../../../../docs/OPERATIONS.md")),
    ("PROJECTS.md", include_str!("../../../../../docs/PROJECTS.md")),
    ("RECOVERY.md", include_str!("../../../../../docs/RECOVERY.md")),
    ("SNAPSHOTS.md", include_str!("../../../../../docs/SNAPSHOTS.md")),
    ("STANDBY.md", include_str!("../../../../../docs/STANDBY.md")),
    ("TLS.md", include_str!("../../../../../docs/TLS.md")),
    ("TROUBLESHOOTING.md", include_str!("../../../../../docs/TROUBLESHOOTING.md")),
    ("UPGRADE.md", include_str!("../../../../../docs/UPGRADE.md")),
    ("VOLUMES.md", include_str!("../../../../../docs/VOLUMES.md")),
];

/// These pages ask no node, so they also load at once during an outage.
pub(super) fn router() -> Router<Arc<Api>> {
    let mut router = Router::new();
    for &(name, markdown) in PAGES {
        let page = move |Extension(frame): Extension<Frame>| async move {
            let served = Vec::from_iter(PAGES.iter().map(|(name, _)| *name));
            html(&ManualPage::new(frame, markdown, &served))
        };
        router = router.route(&format!("{}/{name}", link::MANUAL), get(page));
    }
    router
}
