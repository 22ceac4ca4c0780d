//! Injects faults, and checks what must hold while they last.

use std::time::{Duration, Instant};

use nbd_testkit::{Fault, ServerProcess};

use super::kind::{FaultKind, NodeImpact};
use super::plan::FaultPlan;
use super::{ANSWERS_BETWEEN, Chaos, FaultRecord, NODES, SHARDS};

/// How long a slow disk stays frozen at a time.
const SLOW_WAIT: Duration = Duration::from_millis(150);

/// How long a slow disk works between two freezes.
const SLOW_PAUSE: Duration = Duration::from_millis(20);

/// The processes that a fault hits.
struct Targets {
    /// Indexes of the nodes, starting with the main victim, or the index of a load balancer.
    indexes: Vec<usize>,
    /// Whether the main victim leads a shard.
    leader: bool,
}

impl Chaos {
    /// Injects one fault, heals it, and waits until the clients have recovered.
    pub(super) fn fault(&mut self, plan: &FaultPlan) -> Result<(), String> {
        let FaultPlan { kind, length, .. } = *plan;
        if kind.needs_disks() && self.disks.is_none() {
            self.print_fault("skipped", plan);
            return Ok(());
        }
        if kind == FaultKind::Wipe {
            // Otherwise an incomplete copy could be the only one left.
            self.wait_until_voters()?;
        }
        let targets = self.choose_targets(plan);
        let mut victims = self.names(kind, &targets.indexes);
        self.print_fault(&format!("{}{}", victims.join(", "), kind.role(targets.leader)), plan);
        let begin = Instant::now();
        if kind == FaultKind::RollingRestart {
            self.rolling_restart(&plan.setting)?;
        } else {
            self.begin(plan, &targets.indexes)?;
            match plan.second {
                Some(second) => {
                    let other = (targets.indexes[0] + plan.distance) % NODES;
                    victims.extend(self.names(second, &[other]));
                    self.second(second, other, length)?;
                }
                None => self.during(plan, &targets.indexes)?,
            }
            self.end(kind, &targets.indexes)?;
        }
        let healed = Instant::now();
        if kind == FaultKind::Wipe {
            self.wait_until_voters()?;
            self.leaders.healed(&targets.indexes);
        }
        self.loads.wait_for_answers(ANSWERS_BETWEEN).map_err(|why| self.with_logs(&why))?;
        let (recovery, leader, second) = (healed.elapsed(), targets.leader, plan.second.is_some());
        self.events.push(FaultRecord { kind, leader, second, victims, begin, recovery });
        self.wait(plan.rest)
    }

    fn choose_targets(&self, plan: &FaultPlan) -> Targets {
        let other = |index: usize| (index + plan.distance) % NODES;
        let chosen = match plan.kind {
            kind if kind.hits_balancer() => {
                let indexes = vec![plan.index % self.balancers.len()];
                return Targets { indexes, leader: false };
            }
            FaultKind::Outage | FaultKind::RollingRestart | FaultKind::ClientsLeave => {
                return Targets { indexes: (0..NODES).collect(), leader: false };
            }
            FaultKind::MajorityLoss => {
                // The other shard must lose only one node.
                let is_in = |shard: &[usize; 3], index: &usize| shard.contains(index);
                let [own, other] = [SHARDS[plan.shard], SHARDS[1 - plan.shard]];
                let alone = own.into_iter().filter(|index| !is_in(&other, index));
                let common = own.into_iter().filter(|index| is_in(&other, index));
                let indexes = alone.chain(common.skip(plan.index % 2).take(1)).collect();
                return Targets { indexes, leader: false };
            }
            _ => self.leaders.leader(plan.shard).filter(|_| plan.at_leader).unwrap_or(plan.index),
        };
        let leader = (0..SHARDS.len()).any(|shard| self.leaders.leader(shard) == Some(chosen));
        let indexes = match plan.kind {
            FaultKind::CutPair | FaultKind::HoldPair => vec![chosen, other(chosen)],
            _ => vec![chosen],
        };
        Targets { indexes, leader }
    }

    fn names(&self, kind: FaultKind, indexes: &[usize]) -> Vec<String> {
        let name = |index: &usize| match kind.hits_balancer() {
            true => self.balancers[*index].name().to_owned(),
            false => self.cluster.at(*index).name().to_owned(),
        };
        indexes.iter().map(name).collect()
    }

    /// Makes a second node fail briefly during the fault of the first one.
    fn second(&mut self, kind: FaultKind, other: usize, length: Duration) -> Result<(), String> {
        self.wait(length / 2)?;
        println!("{:>9}  and {kind}: {}", "", self.cluster.at(other).name());
        self.leaders.hit(&[other], kind.effect());
        self.inject(kind, other)?;
        self.wait(length / 4)?;
        self.end(kind, &[other])?;
        self.wait(length / 4)
    }

    fn begin(&mut self, plan: &FaultPlan, indexes: &[usize]) -> Result<(), String> {
        let victim = indexes[0];
        let others = (0..NODES).filter(|index| *index != victim);
        match plan.kind.effect() {
            NodeImpact::None => {}
            // The second node of a pair counts as healthy, because it reaches all other nodes.
            NodeImpact::Degraded => self.leaders.hit(&indexes[..1], NodeImpact::Degraded),
            NodeImpact::Down => self.leaders.hit(indexes, NodeImpact::Down),
        }
        let network = self.cluster.network();
        match plan.kind {
            FaultKind::Cut => network.set_around(victim, Fault::Cut),
            FaultKind::Hold => network.set_around(victim, Fault::Hold),
            FaultKind::HoldOut => others.for_each(|to| network.set(victim, to, Fault::Hold)),
            FaultKind::HoldIn => others.for_each(|from| network.set(from, victim, Fault::Hold)),
            FaultKind::CutPair => network.set_between(victim, indexes[1], Fault::Cut),
            FaultKind::HoldPair => network.set_between(victim, indexes[1], Fault::Hold),
            FaultKind::Delay => network.set_around(victim, Fault::Delay(plan.delay)),
            kind => return indexes.iter().try_for_each(|index| self.inject(kind, *index)),
        }
        Ok(())
    }

    /// Begins a fault of one process, or of its disk.
    fn inject(&mut self, kind: FaultKind, index: usize) -> Result<(), String> {
        match kind {
            FaultKind::Kill | FaultKind::Outage | FaultKind::MajorityLoss => {
                self.cluster.at_mut(index).kill_9()
            }
            FaultKind::Terminate => terminate(self.cluster.at_mut(index))?,
            FaultKind::Pause | FaultKind::ClientsLeave => self.cluster.at_mut(index).pause(),
            FaultKind::Wipe => {
                let node = self.cluster.at_mut(index);
                node.kill_9();
                node.wipe();
            }
            FaultKind::BalancerKill => self.balancers[index].kill_9(),
            FaultKind::BalancerTerminate => terminate(&mut self.balancers[index])?,
            FaultKind::BalancerPause => self.balancers[index].pause(),
            FaultKind::DiskHang => self.set_frozen(index, true)?,
            // `begin` injects network faults, and `during` slows disks.
            _ => {}
        }
        Ok(())
    }

    /// Waits for the length of a fault, and runs the steps that belong in this period.
    fn during(&mut self, plan: &FaultPlan, indexes: &[usize]) -> Result<(), String> {
        match plan.kind {
            FaultKind::DiskSlow => {
                let until = Instant::now() + plan.length;
                while Instant::now() < until {
                    self.set_frozen(indexes[0], true)?;
                    self.wait(SLOW_WAIT)?;
                    self.set_frozen(indexes[0], false)?;
                    self.wait(SLOW_PAUSE)?;
                }
                Ok(())
            }
            FaultKind::MajorityLoss => {
                let done = self.loads.wait_for_others(plan.shard, ANSWERS_BETWEEN);
                done.map_err(|why| self.with_logs(&why))?;
                self.wait(plan.length)
            }
            FaultKind::ClientsLeave => {
                self.wait(plan.length / 2)?;
                self.loads.leave();
                self.wait(plan.length / 2)
            }
            _ => self.wait(plan.length),
        }
    }

    fn end(&mut self, kind: FaultKind, indexes: &[usize]) -> Result<(), String> {
        for &index in indexes {
            match kind {
                FaultKind::Kill
                | FaultKind::Terminate
                | FaultKind::Wipe
                | FaultKind::Outage
                | FaultKind::MajorityLoss => {
                    self.cluster.at_mut(index).spawn();
                }
                FaultKind::Pause | FaultKind::ClientsLeave => self.cluster.at_mut(index).resume(),
                FaultKind::BalancerKill | FaultKind::BalancerTerminate => {
                    self.balancers[index].spawn()
                }
                FaultKind::BalancerPause => self.balancers[index].resume(),
                FaultKind::DiskHang | FaultKind::DiskSlow => self.set_frozen(index, false)?,
                _ => self.cluster.network().heal(),
            }
        }
        // A wiped replica counts as healthy only after its resync.
        if !kind.hits_balancer() && kind != FaultKind::Wipe {
            self.leaders.healed(indexes);
        }
        self.check()
    }

    fn set_frozen(&mut self, index: usize, frozen: bool) -> Result<(), String> {
        match &mut self.disks {
            Some(disks) if frozen => disks.freeze(index),
            Some(disks) => disks.thaw(index),
            None => Ok(()),
        }
    }

    /// Performs a rolling restart with a changed setting, as an operator would.
    fn rolling_restart(&mut self, setting: &str) -> Result<(), String> {
        for index in 0..NODES {
            self.wait_until_voters()?;
            self.leaders.hit(&[index], NodeImpact::Down);
            let node = self.cluster.at_mut(index);
            terminate(node)?;
            node.set_argument(setting);
            node.spawn();
            self.leaders.healed(&[index]);
        }
        self.wait_until_voters()
    }

    fn print_fault(&self, victims: &str, plan: &FaultPlan) {
        println!("{:7.2} s  {plan}: {victims}", self.started.elapsed().as_secs_f64());
    }
}

/// Stops a process with SIGTERM, and checks that it exits successfully.
fn terminate(server: &mut ServerProcess) -> Result<(), String> {
    let status = server.terminate();
    if status.success() {
        return Ok(());
    }
    Err(format!("{} ended with {status} after SIGTERM", server.name()))
}
