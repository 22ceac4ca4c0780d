//! The clients that stay attached to the load balancers during a whole run.

use nbd_proto::ReplyStyle;
use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};
use nbd_testkit::{ConnectOptions, NbdClient, Target};

use super::cluster::{BALANCERS, MixedCluster, REPLICAS};

/// The volume of the idle clients. Each of them owns one block.
const IDLE_VOLUME: &str = "idle";

const BLOCK: usize = 4096;

/// A verified load, and clients that are idle while processes are replaced.
#[derive(Debug)]
pub(super) struct Clients {
    load: Load,
    targets: Vec<Target>,
    /// One client for each load balancer and reply style. A takeover must preserve the style.
    idle: Vec<(ReplyStyle, NbdClient)>,
    /// The byte that the idle clients wrote last.
    fill: u8,
}

impl Clients {
    pub(super) fn attach(cluster: &MixedCluster, options: LoadOptions) -> Self {
        for name in [&options.volume, IDLE_VOLUME] {
            let size = format!("--size={}", options.volume_bytes());
            cluster.nbdctl(cluster.control_version(), &["volume", "create", name, &size]);
        }
        // The load fails if a connection to an external target breaks.
        let target = |index| {
            let balancer = cluster.balancer(index);
            Target::external(balancer.name(), balancer.nbd_address().1)
        };
        let targets: Vec<Target> = (0..BALANCERS).map(target).collect();
        let mut idle = Vec::new();
        for target in &targets {
            for replies in [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended] {
                let options = ConnectOptions {
                    export: IDLE_VOLUME.to_owned(),
                    replies,
                    allocation_context: replies != ReplyStyle::Simple,
                    ..ConnectOptions::default()
                };
                let client = NbdClient::connect_with(target.address(), &options);
                idle.push((replies, client.expect("attach an idle client")));
            }
        }
        let options = LoadOptions { aligns_trims: true, ..options };
        Self { load: Load::start(&targets, options), targets, idle, fill: 0 }
    }

    /// Waits until each connection of the load has `answers` more answers. Then each idle client
    /// reads its previous write, and writes again.
    pub(super) fn check(&mut self, answers: u64) {
        self.load.wait_for_answers(answers).unwrap_or_else(|why| panic!("the load failed: {why}"));
        let (before, next) = (self.fill, self.fill.wrapping_add(1));
        for (index, (style, client)) in self.idle.iter_mut().enumerate() {
            let (offset, who) = ((index * BLOCK) as u64, format!("idle client {index}, {style:?}"));
            assert!(client.read(offset, BLOCK).expect(&who) == [before; BLOCK], "{who}: bad data");
            client.write(offset, &[next; BLOCK]).expect(&who);
            if *style != ReplyStyle::Simple {
                assert_eq!(client.block_status(offset, BLOCK as u64).expect(&who).len(), 1);
            }
        }
        self.fill = next;
    }

    /// Stops all clients, and verifies the load's volume on each replica.
    pub(super) fn finish(self, cluster: &MixedCluster) -> FinishedLoad {
        for (_, client) in self.idle {
            client.disconnect().expect("disconnect an idle client");
        }
        let mut load = self.load.stop().unwrap_or_else(|why| panic!("the load failed: {why}"));
        assert_eq!((load.lost, load.reconnects), (0, 0), "lost requests and reconnects");
        for (leader, target) in (0..REPLICAS).zip(self.targets.iter().cycle()) {
            cluster.make_leader(leader);
            load.verify(target).unwrap_or_else(|why| panic!("{why}"));
        }
        load.check_history().unwrap_or_else(|why| panic!("{why}"));
        load
    }
}
