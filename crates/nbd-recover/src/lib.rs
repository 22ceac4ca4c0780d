//! Decides whether a shard may be recovered from the directory of a stopped node.
//!
//! 1. [`newest_map`] finds out where the shards are now.
//! 2. [`ask`] gets the state of their other replicas.
//! 3. [`judge`] weighs the answers.
//!
//! Nothing here changes the directory: [`nbd_store::forced`] does.

mod peers;
mod verdict;

pub use self::peers::{Peer, ask, newest_map};
pub use self::verdict::{Verdict, judge, moved};
