//! What the CSI driver records about a claim, so that its manifest can be written again.

/// The parameter of a storage class, and the attribute of its volumes, that permits
/// `ReadWriteMany` for raw devices.
pub const MIGRATABLE: &str = "migratable";
