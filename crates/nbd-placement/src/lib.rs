//! The planner: the map and the reports of the nodes go in, and actions come out. Pure: no clock,
//! socket or file.

mod report;

pub use report::{MemberReport, MoveReport, NodeReport, ReplicaReport, ShardReport};
