//! The tests of the long tier.

#[cfg(feature = "planted-faults")]
mod planted;
