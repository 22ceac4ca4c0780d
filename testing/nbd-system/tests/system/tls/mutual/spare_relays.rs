//! A load balancer opens relays during an election.

use std::fs;

use nbd_ca::{BALANCER, Mode, Role, Validity};
use nbd_testkit::{Cluster, NbdClient, ServerProcess, wait_until};

use super::{policy, wait_line};
use crate::balancer::support::start;

const CLIENTS: usize = 32;

struct Site {
    clients: Vec<NbdClient>,
    balancer: ServerProcess,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let cluster = start(Cluster::builder().replicas(3).tls(policy(Mode::Require)));
        let balancer = cluster.balancer();
        let clients = (0..CLIENTS).map(|_| balancer.connect("volume").unwrap()).collect();
        Self { clients, balancer, cluster }
    }

    fn assert_serving(&mut self) {
        for (fill, client) in (1..).zip(&mut self.clients) {
            client.write(0, &[fill; 512]).unwrap();
            assert_eq!(client.read(0, 512).unwrap(), [fill; 512]);
        }
    }
}

fn open_files(process: &ServerProcess) -> usize {
    fs::read_dir(format!("/proc/{}/fd", process.pid())).unwrap().count()
}

#[test]
fn sessions_resume_over_spare_relays() {
    let mut site = Site::start();
    // On a busy machine, an election can end before its winner has a spare relay.
    wait_until("a session to use a spare relay", || {
        site.cluster.wait_until_serving();
        let leader = site.cluster.wait_leader();
        site.cluster.at_mut(leader).kill_9();
        site.assert_serving();
        site.cluster.at_mut(leader).start();
        site.balancer.metric("nbd_spare_relays_used_total{shard=\"0\"}") >= Some(1.0)
    });
}

// Method: without a majority, the election lasts until the test starts a second node.
#[test]
fn sessions_outlast_the_revocation_of_their_spare_relays() {
    let mut site = Site::start();
    let leader = site.cluster.wait_leader();
    let (survivor, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    // The survivor gets the longer log, so it wins the election.
    site.cluster.at_mut(lagging).kill_9();
    site.assert_serving();
    let with_spares = open_files(site.cluster.at(survivor)) + CLIENTS / 2;
    site.cluster.at_mut(leader).kill_9();
    wait_until("spare relays", || open_files(site.cluster.at(survivor)) >= with_spares);

    let authority = site.cluster.authority();
    authority.revoke(BALANCER).unwrap();
    authority.issue(Role::Balancer, BALANCER, &[], Validity::default()).unwrap();
    wait_line(site.cluster.at(survivor), &["closing a connection", "revoked", BALANCER]);
    wait_until("their end", || open_files(site.cluster.at(survivor)) < with_spares);
    site.cluster.at_mut(lagging).start();
    site.assert_serving();
}
