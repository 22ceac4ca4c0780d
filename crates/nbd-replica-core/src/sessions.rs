//! The leader's side of client sessions, for front ends in this process and in others.

pub mod hosted;
pub mod leader_search;
pub mod node_port;
pub mod relay_service;
pub mod session_service;
