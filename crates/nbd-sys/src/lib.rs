//! System calls behind safe functions. This crate has all unsafe code of the product.
//!
//! - [`aio`]: submits many disk writes with one system call.
//! - [`attributes`]: keeps the access rights of a file that a rename replaces.
//! - [`heap`]: returns freed memory to the operating system.
//! - [`page_cache`]: tells whether a range of a file is cached.
//! - [`whole_file`]: writes a small file atomically.

pub mod aio;
pub mod attributes;
pub mod heap;
pub mod page_cache;
pub mod whole_file;
