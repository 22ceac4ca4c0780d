//! Describes the access of a claim in labels, for `nbdctl volume manifest`.

use std::collections::BTreeSet;

use nbd_api::Labels;
use nbd_api::kubernetes::{
    ACCESS_MODES_LABEL, FILE_SYSTEM_LABEL, MOUNT_OPTIONS_LABEL, NO_FILE_SYSTEM,
};
use nbd_model::limits::LABEL_VALUE_BYTES_MAX;
use tonic::{Code, Result};

use crate::request::Access;
use crate::v1::VolumeCapability;
use crate::v1::volume_capability::access_mode::Mode;

/// Kubernetes sends one capability for each access mode. They differ in nothing else.
pub(super) fn labels(capabilities: &[VolumeCapability]) -> Result<Labels> {
    let access = Access::parse(capabilities.first(), Code::InvalidArgument)?;
    let file_system =
        access.file_system.map_or_else(|| NO_FILE_SYSTEM.to_owned(), |it| it.to_string());
    // The order must stay, because the kubelet mounts with the first mode.
    let mut seen = BTreeSet::new();
    let modes = Vec::from_iter(capabilities.iter().map(mode_name).filter(|it| seen.insert(*it)));
    let mut labels = Labels::from([
        (FILE_SYSTEM_LABEL.to_owned(), file_system),
        (ACCESS_MODES_LABEL.to_owned(), modes.join(" ")),
    ]);
    // Options that no label can hold must not prevent the claim.
    let options = access.mount_flags.join(" ");
    let are_words = access.mount_flags.iter().all(|it| it.chars().all(|c| c.is_ascii_graphic()));
    if are_words && (1..=LABEL_VALUE_BYTES_MAX).contains(&options.len()) {
        labels.insert(MOUNT_OPTIONS_LABEL.to_owned(), options);
    }
    Ok(labels)
}

fn mode_name(capability: &VolumeCapability) -> &'static str {
    match capability.access_mode.unwrap_or_default().mode() {
        Mode::Unknown | Mode::SingleNodeWriter | Mode::SingleNodeMultiWriter => "ReadWriteOnce",
        Mode::SingleNodeSingleWriter => "ReadWriteOncePod",
        Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => "ReadOnlyMany",
        Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => "ReadWriteMany",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::volume_capability::{AccessMode, AccessType, BlockVolume};

    #[test]
    fn the_access_modes_keep_their_order() {
        let modes = [Mode::SingleNodeWriter, Mode::MultiNodeReaderOnly, Mode::SingleNodeWriter];
        let all = modes.map(|mode| VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(AccessType::Block(BlockVolume {})),
        });
        assert_eq!(labels(&all).unwrap()[ACCESS_MODES_LABEL], "ReadWriteOnce ReadOnlyMany");
    }
}
