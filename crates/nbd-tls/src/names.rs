//! Revocation by name, which also refuses the certificates that no revocation list has.
//!
//! A name that returns after its revocation begins a new *generation*. The serial number of each
//! certificate carries its generation, and renewals keep it. A process refuses the earlier ones. It
//! accepts later ones, so an old map never keeps a machine out that has joined again.
//!
//! ```text
//! first generation   01, and 126 random bits
//! later ones         0010, the generation in 36 bits, and 88 random bits
//! ```

use std::collections::HashMap;

use crate::Certificate;

/// The common name of each CA of `nbdctl` begins so.
pub const CA_NAME: &str = "Cinderblock CA";

const LATER_MARK: u128 = 0b0010 << 124;
const RANDOM_BITS: u32 = 88;
const GENERATION_MAX: u64 = (1 << 36) - 1;

/// The lowest generation that is accepted for each name. A missing name has no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevokedNames(pub HashMap<String, u64>);

impl RevokedNames {
    /// The names in the certificates of an operator's own CA mean other holders.
    pub(crate) fn covers(&self, certificate: &Certificate) -> bool {
        let Certificate { identity, id: (issuer, _), .. } = certificate;
        self.0.get(&identity.name).is_some_and(|lowest| generation(&identity.serial) < *lowest)
            && issuer.windows(CA_NAME.len()).any(|part| part == CA_NAME.as_bytes())
    }
}

/// A serial number of `generation`. DER neither adds nor removes a byte of it, so all tools print
/// the same 32 digits.
#[must_use]
pub fn serial_number(generation: u64, random: u128) -> u128 {
    match generation.min(GENERATION_MAX) {
        0 => (random >> 2) | (1 << 126),
        later => LATER_MARK | u128::from(later) << RANDOM_BITS | random >> (128 - RANDOM_BITS),
    }
}

/// The generation in a hexadecimal serial number.
#[must_use]
pub fn generation(serial: &str) -> u64 {
    let number = u128::from_str_radix(serial, 16).ok().filter(|it| it >> 124 == LATER_MARK >> 124);
    number.and_then(|it| ((it ^ LATER_MARK) >> RANDOM_BITS).try_into().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_number_has_32_digits_and_its_generation() {
        for wanted in [0, 1, 1_800_000_000, GENERATION_MAX] {
            for random in [0, u128::MAX] {
                let serial = format!("{:x}", serial_number(wanted, random));
                assert_eq!((serial.len(), generation(&serial)), (32, wanted));
                assert!(serial.as_str() < "8", "{serial} is negative in DER");
            }
        }
        assert_eq!(["", "02", "2a", "x"].map(generation), [0; 4]);
    }
}
