//! The threads that write the log and the checkpoints, and the accounting of disk space.

mod blocked_checkpoint;
pub mod checkpoint_thread;
pub mod failure;
pub mod log_thread;
mod pacer;
mod prefill;
pub mod range_pace;
pub mod space;
#[cfg(test)]
mod test_store;
pub mod write_times;
