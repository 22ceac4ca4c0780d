//! How a fault is done, and what must hold while it lasts.

use std::time::{Duration, Instant};

use super::kind::{Effect, Kind};
use super::plan::Plan;
use super::{ANSWERS_BETWEEN, Chaos, Event, NODES, SHARDS};
use crate::network::Fault;
use crate::server::ServerProcess;

/// For how long each write to a slow disk waits at most.
const SLOW_WAIT: Duration = Duration::from_millis(150);

/// Time between two such waits.
const SLOW_PAUSE: Duration = Duration::from_millis(20);

/// Whom a fault hits.
struct Aim {
    /// Places of the nodes, the one that was chosen first; or that of a load balancer.
    places: Vec<usize>,
    /// Whether the first leads.
    leader: bool,
}

impl Chaos {
    /// One fault, from its choice to its end and the recovery from it.
    pub(super) fn fault(&mut self, plan: &Plan) -> Result<(), String> {
        let Plan { kind, length, .. } = *plan;
        if kind.needs_disks() && self.disks.is_none() {
            self.tell("left out", plan);
            return Ok(());
        }
        if kind == Kind::Wipe {
            // A copy that is not complete must not be the only one left.
            self.wait_until_voters()?;
        }
        let aim = self.aim(plan);
        let mut victims = self.names(kind, &aim.places);
        self.tell(&format!("{}{}", victims.join(", "), kind.role(aim.leader)), plan);
        let begin = Instant::now();
        if kind == Kind::InTurn {
            self.restart_in_turn(&plan.setting)?;
        } else {
            self.begin(plan, &aim.places)?;
            match plan.second {
                Some(second) => {
                    let other = (aim.places[0] + plan.distance) % NODES;
                    victims.extend(self.names(second, &[other]));
                    self.second(second, other, length)?;
                }
                None => self.during(plan, &aim.places)?,
            }
            self.end(kind, &aim.places)?;
        }
        let healed = Instant::now();
        if kind == Kind::Wipe {
            self.wait_until_voters()?;
            self.leaders.healed(&aim.places);
        }
        self.loads.wait_for_answers(ANSWERS_BETWEEN).map_err(|why| self.explain(&why))?;
        let (recovery, leader, second) = (healed.elapsed(), aim.leader, plan.second.is_some());
        self.events.push(Event { kind, leader, second, victims, begin, recovery });
        self.wait(plan.rest)
    }

    fn aim(&self, plan: &Plan) -> Aim {
        let other = |place: usize| (place + plan.distance) % NODES;
        let chosen = match plan.kind {
            kind if kind.hits_balancer() => {
                let places = vec![plan.place % self.balancers.len()];
                return Aim { places, leader: false };
            }
            Kind::Outage | Kind::InTurn | Kind::Leave => {
                return Aim { places: (0..NODES).collect(), leader: false };
            }
            Kind::Majority => {
                // Of the other shard, it must be one node only.
                let is_in = |shard: &[usize; 3], place: &usize| shard.contains(place);
                let [own, other] = [SHARDS[plan.shard], SHARDS[1 - plan.shard]];
                let alone = own.into_iter().filter(|place| !is_in(&other, place));
                let common = own.into_iter().filter(|place| is_in(&other, place));
                let places = alone.chain(common.skip(plan.place % 2).take(1)).collect();
                return Aim { places, leader: false };
            }
            _ => self.leaders.leader(plan.shard).filter(|_| plan.at_leader).unwrap_or(plan.place),
        };
        let leader = (0..SHARDS.len()).any(|shard| self.leaders.leader(shard) == Some(chosen));
        let places = match plan.kind {
            Kind::CutPair | Kind::HoldPair => vec![chosen, other(chosen)],
            _ => vec![chosen],
        };
        Aim { places, leader }
    }

    fn names(&self, kind: Kind, places: &[usize]) -> Vec<String> {
        let name = |place: &usize| match kind.hits_balancer() {
            true => self.balancers[*place].name().to_owned(),
            false => self.cluster.at(*place).name().to_owned(),
        };
        places.iter().map(name).collect()
    }

    /// A second node fails as well, for a moment within the first one's fault.
    fn second(&mut self, kind: Kind, other: usize, length: Duration) -> Result<(), String> {
        self.wait(length / 2)?;
        println!("{:>9}  and {kind}: {}", "", self.cluster.at(other).name());
        self.leaders.hit(&[other], kind.effect());
        self.strike(kind, other)?;
        self.wait(length / 4)?;
        self.end(kind, &[other])?;
        self.wait(length / 4)
    }

    fn begin(&mut self, plan: &Plan, places: &[usize]) -> Result<(), String> {
        let victim = places[0];
        let others = (0..NODES).filter(|place| *place != victim);
        match plan.kind.effect() {
            Effect::None => {}
            // The other end of a pair is healthy without the first.
            Effect::Weak => self.leaders.hit(&places[..1], Effect::Weak),
            Effect::Out => self.leaders.hit(places, Effect::Out),
        }
        let network = self.cluster.network();
        match plan.kind {
            Kind::Cut => network.set_around(victim, Fault::Cut),
            Kind::Hold => network.set_around(victim, Fault::Hold),
            Kind::HoldOut => others.for_each(|to| network.set(victim, to, Fault::Hold)),
            Kind::HoldIn => others.for_each(|from| network.set(from, victim, Fault::Hold)),
            Kind::CutPair => network.set_between(victim, places[1], Fault::Cut),
            Kind::HoldPair => network.set_between(victim, places[1], Fault::Hold),
            Kind::Delay => network.set_around(victim, Fault::Delay(plan.delay)),
            kind => return places.iter().try_for_each(|place| self.strike(kind, *place)),
        }
        Ok(())
    }

    /// Begins a fault of one process, or of its disk.
    fn strike(&mut self, kind: Kind, place: usize) -> Result<(), String> {
        match kind {
            Kind::Kill | Kind::Outage | Kind::Majority => self.cluster.at_mut(place).kill_9(),
            Kind::Terminate => terminate(self.cluster.at_mut(place))?,
            Kind::Pause | Kind::Leave => self.cluster.at_mut(place).pause(),
            Kind::Wipe => {
                let node = self.cluster.at_mut(place);
                node.kill_9();
                node.wipe();
            }
            Kind::BalancerKill => self.balancers[place].kill_9(),
            Kind::BalancerTerminate => terminate(&mut self.balancers[place])?,
            Kind::BalancerPause => self.balancers[place].pause(),
            Kind::DiskHang => self.set_frozen(place, true)?,
            // Of the network, or done while it lasts.
            _ => {}
        }
        Ok(())
    }

    /// What happens while a fault lasts.
    fn during(&mut self, plan: &Plan, places: &[usize]) -> Result<(), String> {
        match plan.kind {
            Kind::DiskSlow => {
                let until = Instant::now() + plan.length;
                while Instant::now() < until {
                    self.set_frozen(places[0], true)?;
                    self.wait(SLOW_WAIT)?;
                    self.set_frozen(places[0], false)?;
                    self.wait(SLOW_PAUSE)?;
                }
                Ok(())
            }
            Kind::Majority => {
                let done = self.loads.wait_for_others(plan.shard, ANSWERS_BETWEEN);
                done.map_err(|why| self.explain(&why))?;
                self.wait(plan.length)
            }
            Kind::Leave => {
                self.wait(plan.length / 2)?;
                self.loads.leave();
                self.wait(plan.length / 2)
            }
            _ => self.wait(plan.length),
        }
    }

    fn end(&mut self, kind: Kind, places: &[usize]) -> Result<(), String> {
        for &place in places {
            match kind {
                Kind::Kill | Kind::Terminate | Kind::Wipe | Kind::Outage | Kind::Majority => {
                    self.cluster.at_mut(place).spawn();
                }
                Kind::Pause | Kind::Leave => self.cluster.at_mut(place).resume(),
                Kind::BalancerKill | Kind::BalancerTerminate => self.balancers[place].spawn(),
                Kind::BalancerPause => self.balancers[place].resume(),
                Kind::DiskHang | Kind::DiskSlow => self.set_frozen(place, false)?,
                _ => self.cluster.network().heal(),
            }
        }
        // A wiped replica counts when its copy is complete.
        if !kind.hits_balancer() && kind != Kind::Wipe {
            self.leaders.healed(places);
        }
        self.check()
    }

    fn set_frozen(&mut self, place: usize, frozen: bool) -> Result<(), String> {
        match &mut self.disks {
            Some(disks) if frozen => disks.freeze(place),
            Some(disks) => disks.thaw(place),
            None => Ok(()),
        }
    }

    /// Restarts one node after the other with another setting, as an operator does.
    fn restart_in_turn(&mut self, setting: &str) -> Result<(), String> {
        for place in 0..NODES {
            self.wait_until_voters()?;
            self.leaders.hit(&[place], Effect::Out);
            let node = self.cluster.at_mut(place);
            terminate(node)?;
            node.set_argument(setting);
            node.spawn();
            self.leaders.healed(&[place]);
        }
        self.wait_until_voters()
    }

    fn tell(&self, victims: &str, plan: &Plan) {
        println!("{:7.2} s  {plan}: {victims}", self.started.elapsed().as_secs_f64());
    }
}

/// Stops a process with SIGTERM, which it must end well after.
fn terminate(server: &mut ServerProcess) -> Result<(), String> {
    let status = server.terminate();
    if status.success() {
        return Ok(());
    }
    Err(format!("{} ended with {status} after SIGTERM", server.name()))
}
