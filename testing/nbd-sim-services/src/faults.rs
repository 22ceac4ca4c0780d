//! Injects faults into machines, disks and the network, and ends the faults later.

use std::sync::Arc;

use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_sim::random::Draw as _;
use nbd_sim::time::{MILLISECOND, SECOND, SimTime};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tracing::info;

use crate::host::Resolver;
use crate::scenario::Profile;
use crate::world::World;
use crate::{damaged_log, operator};

/// Time for a service to stop before the simulation kills it.
const STOP_MAX: u64 = 3 * SECOND;

const BLOCK_BYTES: u64 = 4096;

/// The size of a disk that no other program fills.
pub(crate) const DISK_BYTES: u64 = 1 << 40;

const SMALL_DISK_BYTES: u64 = 60 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses power.
    PowerLoss,
    /// Two nodes of one shard lose power.
    LostMajority,
    /// All nodes lose power.
    Blackout,
    /// A service stops gracefully, and starts again with other settings.
    Restart,
    /// A new load balancer takes over from a running one.
    Takeover,
    /// A machine is frozen.
    Pause,
    /// Bytes between a machine and some others are held, and arrive late.
    Partition,
    /// Two nodes cannot reach each other. If one of them leads, the other one is isolated.
    BrokenLink,
    /// The switch port of a server drops large packets, in one direction or both.
    BlackHole,
    /// A load balancer reaches no node. Its clients continue through the other load balancer.
    CutOffBalancer,
    /// All connections between two machines are reset.
    Reset,
    /// A machine resolves names late, to a dead address first, or not at all.
    BadResolver,
    /// A node loses power, and the DNS server of all machines was on that machine.
    LostResolver,
    /// An operator removes the replicas of a node, whose clients stay attached.
    RemovedNode,
    HungDisk,
    SlowDisk,
    /// Another program uses most or all of a disk.
    FullDisk,
    /// One node has a disk that is too small for the volumes, from the start and for good.
    SmallDisk,
    /// A node gets an empty disk.
    NewDisk,
    /// A node starts from an old copy of its disk.
    OldDisk,
    /// Bits in a data file flip permanently.
    BitFlip,
    /// Reads of a data file return a wrong bit once.
    Misread,
    /// Blocks of a data file become unreadable.
    BadSector,
    /// Up to 1 MiB of consecutive blocks in a data file are damaged.
    DamagedRange,
    /// A node loses power, and its log has a flipped bit or a bad sector.
    DamagedLog,
    /// A server returns to the old release for a while.
    Downgrade,
    /// Like `downgrade`, but an operator first undoes the lock-out in the data directory.
    ForcedDowngrade,
    /// All servers lose power, and start before they have addresses and DNS.
    LateNetwork,
    /// A node gets a new address, and the nodes restart one by one.
    MovedNode,
    /// A load balancer starts while one of two shards has no majority.
    NewBalancer,
    /// A load balancer dies right after its takeover, and another one takes over.
    LostSuccessor,
    /// Hundreds of clients connect at once.
    Crowd,
    /// The clients of a volume ask for far more than its limit allows.
    LimitedVolume,
    /// A second instance of a machine attaches the volume of a device that is still alive.
    SecondInstance,
    /// The load balancer of both ends of a migration is cut off for longer than the writer timeout.
    CutOffHosts,
    /// The forwarder of a local socket loses its load balancer, again and again.
    LostForwarderLink,
    /// A single writer reads from its follower, while logs hang. Then it is fenced.
    LocalReads,
    /// A single writer reads on the machine of a follower that needs a resync.
    ReadsInResync,
    /// Some disks need up to 6 s for each access, and the leader is lost.
    SlowElection,
    /// One disk needs up to 5 s for each access, until health names it.
    LastingSlowDisk,
    /// The switch port of a node drops large packets, until health names it.
    LastingBlackHole,
    /// The links of the load balancers drop large packets, until health names them.
    BalancerBlackHole,
    /// A node gets eight empty disks in a row.
    ManyNewDisks,
    /// One replica loses a chunk.
    LostChunk,
    /// A node starts again with a smaller log.
    SmallerLog,
    /// A disk fills up during a resync, and its node is told to stop.
    FullDiskInResync,
    /// While a node is away, a client frees and refills more than half of the small disks.
    ReusedSpace,
    /// All nodes share one disk. A client fills it, and then overwrites its data.
    SharedDisk,
    /// Two nodes of one shard are isolated at once.
    TwoIsolatedNodes,
    /// An old copy of a disk and a stale replica elect a leader, and the third replica returns.
    ForkedHistory,
    /// An operator discards a damaged log while a single writer is attached.
    DiscardedLog,
    /// A helper task of a node panics.
    Panic,
    /// A node has no power for up to 30 s.
    LongOutage,
    /// All nodes of a zone have no power for up to 30 s.
    ZoneOutage,
    /// A node never returns.
    DeadNode,
    /// Any node gets an empty disk, unless a shard needs its data.
    WipedNode,
    /// An operator removes a node from the cluster.
    RetiredNode,
    /// A shard gets stale and unsafe orders for moves, and a volume of another shard.
    BadOrders,
    /// All processes of a grown cluster restart while shard 0 has no majority.
    LostFirstShard,
    /// A replaced node returns while its former shard has no majority.
    UnconfirmedRemoval,
    /// The founders are removed, and start again with their old file.
    RemovedFounders,
    /// A node fails while its new disk fills, and returns after a move away from it has failed.
    FailedMove,
    /// A load balancer repeats a write in the shard that a split has created.
    RepeatedWrite,
    /// The followers apply a split long before their leader.
    LateLeader,
    /// A node passes a split by a resync, and then both shards move to other nodes.
    MissedSplit,
    /// An operator recovers a shard from a replica that has missed a split.
    LostSplit,
    /// The three oldest nodes are replaced, and another cluster may get an old address.
    NewMachines,
    /// All nodes but one get new addresses during a power cut.
    NewAddresses,
    /// A node dies, and another one dies after the repair.
    TwoDeaths,
    /// A server with three disks loses one, and then dies.
    SeveralDisks,
    /// The disk of a running node hangs for good.
    DyingDisk,
    /// A node gets an empty disk that is too small for its replicas.
    TinyDisk,
    /// A voter misses a split, and returns when a second one fails.
    SplitInOutage,
    /// An operator recovers shards, and their lost majority returns after they have moved.
    OldMajority,
    /// An operator tries to recover healthy shards from a disk that they have long left.
    OldSurvivor,
    /// A shard loses all disks after a split, and a node from before that split returns.
    LostShard,
}

impl Fault {
    /// Faults that may overlap in any way without losing data. Repetitions are weights.
    pub(crate) const COMMON: [Self; 15] = [
        Self::Kill,
        Self::PowerLoss,
        Self::PowerLoss,
        Self::LostMajority,
        Self::Blackout,
        Self::Restart,
        Self::Restart,
        Self::Takeover,
        Self::Pause,
        Self::Partition,
        Self::Partition,
        Self::Reset,
        Self::BadResolver,
        Self::HungDisk,
        Self::SlowDisk,
    ];

    /// The faults that every world of a profile draws from.
    pub(crate) const fn specific_to(profile: Profile) -> &'static [Self] {
        match profile {
            Profile::Mixed => &[Self::Partition, Self::Takeover, Self::BlackHole],
            Profile::Migration => &[Self::Takeover, Self::Reset, Self::Kill],
            Profile::Groups => &[Self::Pause, Self::Reset, Self::Kill],
            Profile::Jobs => &[Self::Kill, Self::Pause, Self::Restart],
            Profile::Membership => &[Self::Kill],
            Profile::Damage => &[
                Self::NewDisk,
                Self::BitFlip,
                Self::Misread,
                Self::BadSector,
                Self::DamagedRange,
                Self::DamagedLog,
            ],
            Profile::Upgrade => {
                &[Self::Downgrade, Self::Downgrade, Self::ForcedDowngrade, Self::NewDisk]
            }
            Profile::FullDisks => &[Self::FullDisk; 4],
            Profile::Outage => &[
                Self::Kill,
                Self::PowerLoss,
                Self::LostMajority,
                Self::Pause,
                Self::HungDisk,
                Self::HungDisk,
                Self::SlowDisk,
                Self::OldDisk,
                Self::OldDisk,
                Self::OldDisk,
                Self::BrokenLink,
                Self::BrokenLink,
                Self::BlackHole,
                Self::BlackHole,
                Self::CutOffBalancer,
                Self::LostResolver,
                Self::RemovedNode,
                Self::SmallDisk,
            ],
            Profile::Incident => &[
                Self::LateNetwork,
                Self::MovedNode,
                Self::NewBalancer,
                Self::LostSuccessor,
                Self::Crowd,
                Self::LimitedVolume,
                Self::SecondInstance,
                Self::CutOffHosts,
                Self::LostForwarderLink,
                Self::LocalReads,
                Self::ReadsInResync,
                Self::SlowElection,
                Self::SlowElection,
                Self::LastingSlowDisk,
                Self::LastingBlackHole,
                Self::BalancerBlackHole,
                Self::ManyNewDisks,
                Self::LostChunk,
                Self::SmallerLog,
                Self::FullDiskInResync,
                Self::ReusedSpace,
                Self::SharedDisk,
                Self::TwoIsolatedNodes,
                Self::ForkedHistory,
                Self::DiscardedLog,
                Self::Panic,
                Self::BadOrders,
                Self::LostFirstShard,
                Self::UnconfirmedRemoval,
                Self::RemovedFounders,
                Self::FailedMove,
                Self::RepeatedWrite,
                Self::LateLeader,
                Self::MissedSplit,
                Self::LostSplit,
            ],
            Profile::Life => &[
                Self::NewMachines,
                Self::NewAddresses,
                Self::TwoDeaths,
                Self::SeveralDisks,
                Self::DyingDisk,
                Self::TinyDisk,
                Self::SplitInOutage,
                Self::OldMajority,
                Self::OldSurvivor,
                Self::LostShard,
            ],
            Profile::Growth => &[
                Self::LongOutage,
                Self::ZoneOutage,
                Self::DeadNode,
                Self::WipedNode,
                Self::WipedNode,
                Self::RetiredNode,
                Self::RetiredNode,
            ],
        }
    }
}

/// The end of a fault, with the numbers of the affected machines.
#[derive(Debug, Clone)]
pub(crate) enum Recovery {
    Start(usize),
    Release(Vec<(usize, usize)>),
    PassLargePackets(Vec<(usize, usize)>),
    Resolver(usize),
    DiskSpeed(usize),
    DiskSpace(usize),
    EndWrites,
    Upgrade(usize),
    /// A node joins, or returns from a long outage.
    Arrival(usize),
}

impl World {
    /// Injects one random fault of the scenario. An incident runs to its end.
    pub(crate) fn inject_fault(&mut self) -> anyhow::Result<()> {
        let Some(&fault) = self.scenario.faults.choose(&mut self.fault_rng) else { return Ok(()) };
        let machine = self.draw_target(fault);
        self.inject(fault, machine)
    }

    pub(crate) fn inject(&mut self, fault: Fault, machine: usize) -> anyhow::Result<()> {
        let until = self.now.plus(match self.scenario.profile {
            Profile::Outage => self.scenario.outage,
            _ => self.fault_rng.span(50 * MILLISECOND, 4 * SECOND),
        });
        info!(?fault, machine, now = %self.now, %until, "fault injected");
        self.fault_count += 1;
        match fault {
            Fault::Kill => {
                self.network.set_state(machine, true, false);
                self.machines[machine - 1].kill();
                self.restart_at(machine, until);
            }
            Fault::PowerLoss => self.cut_power(machine, until),
            Fault::LostMajority => self.lose_majority(until),
            Fault::Blackout => (1..=self.scenario.nodes).for_each(|n| self.cut_power(n, until)),
            Fault::Restart => {
                self.stops[machine - 1].cancel();
                self.restart_at(machine, until.plus(STOP_MAX));
            }
            Fault::Takeover => self.start_successor(machine)?,
            Fault::Pause => self.machines[machine - 1].paused_until = until,
            Fault::Partition => self.partition(machine, until),
            Fault::BrokenLink => {
                let other = machine % self.scenario.nodes + 1;
                self.hold(vec![(machine, other), (other, machine)], until);
            }
            Fault::BlackHole => self.open_black_hole(machine, until),
            Fault::CutOffBalancer => {
                let nodes = 1..=self.scenario.nodes;
                self.hold(nodes.flat_map(|n| [(machine, n), (n, machine)]).collect(), until);
                self.recoveries.push((until, Recovery::EndWrites));
            }
            Fault::Reset => self.reset(machine),
            Fault::BadResolver => {
                let kinds = [Resolver::Slow, Resolver::Failing, Resolver::DeadAddressFirst];
                let resolver = kinds[self.fault_rng.random_range(0..3)];
                self.break_resolver(machine, resolver, until);
            }
            Fault::LostResolver => {
                for other in 1..=self.machines.len() {
                    self.break_resolver(other, Resolver::Failing, until);
                }
                self.cut_power(machine, until);
            }
            Fault::RemovedNode => {
                let removal = operator::remove_node(Arc::clone(&self.records), machine);
                self.spawn(self.scenario.client_machine(), Box::pin(removal))?;
            }
            Fault::HungDisk | Fault::SlowDisk => {
                let slow = self.fault_rng.random_range(20..400) * MILLISECOND;
                let period = if fault == Fault::HungDisk { u64::MAX } else { slow };
                self.machines[machine - 1].disk_period = period;
                self.recoveries.push((until, Recovery::DiskSpeed(machine)));
            }
            Fault::FullDisk => {
                let capacity = self.fault_rng.random_range(0..64 << 20);
                self.fill_disk(machine, capacity);
                self.recoveries.push((until, Recovery::DiskSpace(machine)));
            }
            // The world starts with this fault.
            Fault::SmallDisk => {}
            Fault::Downgrade | Fault::ForcedDowngrade => {
                self.downgrade(machine, fault == Fault::ForcedDowngrade, until)?;
            }
            Fault::NewDisk => {
                self.records.releases.lock().wiped.insert(machine);
                self.cut_power(machine, until);
                self.disks[machine - 1] = MemoryDisk::new(self.fault_rng.random());
            }
            Fault::OldDisk => {
                self.cut_power(machine, until);
                self.disks[machine - 1] = self.old_disks[machine - 1].after_crash(0);
            }
            Fault::BitFlip | Fault::Misread | Fault::BadSector => self.damage_data(machine, fault),
            Fault::DamagedRange => self.damage_range(machine),
            Fault::DamagedLog => {
                self.cut_power(machine, until);
                damaged_log::damage(&self.disks[machine - 1], &mut self.fault_rng);
            }
            Fault::LateNetwork => self.start_before_network()?,
            Fault::MovedNode => self.move_node(machine)?,
            Fault::NewBalancer => self.start_balancer_in_outage(machine)?,
            Fault::LostSuccessor => self.lose_successor(machine)?,
            Fault::Crowd => self.connect_crowd(machine)?,
            Fault::LimitedVolume => self.exceed_limit(machine)?,
            Fault::SecondInstance => self.start_second_instance(machine)?,
            Fault::CutOffHosts => self.cut_off_migration(machine)?,
            Fault::LostForwarderLink => self.disturb_forwarder(machine)?,
            Fault::LocalReads => self.disturb_local_reads()?,
            Fault::ReadsInResync => self.read_during_resync()?,
            Fault::SlowElection => self.elect_on_slow_disks(machine)?,
            Fault::LastingSlowDisk => self.keep_one_disk_slow(machine)?,
            Fault::LastingBlackHole => self.keep_black_hole_at_node(machine)?,
            Fault::BalancerBlackHole => self.keep_black_hole_at_balancers(machine)?,
            Fault::ManyNewDisks => self.replace_disk_repeatedly(machine)?,
            Fault::LostChunk => self.lose_chunk(machine)?,
            Fault::SmallerLog => self.shrink_log(machine)?,
            Fault::FullDiskInResync => self.fill_disk_in_resync(machine)?,
            Fault::ReusedSpace => self.reuse_space(machine)?,
            Fault::SharedDisk => self.fill_shared_disk()?,
            Fault::TwoIsolatedNodes => self.isolate_two_nodes()?,
            Fault::ForkedHistory => self.fork_history()?,
            Fault::DiscardedLog => self.discard_log_under_writer()?,
            Fault::Panic => self.panic_in_helper(self.damaged_node)?,
            Fault::LongOutage => self.begin_long_outage(machine, false),
            Fault::ZoneOutage => self.begin_long_outage(machine, true),
            Fault::DeadNode | Fault::WipedNode | Fault::RetiredNode
                if self.is_last_way_to_map(machine) => {}
            Fault::DeadNode => self.destroy_node(machine),
            Fault::WipedNode => self.wipe_node(machine, until),
            Fault::RetiredNode => self.retire_node(machine)?,
            Fault::BadOrders => self.send_bad_orders()?,
            Fault::LostFirstShard => self.lose_first_shard()?,
            Fault::UnconfirmedRemoval => self.return_without_majority()?,
            Fault::FailedMove => self.fail_move_from_new_disk()?,
            Fault::RemovedFounders => self.restart_removed_founders()?,
            Fault::RepeatedWrite => self.repeat_write_after_split()?,
            Fault::LateLeader => self.split_ahead_of_leader()?,
            Fault::MissedSplit => self.resync_after_split()?,
            Fault::LostSplit => self.recover_behind_split()?,
            Fault::NewMachines => self.replace_oldest_nodes()?,
            Fault::NewAddresses => self.change_addresses()?,
            Fault::TwoDeaths => self.lose_two_nodes()?,
            Fault::SeveralDisks => self.lose_disks_of_one_server()?,
            Fault::DyingDisk => self.hang_disk()?,
            Fault::TinyDisk => self.install_tiny_disk()?,
            Fault::SplitInOutage => self.miss_split()?,
            Fault::OldMajority => self.return_old_majority()?,
            Fault::OldSurvivor => self.recover_old_disk()?,
            Fault::LostShard => self.lose_shard()?,
        }
        Ok(())
    }

    /// Gives a node a disk that holds its log, but not all data of a burst.
    pub(crate) fn shrink_disk(&self, machine: usize) {
        self.fill_disk(machine, SMALL_DISK_BYTES);
    }

    /// Leaves a node only `capacity` bytes of its disk.
    pub(crate) fn fill_disk(&self, machine: usize, capacity: u64) {
        // The metadata database waits for space by blocking its thread, and a world has only one
        // thread.
        self.disks[machine - 1].exempt_from_capacity("meta.redb");
        self.disks[machine - 1].set_capacity(capacity);
    }

    fn draw_target(&mut self, fault: Fault) -> usize {
        let nodes = 1..=self.scenario.nodes;
        self.fault_rng.random_range(match fault {
            // Damage on several nodes could destroy all copies of a block.
            _ if Fault::specific_to(Profile::Damage).contains(&fault) => return self.damaged_node,
            Fault::Takeover
            | Fault::CutOffBalancer
            | Fault::NewBalancer
            | Fault::LostSuccessor
            | Fault::SecondInstance
            | Fault::CutOffHosts
            | Fault::LostForwarderLink
            | Fault::LimitedVolume
            | Fault::Crowd => self.scenario.balancer_machines(),
            Fault::HungDisk | Fault::SlowDisk | Fault::FullDisk => nodes,
            _ if Fault::specific_to(Profile::Growth).contains(&fault) => nodes,
            _ if self.scenario.has_single_fault() => nodes,
            _ => 1..=self.scenario.servers(),
        })
    }

    pub(crate) fn break_resolver(&mut self, machine: usize, resolver: Resolver, until: SimTime) {
        self.machines[machine - 1].resolver = resolver;
        self.recoveries.push((until, Recovery::Resolver(machine)));
    }

    fn damage_range(&mut self, machine: usize) {
        let disk = &self.disks[machine - 1];
        let blocks = used_blocks(disk);
        let start = self.fault_rng.random_range(0..=blocks / 2);
        for block in start..blocks.min(start + self.fault_rng.random_range(16..=256)) {
            disk.flip_bit(
                "data",
                block * BLOCK_BYTES + self.fault_rng.random_range(0..BLOCK_BYTES),
            );
        }
    }

    fn damage_data(&mut self, machine: usize, fault: Fault) {
        let disk = &self.disks[machine - 1];
        let blocks = used_blocks(disk);
        for _ in 0..blocks.min(self.fault_rng.random_range(1..200)) {
            let start = self.fault_rng.random_range(0..blocks) * BLOCK_BYTES;
            let byte = start + self.fault_rng.random_range(0..BLOCK_BYTES);
            match fault {
                Fault::BitFlip => disk.flip_bit("data", byte),
                Fault::Misread => disk.flip_bit_once("data", byte),
                _ => disk.fail_reads("data", start..start + BLOCK_BYTES),
            }
        }
    }

    /// Holds the bytes between a machine and some others, sometimes in one direction only.
    fn partition(&mut self, machine: usize, until: SimTime) {
        let mut links = Vec::new();
        for other in 1..=self.machines.len() {
            if other != machine && self.fault_rng.random_bool(0.7) {
                links.extend([(machine, other), (other, machine)]);
            }
        }
        if self.fault_rng.random_bool(0.3) {
            links.retain(|(from, _)| *from == machine);
        }
        self.hold(links, until);
    }

    pub(crate) fn hold(&mut self, links: Vec<(usize, usize)>, until: SimTime) {
        links.iter().for_each(|(from, to)| self.network.hold(*from, *to, true));
        self.recoveries.push((until, Recovery::Release(links)));
    }

    /// Drops the large packets between a machine and all other services.
    pub(crate) fn open_black_hole(&mut self, machine: usize, until: SimTime) {
        let others = (1..=self.scenario.control_machine()).filter(|other| *other != machine);
        self.drop_large_packets(others.map(|other| (machine, other)).collect(), until);
    }

    /// Drops the large packets between these pairs of machines, in one direction or both.
    pub(crate) fn drop_large_packets(&mut self, pairs: Vec<(usize, usize)>, until: SimTime) {
        let back = pairs.iter().map(|(from, to)| (*to, *from)).collect();
        let links = match self.fault_rng.random_range(0..4) {
            0 => pairs,
            1 => back,
            _ => [pairs, back].concat(),
        };
        links.iter().for_each(|(from, to)| self.network.drop_large(*from, *to, true));
        self.recoveries.push((until, Recovery::PassLargePackets(links)));
    }

    fn reset(&mut self, machine: usize) {
        let other = self.fault_rng.random_range(1..=self.machines.len());
        if other == self.scenario.client_machine() {
            self.records.disrupted_servers.lock().insert(machine);
        }
        self.network.reset(machine, other);
    }

    fn lose_majority(&mut self, until: SimTime) {
        let shards = 0..self.scenario.shards;
        let [one, other, _] = self.scenario.nodes_of(self.fault_rng.random_range(shards.clone()));
        self.cut_power(one, until);
        self.cut_power(other, until);
        self.records.unavailable_shards.lock().extend(shards.filter(|&shard| {
            let nodes = self.scenario.nodes_of(shard);
            nodes.contains(&one) && nodes.contains(&other)
        }));
    }

    pub(crate) fn cut_power(&mut self, machine: usize, until: SimTime) {
        self.network.set_state(machine, false, false);
        if let Some(disk) = self.disks.get_mut(machine - 1) {
            let source = if self.disks_forget { &self.old_disks[machine - 1] } else { &*disk };
            *disk = source.after_crash(self.fault_rng.random());
        }
        // The disk is copied first, because destructors can still write and sync.
        self.machines[machine - 1].kill();
        self.restart_at(machine, until);
    }

    fn restart_at(&mut self, machine: usize, time: SimTime) {
        self.records.disrupted_servers.lock().insert(machine);
        self.recoveries.push((time, Recovery::Start(machine)));
    }

    /// Ends the faults that are due by `time`.
    pub(crate) fn recover(&mut self, time: SimTime) -> anyhow::Result<()> {
        let due: Vec<_> = self.recoveries.extract_if(.., |(due, _)| *due <= time).collect();
        for (_, recovery) in due {
            info!(?recovery, now = %self.now, "fault ended");
            match recovery {
                Recovery::Start(machine) => self.restart(machine)?,
                Recovery::Release(links) => {
                    links.iter().for_each(|(from, to)| self.network.hold(*from, *to, false));
                }
                Recovery::PassLargePackets(links) => {
                    links.iter().for_each(|(from, to)| self.network.drop_large(*from, *to, false));
                }
                Recovery::Resolver(machine) => {
                    self.machines[machine - 1].resolver = self.scenario.resolver;
                }
                Recovery::DiskSpeed(machine) => {
                    let machine = &mut self.machines[machine - 1];
                    (machine.disk_period, machine.sync_time) = (1, None);
                }
                Recovery::DiskSpace(machine) => self.disks[machine - 1].set_capacity(DISK_BYTES),
                Recovery::Upgrade(machine) => self.upgrade(machine)?,
                Recovery::Arrival(machine) => self.bring_in(machine)?,
                Recovery::EndWrites => self.records.writes_ended.cancel(),
            }
        }
        Ok(())
    }
}

/// The number of blocks at the start of the data file that are likely to hold data. The file grows
/// in large steps, and only its first slots are in use.
fn used_blocks(disk: &MemoryDisk) -> u64 {
    let len = disk.open("data", OpenMode::Existing).and_then(|file| file.len()).unwrap_or(0);
    len.min(4 << 20) / BLOCK_BYTES
}
