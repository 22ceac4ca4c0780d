//! A format level that all processes support, but that nobody has raised.

use nbd_api::{HealthWarning, Upgrade, WarningKind};

use super::{Overview, warning};

/// A new cluster raises its level by itself within this time.
const START_MS: u64 = 30_000;

pub(super) fn pending(overview: &Overview) -> Option<HealthWarning> {
    let Upgrade { level, target_level, blockers, .. } = overview.upgrade()?;
    let uptimes = overview.reports().filter_map(|(_, node)| Some(node.facts.as_ref()?.uptime_ms));
    (level < target_level && blockers.is_empty() && uptimes.min()? > START_MS).then(|| {
        let message = format!("the cluster has format level {level}, and can have {target_level}");
        let advice = "run `nbdctl cluster upgrade`, unless you may return to the earlier release";
        warning(WarningKind::UpgradePending, None, message, advice.to_owned())
    })
}
