//! The driver for the Container Storage Interface (CSI), through which Kubernetes uses volumes.
//!
//! The controller calls the control API, and the node calls `nbd-mount`. Neither stores anything or
//! calls Kubernetes. CSI ids are names, `VOLUME` and `VOLUME@SNAPSHOT`, because a rebuilt cluster
//! repeats numeric ids. An encrypted volume is `VOLUME@luks`. A group has its random id.
//!
//! - [`program`]: flags, and the socket. `calls`: runs each call on its own thread.
//! - `identity`, `controller`, `node`: the services. `secrets`: the keys of encrypted claims.
//! - `http`: the states of the devices, for `nbd-kube` and for alerts.
//! - `request`, `parameters`: checks of the input. `status`: the code for each error.

mod calls;
mod controller;
mod http;
mod identity;
mod limits;
mod node;
mod parameters;
pub mod program;
mod request;
mod secrets;
mod status;

pub use program::Args;

/// The messages and servers, as generated from `proto/csi/v1`.
#[allow(
    unused_qualifications,
    unnameable_types,
    clippy::all,
    clippy::pedantic,
    reason = "generated"
)]
#[allow(clippy::use_self, reason = "generated")]
pub mod v1 {
    include!("../generated/csi.v1.rs");
}
