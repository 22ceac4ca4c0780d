//! Two of three machines and their disks are destroyed under load.

use super::super::site::Site;
use super::start_other_cluster;

pub(super) const RESCUE: &str = "Read volumes without a cluster";

/// The survivor was the leader, so its images hold every acknowledged write.
pub(super) fn rescue(site: &mut Site) {
    site.make_leader("nbd-1-1");
    lose_majority(site);
    start_other_cluster(site);
    site.follow(RESCUE, 0);
    site.final_address = "10.0.1.1";
}

fn lose_majority(site: &mut Site) {
    site.destroy("nbd-1-2");
    site.destroy("nbd-1-3");
    site.first().wait_for_text("nbdctl health", "Lost majority");
    site.clients.abandon();
}
