//! The leader's side of client sessions, for front ends in this process and in others.

pub(crate) mod hosted;
pub(crate) mod leader_search;
pub(crate) mod node_port;
pub(crate) mod relay_service;
pub(crate) mod session_service;
