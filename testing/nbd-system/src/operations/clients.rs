//! The verified load of a scenario: clients of each shard at each of two load balancers.
//!
//! A client attaches to only one load balancer. An error, a wrong byte or a disconnect fails the
//! scenario, unless the scenario has announced the disconnect.

use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};
use nbd_testkit::nbd_tls::Tls;
use nbd_testkit::{Target, name_in_shard};

use super::machine::Machine;

pub(super) const SHARDS: u32 = 2;

pub(super) const NBD_PORT: u16 = 10809;

/// The machines whose load balancers have clients.
const BALANCERS: [(&str, &str); 2] = [("nbd-1-1", "10.0.0.1"), ("nbd-1-2", "10.0.0.2")];

const THREADS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The certificate of all clients, if the cluster requires one.
    pub(super) tls: Option<Tls>,
    running: Vec<(Target, Load)>,
    finished: Vec<FinishedLoad>,
}

impl Clients {
    /// Creates new volumes through `machine`, and starts the clients.
    pub(super) fn start(&mut self, machine: &Machine) {
        for (name, address) in BALANCERS {
            for shard in 0..SHARDS {
                self.add(machine, self.target(name, address), shard);
            }
        }
        self.make_progress();
    }

    /// The load balancer of the machine with this name and address.
    pub(super) fn target(&self, name: &str, address: &'static str) -> Target {
        let target = Target::remote(name, address, NBD_PORT);
        match &self.tls {
            Some(tls) => target.with_tls(tls.clone()),
            None => target,
        }
    }

    /// Starts clients of `target`, on a new volume in `shard`.
    pub(super) fn add(&mut self, machine: &Machine, target: Target, shard: u32) {
        let number = self.running.len() + self.finished.len();
        let options = LoadOptions {
            volume: name_in_shard(&format!("load{number}"), shard, SHARDS),
            threads: THREADS,
            depth: 4,
            region_bytes: 256 << 10,
            pace: 20,
            seed: number as u64,
            ..LoadOptions::default()
        };
        let (name, size) = (&options.volume, options.volume_bytes());
        machine.run(&format!("nbdctl volume create {name} --size {size}"));
        let load = Load::start(std::slice::from_ref(&target), options);
        self.running.push((target, load));
    }

    /// Waits until each client has got more answers than it can have had in flight.
    pub(super) fn make_progress(&self) {
        let counts = || self.running.iter().flat_map(|(_, load)| load.answers());
        let before: Vec<u64> = counts().collect();
        super::wait_until("all clients get answers", || {
            self.assert_sound();
            let now: Vec<u64> = counts().collect();
            let moved = now.iter().zip(&before).all(|(now, before)| *now >= before + 10);
            if moved { Ok(()) } else { Err(format!("answers: from {before:?} to {now:?}")) }
        });
    }

    pub(super) fn assert_sound(&self) {
        for (_, load) in &self.running {
            assert_eq!(load.failure(), None, "a client has failed");
        }
    }

    /// Ends the connections to a load balancer whose machine is gone, as a client's timeout would.
    pub(super) fn time_out(&self, balancer: &str) {
        for (target, load) in self.running.iter().filter(|(target, _)| target.name() == balancer) {
            target.expect_stop();
            (0..THREADS).for_each(|thread| load.leave(thread));
        }
    }

    /// Announces that each load balancer disconnects its clients once.
    pub(super) fn expect_restarts(&self) {
        self.running.iter().for_each(|(target, _)| target.expect_stop());
    }

    /// Stops the clients, once they have all answers.
    pub(super) fn stop(&mut self) {
        self.make_progress();
        for (target, load) in self.running.drain(..) {
            let load = load.stop().unwrap_or_else(|why| panic!("a client has failed: {why}"));
            let expected = target.stop_count() * THREADS as u64;
            assert_eq!(load.reconnects, expected, "reconnects to {}", target.name());
            self.finished.push(load);
        }
    }

    /// Stops clients that wait for a cluster without a majority.
    pub(super) fn abandon(&mut self) {
        self.abandon_at(|_| true);
    }

    /// Stops the clients of the load balancers that never return.
    pub(super) fn abandon_at(&mut self, is_lost: impl Fn(&str) -> bool) {
        for (_, load) in self.running.extract_if(.., |(target, _)| is_lost(target.name())) {
            let load = load.abandon().unwrap_or_else(|why| panic!("a client has failed: {why}"));
            self.finished.push(load);
        }
    }

    /// Checks that the volumes at `address` hold every acknowledged write of the stopped clients.
    pub(super) fn verify(&mut self, address: &'static str) {
        let target = self.target(address, address);
        for load in &mut self.finished {
            load.verify(&target).unwrap_or_else(|why| panic!("{why}"));
            load.check_history().unwrap_or_else(|why| panic!("{why}"));
        }
    }

    /// What the stopped clients have noticed.
    pub(super) fn report(&self) -> String {
        let sum = |count: fn(&FinishedLoad) -> u64| self.finished.iter().map(count).sum::<u64>();
        let stalls = self.finished.iter().flat_map(|load| &load.stalls);
        let pause = stalls.map(|stall| stall.length()).max().unwrap_or_default().as_secs_f64();
        let (requests, reconnects) = (sum(|load| load.operations), sum(|load| load.reconnects));
        format!("{requests} requests, {reconnects} reconnects, longest pause {pause:.1} s")
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for (_, load) in self.running.drain(..) {
            // Clients still run only after a failure, which has its own message.
            let _ = load.abandon();
        }
    }
}
