//! How a term shows that an operator has recovered a shard after the loss of its majority.
//!
//! The upper 32 bits of a term are its recovery number. A recovery raises this number, and no
//! series of elections does: two elections a second would need 68 years. A group with a lower
//! number than another group of the same shard is therefore a remnant of the lost majority.

use crate::ids::Term;

impl Term {
    /// 0 until the shard is recovered for the first time. Each recovery raises the number.
    #[must_use]
    pub const fn recovery(self) -> u64 {
        self.0 >> 32
    }

    /// The part of the term that has passed since the last recovery.
    #[must_use]
    pub const fn since_recovery(self) -> u64 {
        self.0 & 0xffff_ffff
    }

    /// The first term with a recovery number that is higher by `step`. No election has this term.
    #[must_use]
    pub const fn after_recovery(self, step: u64) -> Self {
        Self((self.recovery() + step) << 32)
    }
}
