//! Managing a cluster: the calls of the replicas, and the control API on top of them.

pub(crate) mod api;
pub(crate) mod grpc;
