//! The health that a control API reports once the cluster has revoked its certificate.

use nbd_api::{ClusterHealth, HealthWarning, WarningKind};

use super::Overview;
use crate::cluster::Denial;

impl Overview {
    /// Whether a node says that the certificate of this control API is revoked.
    pub fn is_refused_as_revoked(&self) -> bool {
        self.nodes.values().any(|node| node.denial == Some(Denial::Revoked))
    }

    /// The cluster probably works, so the usual advice for an outage would do harm.
    pub(super) fn health_after_removal(&self, cluster: &str) -> ClusterHealth {
        let has_joined = self.access.as_ref().is_some_and(|access| !access.has_bundle);
        let (message, advice) = if has_joined {
            (
                format!("this machine was removed from cluster {cluster}"),
                "run `nbdctl leave` here. To bring the machine back, join with the token of \
                 `nbdctl invite machine NAME --replace`. If `nbdctl node list` lacks it, first \
                 run `nbdctl leave --delete-data --force`",
            )
        } else {
            (
                format!("this control API was removed from cluster {cluster}"),
                "its certificate is revoked: stop it, or give it a new one from `nbdctl ca issue`",
            )
        };
        let mut health = self.leaders();
        for shard in &mut health.shards {
            shard.reason = Some(format!("unknown, because {message}"));
        }
        health.warnings.push(HealthWarning::new(WarningKind::MachineRemoved, message, advice));
        health
    }
}
