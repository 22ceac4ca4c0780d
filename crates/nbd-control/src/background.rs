//! The work that needs no request. Shard 0 has its records, and leases say who does it.

pub(crate) mod copies;
pub(crate) mod jobs;
pub(crate) mod notifications;
pub(crate) mod repositories;
pub(crate) mod restores;
