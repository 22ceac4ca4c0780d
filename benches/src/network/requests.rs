//! The round trips and the rates of a single writer.

use std::time::Duration;

use anyhow::Result;

use super::{Bench, Place, VOLUME_BYTES};
use crate::bounds::Bound;
use crate::fio::{Job, REPEAT, Target};
use crate::hosts::Link;
use crate::server::SINGLE_WRITER;
use crate::side_by_side::{Values, in_turn, ratios};
use crate::system::Client;

/// Far longer than the servers work on a request, so that its latency counts its round trips.
const LONG_ROUND_TRIP_MS: u32 = 20;

impl Bench<'_> {
    pub(super) fn fill(&self) -> Result<()> {
        for (_, target) in self.clients(Place::Leader)? {
            target.fill(VOLUME_BYTES)?;
        }
        Ok(())
    }

    pub(super) fn round_trips(&self) -> Result<()> {
        let round_trip = Duration::from_millis(LONG_ROUND_TRIP_MS.into());
        self.shaper.set(Link { round_trip, ..Link::UNLIMITED });
        let seconds = self.args.seconds.unwrap_or(1);
        for &place in &self.args.places {
            let (read, write) = match place {
                Place::Leader => (0.0, 1.0),
                Place::Follower => (0.0, 2.0),
                Place::Outside => (1.0, 2.0),
                Place::OutsideFollower => (2.0, 3.0),
            };
            for (name, rw, aim) in [("read", "randread", read), ("write", "randwrite", write)] {
                let job = Job { name, rw, block_kib: 4, depth: 1, seconds };
                let [trips] = in_turn(1, &self.clients(place)?, |(host, target)| {
                    let done = self.hosts.on(*host, || target.run(&job, VOLUME_BYTES, &REPEAT))?;
                    // The median would hide that only a part of the requests stays on the machine.
                    let mean_ms = 1e3 / job.rate(&done);
                    Ok([mean_ms / f64::from(LONG_ROUND_TRIP_MS)])
                })?;
                let what = format!("{}: round trips of a {name}", place.describe());
                self.table.print(&what, &trips, Some(Bound::AtMost(aim + 0.5)));
            }
        }
        Ok(())
    }

    /// Each round visits all places, because their rates are compared too.
    pub(super) fn rates(&self, job: &Job) -> Result<()> {
        let places = &self.args.places;
        let clients = places.iter().map(|it| self.clients(*it)).collect::<Result<Vec<_>>>()?;
        let [rates] = in_turn(self.args.rounds, &clients.concat(), |(host, target)| {
            if job.reads() {
                self.shaper.set(Link::UNLIMITED);
                self.hosts.on(*host, || target.warm(VOLUME_BYTES))?;
                self.shaper.set(self.args.link());
            }
            let done = self.hosts.on(*host, || target.run(job, VOLUME_BYTES, &REPEAT))?;
            Ok([job.rate(&done)])
        })?;
        let by_place = || places.iter().zip(rates.chunks(clients[0].len()));
        for (place, rates) in by_place() {
            let what = format!("{}: {}, {}", place.describe(), job.name, job.unit());
            self.table.print(&what, rates, None);
        }
        let at = |place: Place| by_place().find(|it| *it.0 == place).map(|it| it.1);
        if job.reads()
            && let (Some(follower), Some(leader)) = (at(Place::Follower), at(Place::Leader))
        {
            let pairs = follower.iter().zip(leader).take(self.sites.len());
            let shares: Values = pairs.map(|(follower, leader)| ratios(follower, leader)).collect();
            let what = format!("follower's against leader's machine: {}", job.name);
            self.table.print(&what, &shares, Some(Bound::AtLeast(0.8)));
        }
        Ok(())
    }

    /// For each system, the host of the client and its target.
    fn clients(&self, place: Place) -> Result<Vec<(usize, Target)>> {
        let mut clients = Vec::new();
        for site in &self.sites {
            let (client, balancer) = place.hosts(site.cluster.wait_leader());
            clients.push((client, site.target(balancer, SINGLE_WRITER)?));
        }
        if let Some(Client::Fio(target)) = self.ceph.as_ref().map(|ceph| &ceph.client) {
            // Each of Ceph's hosts is the primary of a part of the image.
            clients.push((place.hosts(0).0, target.clone()));
        }
        Ok(clients)
    }
}
