//! The kinds of problems that health reports.

use std::collections::BTreeSet;

use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::{ClusterHealth, HealthStatus, HealthWarning, ShardHealth};

/// The cause of a [`HealthWarning`]. JSON has it as a string, because a later release can add
/// kinds. Scripts compare these strings, so no variant may be renamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case", const_into_str)]
#[allow(missing_docs, reason = "docs/TROUBLESHOOTING.md has a row for each")]
pub enum WarningKind {
    AccessRecordFull,
    BackupDamaged,
    BackupOverdue,
    BalancerSilent,
    CaKeyMissing,
    CertificateExpires,
    CertificateLacksAddress,
    ClientCannotReconnect,
    ClockSkew,
    ConfigDiffers,
    ControlSilent,
    DirectoryCopied,
    DiskEncryptionMixed,
    DiskHung,
    DiskNearlyFull,
    DiskSlow,
    FamilyLarge,
    FewVoters,
    HistoryDiffers,
    JobFailing,
    JobMatchesNothing,
    JobOverdue,
    LinkDown,
    MachineRemoved,
    MirrorOverdue,
    NoBalancer,
    NodeDown,
    OldCopy,
    PlacementBlocked,
    PlacementPaused,
    ReceiverFailing,
    RecordUnreadable,
    ReloadFailed,
    RenewalFails,
    ReplicaSuperseded,
    RepositoryOnOneMachine,
    RepositoryUnreachable,
    ResyncLacksSpace,
    RevocationsNotStored,
    RevocationsOutdated,
    RotationUnfinished,
    RulesBypassed,
    ScheduleOverdue,
    SealingKey,
    ShardDegraded,
    ShardDown,
    SnapshotPending,
    SplitStuck,
    StaleContacts,
    StandbyIncomplete,
    TlsFileInvalid,
    TokenFileInvalid,
    UpgradePending,
    VersionsDiffer,
    VolumeLeftJob,
    VolumeUnfinished,
    ZoneMissing,
    ZonesAlike,
    ZonesShareMachine,
}

impl HealthWarning {
    /// A warning about no single node.
    #[must_use]
    pub fn new(kind: WarningKind, message: impl Into<String>, advice: impl Into<String>) -> Self {
        let kind = kind.into_str().to_owned();
        let (message, advice, volumes) = (message.into(), advice.into(), Vec::new());
        Self { kind, node: None, peer: None, message, advice, volumes, volume_count: None }
    }

    /// Says that `count` volumes have the problem, and names some of them.
    #[must_use]
    pub fn of_volumes(self, volumes: Vec<String>, count: u64) -> Self {
        Self { volumes, volume_count: Some(count), ..self }
    }

    /// Sets the field `peer`.
    #[must_use]
    pub fn of_peer(self, peer: &str) -> Self {
        Self { peer: Some(peer.to_owned()), ..self }
    }
}

impl ClusterHealth {
    /// The warning of a control API that no longer belongs to the cluster. The rest of its health
    /// says nothing about the cluster.
    #[must_use]
    pub fn removal(&self) -> Option<&HealthWarning> {
        self.warnings.iter().find(|it| it.kind.parse() == Ok(WarningKind::MachineRemoved))
    }

    /// All that is wrong: the shards that are not healthy, their lost nodes, and the warnings.
    ///
    /// Each lost machine or disk is a problem of its own, so that a second one is news.
    #[must_use]
    pub fn problems(&self) -> Vec<HealthWarning> {
        let (mut problems, mut nodes) = (Vec::new(), BTreeSet::new());
        for shard in &self.shards {
            let Some(kind) = shard.problem_kind() else { continue };
            let status = if kind == WarningKind::ShardDown { "down" } else { "degraded" };
            let reason = shard.reason.as_deref().unwrap_or("the reason is unknown");
            let message = format!("shard {} is {status}: {reason}", shard.shard);
            let advice = shard.advice.as_deref().unwrap_or("see `nbdctl shard list`");
            problems.push(HealthWarning::new(kind, message, advice));
            nodes.extend(&shard.down_nodes);
        }
        for down in nodes.into_iter().map(|node| self.lost(node)) {
            if !problems.contains(&down) {
                problems.push(down);
            }
        }
        problems.extend(self.warnings.iter().cloned());
        problems
    }

    /// All nodes of a silent machine have the same warning.
    fn lost(&self, node: &str) -> HealthWarning {
        let start = "start it, or check its log and its network".to_owned();
        let (name, subject, advice) = match self.disk_outages.iter().find(|it| it.node == node) {
            Some(it) if it.is_machine_down => (it.machine.as_str(), it.subject(), start),
            Some(it) => {
                let advice = format!(
                    "mount it, or check its log; if it has failed, run `nbdctl disk rm {node}`"
                );
                (node, it.subject(), advice)
            }
            None => (node, format!("node {node}"), start),
        };
        let down = HealthWarning::new(WarningKind::NodeDown, format!("{subject} is down"), advice);
        HealthWarning { node: Some(name.to_owned()), ..down }
    }
}

impl ShardHealth {
    /// `None` if the shard is healthy.
    #[must_use]
    pub const fn problem_kind(&self) -> Option<WarningKind> {
        match self.status {
            HealthStatus::Ok => None,
            HealthStatus::Degraded => Some(WarningKind::ShardDegraded),
            HealthStatus::Down => Some(WarningKind::ShardDown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_a_row_for_each_kind() {
        let manual = include_str!("../../../docs/TROUBLESHOOTING.md");
        let lacks = |kind: &&&str| !manual.contains(&format!("`{kind}`"));
        assert_eq!(Vec::from_iter(WarningKind::VARIANTS.iter().filter(lacks)), [&""; 0]);
    }
}
