//! Automatic creation of volumes.

use nbd_model::limits::{VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, VOLUME_SIZE_MULTIPLE};
use nbd_service::{ByteSize, VolumePolicy};

/// A default size that is not a valid volume size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("default_size is {0}: allowed is 4KiB to 64TiB, in steps of 512 bytes")]
pub struct InvalidDefaultSize(pub ByteSize);

/// Checks that volumes can have the default size from the cluster's configuration.
///
/// # Errors
/// The default size is out of range or misaligned.
pub const fn check_default_size(policy: VolumePolicy) -> Result<(), InvalidDefaultSize> {
    let size = policy.default_size.bytes();
    let valid = size >= VOLUME_BYTES_MIN
        && size <= VOLUME_BYTES_MAX
        && size.is_multiple_of(VOLUME_SIZE_MULTIPLE);
    if valid { Ok(()) } else { Err(InvalidDefaultSize(policy.default_size)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_size_must_be_one_that_volumes_can_have() {
        let policy = |bytes| VolumePolicy { default_size: ByteSize::new(bytes), auto_create: true };
        assert_eq!(check_default_size(policy(1 << 30)), Ok(()));
        for bytes in [0, 4095, 4097, (64 << 40) + 512] {
            let error = check_default_size(policy(bytes)).unwrap_err();
            assert!(error.to_string().contains("allowed is 4KiB to 64TiB"), "{error}");
        }
    }
}
