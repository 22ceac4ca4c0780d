//! The kinds of problems that health reports.

use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::HealthWarning;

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
        Self { kind, node: None, peer: None, message: message.into(), advice: advice.into() }
    }

    /// Sets the field `peer`.
    #[must_use]
    pub fn of_peer(self, peer: &str) -> Self {
        Self { peer: Some(peer.to_owned()), ..self }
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
