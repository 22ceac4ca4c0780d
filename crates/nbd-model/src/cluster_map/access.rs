//! The part of the map that says who may connect.

/// Maximum size of the three texts together.
pub const ACCESS_BYTES_MAX: usize = super::MAP_BYTES_MAX / 2;

/// The access record, and the files that follow from it. It holds no key and no secret.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MapAccess {
    /// Random and never 0. A counter could repeat after shard 0 has lost entries.
    pub revision: u64,
    /// The text of `ca-cert.pem`.
    pub ca_certificates: String,
    /// The text of `ca-crl.pem`.
    pub revocation_lists: String,
    /// Only control APIs read it, with `nbd-ca`.
    pub record: String,
}
