//! Moves: the replacements of replicas that the planner orders.

use crate::ids::ReplicaId;

/// A move that the log of its shard has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The member that leaves.
    pub old: ReplicaId,
    /// The replica that takes its place.
    pub new: ReplicaId,
    /// Why the planner has ordered the move.
    pub reason: MoveReason,
}

/// Why a replica moves. The most urgent reason comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// Its node has been silent for too long.
    Repair = 1,
    /// Another voter of the shard is in its zone.
    Zone = 2,
    /// An operator removes its node.
    Removal = 3,
    /// The disk of its node is nearly full.
    Full = 4,
    /// Another node has less data or fewer replicas.
    Balance = 5,
}

impl MoveReason {
    /// All reasons, the most urgent first.
    pub const ALL: [Self; 5] = [Self::Repair, Self::Zone, Self::Removal, Self::Full, Self::Balance];

    /// The reason with this number in the log or in a message.
    #[must_use]
    pub fn from_number(number: impl Into<i64>) -> Option<Self> {
        let number = number.into();
        Self::ALL.into_iter().find(|reason| *reason as i64 == number)
    }

    /// The word for logs, metrics and the control API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Zone => "zone",
            Self::Removal => "removal",
            Self::Full => "full",
            Self::Balance => "balance",
        }
    }
}
