//! What goes wrong on machines and between them.

use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_sim::random::Draw as _;
use nbd_sim::time::{MILLISECOND, SECOND, SimTime};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tracing::info;

use crate::world::World;

/// Time for a service to stop. It is killed then.
const STOP_MAX: u64 = 3 * SECOND;

/// Bytes of a part of a disk that cannot be read.
const BAD_BYTES: u64 = 4096;

/// A fault.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses power.
    PowerLoss,
    /// All nodes lose power.
    Blackout,
    /// A service is told to stop, and starts again.
    Restart,
    /// A node's disk is replaced by an empty one.
    NewDisk,
    /// A bit of a node's data changes.
    BitFlip,
    /// A part of a node's disk cannot be read any more.
    BadSector,
    /// A machine stands still.
    Pause,
    /// Bytes between a machine and some others wait.
    Hold,
    /// All connections between two machines break.
    Reset,
}

impl Fault {
    /// Draws a fault. Those that clients should hardly notice come more often.
    fn draw(rng: &mut StdRng) -> Self {
        const ALL: [Fault; 16] = [
            Fault::Kill,
            Fault::Kill,
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::Blackout,
            Fault::Restart,
            Fault::Restart,
            Fault::NewDisk,
            Fault::BitFlip,
            Fault::BadSector,
            Fault::Pause,
            Fault::Pause,
            Fault::Hold,
            Fault::Hold,
            Fault::Hold,
            Fault::Reset,
        ];
        ALL[rng.random_range(0..ALL.len())]
    }
}

/// The end of a fault.
#[derive(Debug, Clone)]
pub(crate) enum Relief {
    /// The service of a machine starts, or starts again.
    Start(usize),
    /// Bytes between these machines arrive again.
    Release(Vec<(usize, usize)>),
}

impl World {
    /// Lets something go wrong.
    pub(crate) fn strike(&mut self) {
        // Disks that forget matter only if no replica remembers.
        let fault =
            if self.older.is_some() { Fault::Blackout } else { Fault::draw(&mut self.faults) };
        let servers: Vec<usize> = (1..=self.size.servers()).collect();
        let Some(&machine) = servers.choose(&mut self.faults) else { return };
        let until = self.now.plus(self.faults.span(50 * MILLISECOND, 4 * SECOND));
        let spoils = matches!(fault, Fault::NewDisk | Fault::BitFlip | Fault::BadSector);
        if spoils && !self.may_spoil(machine) {
            return;
        }
        info!(?fault, machine, "something goes wrong");
        self.struck += 1;
        match fault {
            Fault::Kill => {
                self.machines[machine - 1].kill();
                self.network.set_state(machine, true, false);
                self.reliefs.push((until, Relief::Start(machine)));
            }
            Fault::PowerLoss => {
                self.cut_power(machine);
                self.reliefs.push((until, Relief::Start(machine)));
            }
            Fault::Blackout => {
                for node in 1..=self.size.nodes {
                    self.cut_power(node);
                    self.reliefs.push((until, Relief::Start(node)));
                }
            }
            Fault::Restart => {
                self.stops[machine - 1].cancel();
                self.reliefs.push((until.plus(STOP_MAX), Relief::Start(machine)));
            }
            Fault::NewDisk => {
                self.cut_power(machine);
                self.disks[machine - 1] = MemoryDisk::new(self.faults.random());
                self.reliefs.push((until, Relief::Start(machine)));
            }
            Fault::BitFlip | Fault::BadSector => self.spoil_data(machine, fault),
            Fault::Pause => self.machines[machine - 1].pause(until),
            Fault::Hold => self.hold(machine, until),
            Fault::Reset => {
                let other = self.faults.random_range(1..=self.machines.len());
                self.network.reset(machine, other);
            }
        }
    }

    /// Only one node may lose data by itself: else no good copy might be left.
    fn may_spoil(&mut self, machine: usize) -> bool {
        machine <= self.size.nodes && *self.spoiled.get_or_insert(machine) == machine
    }

    fn spoil_data(&mut self, machine: usize, fault: Fault) {
        let disk = &self.disks[machine - 1];
        let len = disk.open("data", OpenMode::Existing).and_then(|file| file.len()).unwrap_or(0);
        if len < 2 * BAD_BYTES {
            return;
        }
        let at = self.faults.random_range(0..len - BAD_BYTES);
        if matches!(fault, Fault::BitFlip) {
            disk.flip_bit("data", at);
        } else {
            let start = at - at % BAD_BYTES;
            disk.fail_reads("data", start..start + BAD_BYTES);
        }
    }

    /// Holds what a machine and some others send each other, sometimes in one direction only.
    fn hold(&mut self, machine: usize, until: SimTime) {
        let mut ways = Vec::new();
        for other in 1..=self.machines.len() {
            if other != machine && self.faults.chance(700_000) {
                ways.extend([(machine, other), (other, machine)]);
            }
        }
        if self.faults.chance(300_000) {
            ways.retain(|(from, _)| *from == machine);
        }
        ways.iter().for_each(|(from, to)| self.network.hold(*from, *to, true));
        self.reliefs.push((until, Relief::Release(ways)));
    }

    fn cut_power(&mut self, machine: usize) {
        self.network.set_state(machine, false, false);
        self.machines[machine - 1].kill();
        if let Some(disk) = self.disks.get_mut(machine - 1) {
            let older = self.older.as_ref().and_then(|older| older.get(machine - 1));
            *disk = older.unwrap_or(disk).after_crash(self.faults.random());
        }
    }

    /// Ends a fault.
    pub(crate) fn relieve(&mut self, relief: Relief) -> anyhow::Result<()> {
        info!(?relief, "ending a fault");
        match relief {
            Relief::Start(machine) => {
                self.machines[machine - 1].kill();
                self.start(machine)
            }
            Relief::Release(ways) => {
                ways.iter().for_each(|(from, to)| self.network.hold(*from, *to, false));
                Ok(())
            }
        }
    }
}
