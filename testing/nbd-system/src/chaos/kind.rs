//! The kinds of faults in a chaos run, and their frequencies.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    /// SIGKILL, then a restart.
    Kill,
    /// SIGTERM, then a restart.
    Terminate,
    /// SIGSTOP and SIGCONT.
    Pause,
    /// SIGKILL, then a restart with an empty data directory.
    Wipe,
    /// The node's connections to all others break, and new ones are refused.
    Cut,
    /// Nothing passes between the node and all others.
    Hold,
    /// Nothing that the node sends reaches the others.
    HoldOut,
    /// Nothing that the others send reaches the node.
    HoldIn,
    /// Connections between the node and one other break, and new ones are refused.
    CutPair,
    /// Nothing passes between the node and one other.
    HoldPair,
    /// All traffic of the node is delayed.
    Delay,
    /// SIGKILL to all nodes, then a restart.
    Outage,
    /// Writes to the node's disk block without an error.
    DiskHang,
    /// Writes to the node's disk block intermittently.
    DiskSlow,
    /// A rolling restart with a changed setting.
    RollingRestart,
    /// SIGKILL to two of a shard's three nodes, then a restart. The other shard keeps serving.
    MajorityLoss,
    /// SIGSTOP to all nodes. Half of the clients disconnect with requests in flight, and reconnect
    /// elsewhere. Then SIGCONT.
    ClientsLeave,
    /// SIGKILL to a load balancer, then a restart.
    BalancerKill,
    /// SIGTERM to a load balancer, then a restart.
    BalancerTerminate,
    /// SIGSTOP and SIGCONT to a load balancer.
    BalancerPause,
}

/// A kind of fault, its relative weight, and its minimum and maximum length in milliseconds.
type WeightedFault = (FaultKind, u32, u64, u64);

const NODE_FAULTS: [WeightedFault; 17] = [
    (FaultKind::Kill, 25, 0, 2500),
    (FaultKind::Terminate, 10, 0, 1500),
    (FaultKind::Pause, 15, 100, 3500),
    (FaultKind::Wipe, 6, 0, 1000),
    (FaultKind::Cut, 8, 200, 3500),
    (FaultKind::Hold, 10, 200, 3500),
    (FaultKind::HoldOut, 6, 200, 3500),
    (FaultKind::HoldIn, 6, 200, 3500),
    (FaultKind::CutPair, 4, 200, 3500),
    (FaultKind::HoldPair, 4, 200, 3500),
    (FaultKind::Delay, 3, 500, 2500),
    (FaultKind::Outage, 3, 0, 1000),
    (FaultKind::DiskHang, 10, 200, 4500),
    (FaultKind::DiskSlow, 6, 1000, 6000),
    (FaultKind::RollingRestart, 4, 0, 1),
    (FaultKind::MajorityLoss, 8, 500, 4000),
    (FaultKind::ClientsLeave, 8, 200, 2500),
];

/// How a fault affects the nodes that it hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeImpact {
    /// The nodes stay healthy.
    None,
    /// The nodes can lead or vote, but not reliably.
    Degraded,
    /// The nodes can neither lead nor vote.
    Down,
}

/// Used only if clients attach through load balancers.
const BALANCER_FAULTS: [WeightedFault; 3] = [
    (FaultKind::BalancerKill, 10, 0, 1500),
    (FaultKind::BalancerTerminate, 10, 0, 1500),
    (FaultKind::BalancerPause, 5, 100, 3500),
];

impl FaultKind {
    /// Draws a kind and a length.
    pub(super) fn choose(random: &mut StdRng, balancers: bool) -> (Self, Duration) {
        let balancer_faults = if balancers { &BALANCER_FAULTS[..] } else { &[] };
        let faults = || NODE_FAULTS.iter().chain(balancer_faults);
        let mut pick = random.random_range(0..faults().map(|(_, weight, ..)| weight).sum());
        for &(kind, weight, min_ms, max_ms) in faults() {
            if pick < weight {
                return (kind, Duration::from_millis(random.random_range(min_ms..max_ms)));
            }
            pick -= weight;
        }
        unreachable!("the pick is below the sum of the weights")
    }

    /// Whether the fault hits a load balancer instead of a node.
    pub(super) const fn hits_balancer(self) -> bool {
        matches!(self, Self::BalancerKill | Self::BalancerTerminate | Self::BalancerPause)
    }

    /// Whether the fault hits a single node, which may be a leader.
    pub(super) const fn hits_one(self) -> bool {
        let several = matches!(
            self,
            Self::Outage | Self::RollingRestart | Self::MajorityLoss | Self::ClientsLeave
        );
        !self.hits_balancer() && !several
    }

    /// Whether a second node may fail during the fault.
    pub(super) const fn may_have_second(self) -> bool {
        self.hits_one() && !matches!(self, Self::Wipe | Self::DiskSlow)
    }

    /// Whether the fault needs disks that can hang.
    pub(super) const fn needs_disks(self) -> bool {
        matches!(self, Self::DiskHang | Self::DiskSlow)
    }

    pub(super) const fn effect(self) -> NodeImpact {
        match self {
            Self::BalancerKill | Self::BalancerTerminate | Self::BalancerPause => NodeImpact::None,
            // A leader with a bad disk hands over only after a delay, which grows each time.
            Self::DiskHang | Self::DiskSlow => NodeImpact::Degraded,
            Self::CutPair | Self::HoldPair | Self::Delay => NodeImpact::Degraded,
            _ => NodeImpact::Down,
        }
    }

    /// The suffix that shows the victim's role in reports.
    pub(super) const fn role(self, leader: bool) -> &'static str {
        match (self.hits_one(), leader) {
            (false, _) => "",
            (true, true) => " (leader)",
            (true, false) => " (follower)",
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill -9",
            Self::Terminate => "SIGTERM",
            Self::Pause => "SIGSTOP",
            Self::Wipe => "kill -9, wipe",
            Self::Cut => "cut off",
            Self::Hold => "silent",
            Self::HoldOut => "not heard",
            Self::HoldIn => "deaf",
            Self::CutPair => "pair cut",
            Self::HoldPair => "pair silent",
            Self::Delay => "slow",
            Self::Outage => "full outage",
            Self::DiskHang => "disk hangs",
            Self::DiskSlow => "disk slow",
            Self::RollingRestart => "restart in turn",
            Self::MajorityLoss => "majority lost",
            Self::ClientsLeave => "clients leave",
            Self::BalancerKill => "balancer kill -9",
            Self::BalancerTerminate => "balancer SIGTERM",
            Self::BalancerPause => "balancer SIGSTOP",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn every_applicable_kind_is_drawn() {
        let drawn = |balancers: bool| -> BTreeSet<FaultKind> {
            let mut random = StdRng::seed_from_u64(1);
            (0..5000).map(|_| FaultKind::choose(&mut random, balancers).0).collect()
        };
        let (without, with) = (drawn(false), drawn(true));
        assert_eq!(
            (without.len(), with.len()),
            (NODE_FAULTS.len(), NODE_FAULTS.len() + BALANCER_FAULTS.len())
        );
        assert!(!without.iter().any(|kind| kind.hits_balancer()));
        assert_eq!(with.iter().filter(|kind| kind.hits_balancer()).count(), BALANCER_FAULTS.len());
    }
}
