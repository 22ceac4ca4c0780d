//! Temporary re-exports, until all crates import these items from `nbd-model`.

pub use nbd_model::checksum::{Crc32c, crc32c};
