//! The task that owns one replica of a shard, and the handle that other tasks use.

pub(crate) mod attachment;
pub(crate) mod clock;
pub(crate) mod disk_reads;
pub(crate) mod fetch;
pub(crate) mod handle;
pub(crate) mod newcomers;
pub(crate) mod peers;
pub(crate) mod recent;
pub(crate) mod reply;
pub(crate) mod resync;
pub(crate) mod silences;
pub(crate) mod stalls;
pub(crate) mod standing;
pub(crate) mod task;
pub(crate) mod throttle;
mod ticks;
pub(crate) mod trace;
pub(crate) mod write_throttle;
