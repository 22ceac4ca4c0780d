//! What the CSI driver records about a claim, so that its manifest can be written again.

use std::fmt;

pub use nbd_model::label_names::CREATED_BY_LABEL;

use crate::Labels;

/// The parameter of a storage class, and the attribute of its volumes, that permits
/// `ReadWriteMany` for raw devices.
pub const MIGRATABLE: &str = "migratable";

pub const NAMESPACE_LABEL: &str = "kubernetes/namespace";

/// The name of the claim. A copy of the volume does not inherit it.
pub const CLAIM_LABEL: &str = "kubernetes/claim";

/// The name of the storage class, if its parameters state it.
pub const CLASS_LABEL: &str = "kubernetes/class";

/// Words such as `ReadWriteOnce`, separated by spaces.
pub const ACCESS_MODES_LABEL: &str = "kubernetes/access-modes";

/// `ext4`, `xfs` or [`NO_FILE_SYSTEM`].
pub const FILE_SYSTEM_LABEL: &str = "kubernetes/file-system";

/// Stands for `volumeMode: Block`.
pub const NO_FILE_SYSTEM: &str = "none";

/// The mount options of the storage class, separated by spaces.
pub const MOUNT_OPTIONS_LABEL: &str = "kubernetes/mount-options";

/// `true` if only some machines have the driver.
pub const TOPOLOGY_LABEL: &str = "kubernetes/topology";

/// The value of the encryption label for claims. Other volumes have the name of their key there.
pub const KEY_IN_SECRET: &str = "csi";

/// The size that the claim has asked for, as [`size_label`] writes it.
pub const SIZE_LABEL: &str = "kubernetes/size";

/// A driver without encryption refuses names with `@`, so it never formats such a volume.
const ENCRYPTED_SUFFIX: &str = "@luks";

/// The id of a volume in Kubernetes: `NAME`, or `NAME@luks` if it must be encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handle<'a> {
    /// The name in the cluster.
    pub volume: &'a str,
    pub is_encrypted: bool,
}

impl<'a> Handle<'a> {
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        let encrypted = text.strip_suffix(ENCRYPTED_SUFFIX).filter(|name| !name.is_empty());
        Self { volume: encrypted.unwrap_or(text), is_encrypted: encrypted.is_some() }
    }
}

impl fmt::Display for Handle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.volume, if self.is_encrypted { ENCRYPTED_SUFFIX } else { "" })
    }
}

/// Also names the real size, so that a resize or rollback outside Kubernetes voids the label.
#[must_use]
pub fn size_label(requested: u64, size: u64) -> String {
    format!("{requested} of {size}")
}

/// The size that a claim has asked for, if it was rounded up to `size`.
#[must_use]
pub fn requested_size(labels: &Labels, size: u64) -> Option<u64> {
    let requested = labels.get(SIZE_LABEL)?.strip_suffix(&format!(" of {size}"))?;
    requested.parse().ok().filter(|requested| (1..=size).contains(requested))
}
