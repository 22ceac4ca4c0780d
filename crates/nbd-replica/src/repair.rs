//! Restores data from other replicas: resync, scrub, and repair of damaged blocks.

pub(crate) mod blocks;
pub(crate) mod chunk_service;
pub(crate) mod resync;
pub(crate) mod scrub;
