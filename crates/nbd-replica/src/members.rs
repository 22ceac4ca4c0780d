//! Membership of a shard: formation, joining, replacement and removal of replicas.

pub(crate) mod admin_service;
pub(crate) mod cluster_id;
pub(crate) mod formation;
pub(crate) mod invitation;
pub(crate) mod isolation;
pub(crate) mod join;
pub(crate) mod majority_check;
pub(crate) mod membership_controller;
pub(crate) mod new_shard;
pub(crate) mod obstacles;
pub(crate) mod preferred_leader;
pub(crate) mod restart_turns;
pub(crate) mod splits;
pub(crate) mod supersession;
pub(crate) mod waker;
