//! The planner: the map and the reports of the nodes go in, and actions come out. Pure: no clock,
//! socket or file. Each time is a `Duration` since any fixed start.
//!
//! [`Planner`] remembers reports and orders. For each [`Plan`], it builds a view of the cluster as
//! it will be after the running moves. The rules then work on that view, the most urgent first.
//! `docs/internals/PLANNER.md` describes them.

mod balance;
mod cancel;
mod evacuate;
mod leaders;
mod limits;
mod machines;
mod memory;
mod obstacle;
mod plan;
mod planner;
mod refill;
mod report;
mod room;
mod split;
mod targets;
mod view;

pub use limits::REPORT_INTERVAL;
pub use obstacle::{Blocker, Obstacle};
pub use plan::{Action, CancelReason, Plan, RunningMove, RunningSplit, SplitReason};
pub use planner::Planner;
pub use report::{MemberReport, MoveReport, NodeReport, ReplicaReport, ShardReport};
pub use targets::zone_allows;
