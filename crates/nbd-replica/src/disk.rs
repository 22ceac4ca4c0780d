//! The threads that write the log and the checkpoints, and the accounting of disk space.

mod blocked_checkpoint;
pub(crate) mod checkpoint_thread;
pub(crate) mod failure;
pub(crate) mod log_thread;
mod pacer;
mod prefill;
pub(crate) mod space;
#[cfg(test)]
mod test_store;
pub(crate) mod write_times;
