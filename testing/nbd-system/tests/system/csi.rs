//! The CSI driver with a real cluster. The calls that need a kernel are in `kernel/long/csi.rs`.

mod classes;
mod driver;
mod encryption;
mod faults;
mod groups;
mod manifests;
mod refusals;
mod snapshots;
mod undelete;
