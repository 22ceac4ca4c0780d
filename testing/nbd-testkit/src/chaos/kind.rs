//! What can happen in a run of chaos, and how often.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

/// What happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// SIGKILL, and a start.
    Kill,
    /// SIGTERM, and a start.
    Terminate,
    /// SIGSTOP and SIGCONT.
    Pause,
    /// SIGKILL, an empty data directory, and a start.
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
    /// What the node sends and receives takes longer.
    Delay,
    /// SIGKILL to all nodes, and a start of all.
    Outage,
    /// Nothing that the node writes reaches its disk, and nothing fails.
    DiskHang,
    /// Writes to the node's disk wait again and again.
    DiskSlow,
    /// SIGTERM and a start with other settings, one node after the other.
    InTurn,
    /// SIGKILL to two nodes of three that hold a shard, and a start. Other shards go on.
    Majority,
    /// SIGSTOP to all nodes. Half of the clients close their connections while requests wait, and
    /// go on elsewhere. Then SIGCONT.
    Leave,
    /// SIGKILL to a load balancer, and a start.
    BalancerKill,
    /// SIGTERM to a load balancer, and a start.
    BalancerTerminate,
    /// SIGSTOP and SIGCONT to a load balancer.
    BalancerPause,
}

/// A kind, how often it comes in relation to others, and its least and longest time in
/// milliseconds.
type Share = (Kind, u32, u64, u64);

/// What happens to nodes.
const OF_NODES: [Share; 17] = [
    (Kind::Kill, 25, 0, 2500),
    (Kind::Terminate, 10, 0, 1500),
    (Kind::Pause, 15, 100, 3500),
    (Kind::Wipe, 6, 0, 1000),
    (Kind::Cut, 8, 200, 3500),
    (Kind::Hold, 10, 200, 3500),
    (Kind::HoldOut, 6, 200, 3500),
    (Kind::HoldIn, 6, 200, 3500),
    (Kind::CutPair, 4, 200, 3500),
    (Kind::HoldPair, 4, 200, 3500),
    (Kind::Delay, 3, 500, 2500),
    (Kind::Outage, 3, 0, 1000),
    (Kind::DiskHang, 10, 200, 4500),
    (Kind::DiskSlow, 6, 1000, 6000),
    (Kind::InTurn, 4, 0, 1),
    (Kind::Majority, 8, 500, 4000),
    (Kind::Leave, 8, 200, 2500),
];

/// What a fault takes from the nodes that it hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// They are healthy.
    None,
    /// They can lead or vote, and cannot be relied on.
    Weak,
    /// They can do neither.
    Out,
}

/// What happens to load balancers, if clients attach through any.
const OF_BALANCERS: [Share; 3] = [
    (Kind::BalancerKill, 10, 0, 1500),
    (Kind::BalancerTerminate, 10, 0, 1500),
    (Kind::BalancerPause, 5, 100, 3500),
];

impl Kind {
    /// Draws a kind and a length.
    pub(super) fn choose(random: &mut StdRng, balancers: bool) -> (Self, Duration) {
        let of_balancers = if balancers { &OF_BALANCERS[..] } else { &[] };
        let shares = || OF_NODES.iter().chain(of_balancers);
        let mut pick = random.random_range(0..shares().map(|(_, weight, ..)| weight).sum());
        for &(kind, weight, least, most) in shares() {
            if pick < weight {
                return (kind, Duration::from_millis(random.random_range(least..most)));
            }
            pick -= weight;
        }
        unreachable!("the pick is below the sum of the weights")
    }

    /// Whether it hits a load balancer; else it hits a node.
    pub(super) const fn hits_balancer(self) -> bool {
        matches!(self, Self::BalancerKill | Self::BalancerTerminate | Self::BalancerPause)
    }

    /// Whether it hits one node, which may lead.
    pub(super) const fn hits_one(self) -> bool {
        let several = matches!(self, Self::Outage | Self::InTurn | Self::Majority | Self::Leave);
        !self.hits_balancer() && !several
    }

    /// Whether another node may fail within it.
    pub(super) const fn may_have_second(self) -> bool {
        self.hits_one() && !matches!(self, Self::Wipe | Self::DiskSlow)
    }

    /// Whether it needs disks that can hang.
    pub(super) const fn needs_disks(self) -> bool {
        matches!(self, Self::DiskHang | Self::DiskSlow)
    }

    /// What becomes of the nodes that it hits.
    pub(super) const fn effect(self) -> Effect {
        match self {
            Self::BalancerKill | Self::BalancerTerminate | Self::BalancerPause => Effect::None,
            // A leader gives a bad disk some time, and more each time, before it hands over.
            Self::DiskHang | Self::DiskSlow => Effect::Weak,
            Self::CutPair | Self::HoldPair | Self::Delay => Effect::Weak,
            _ => Effect::Out,
        }
    }

    /// For people, behind the name of what is hit: whether it led.
    pub(super) const fn role(self, leader: bool) -> &'static str {
        match (self.hits_one(), leader) {
            (false, _) => "",
            (true, true) => " (leader)",
            (true, false) => " (follower)",
        }
    }
}

impl fmt::Display for Kind {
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
            Self::InTurn => "restart in turn",
            Self::Majority => "majority lost",
            Self::Leave => "clients leave",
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
    fn every_kind_comes_when_it_may() {
        let drawn = |balancers: bool| -> BTreeSet<Kind> {
            let mut random = StdRng::seed_from_u64(1);
            (0..5000).map(|_| Kind::choose(&mut random, balancers).0).collect()
        };
        let (without, with) = (drawn(false), drawn(true));
        assert_eq!(
            (without.len(), with.len()),
            (OF_NODES.len(), OF_NODES.len() + OF_BALANCERS.len())
        );
        assert!(!without.iter().any(|kind| kind.hits_balancer()));
        assert_eq!(with.iter().filter(|kind| kind.hits_balancer()).count(), OF_BALANCERS.len());
    }
}
