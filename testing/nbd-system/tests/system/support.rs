//! Helpers for third-party programs, images and mounts, which several subjects share.

pub(crate) mod bucket;
pub(crate) mod command;
pub(crate) mod content;
pub(crate) mod gate;
pub(crate) mod luks;
pub(crate) mod map;
pub(crate) mod mount;
pub(crate) mod small_disk;

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;
