//! The task that owns one replica of a shard, and the handle that other tasks use.

pub mod attachment;
pub mod clock;
pub(crate) mod disk_reads;
pub mod fetch;
pub mod handle;
pub(crate) mod newcomers;
pub mod peers;
pub mod recent;
pub mod reply;
pub mod resync;
pub mod silences;
pub mod stalls;
pub mod standing;
pub mod task;
pub mod throttle;
mod ticks;
pub(crate) mod trace;
pub mod write_throttle;
