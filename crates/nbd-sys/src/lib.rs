//! All unsafe code of the product, behind safe functions. The other crates forbid unsafe code.
//!
//! - [`aio`]: submits many disk writes with one system call.
//! - [`heap`]: returns freed memory to the operating system.

pub mod aio;
pub mod heap;
