//! Two of three machines and their disks are destroyed under load.

use nbd_testkit::name_in_shard;

use super::super::clients::SHARDS;
use super::super::ledger::Ledger;
use super::super::site::{QUIET_VOLUME, Site, THREE, attach};
use super::super::wait_until;
use super::backups::volumes;
use super::start_other_cluster;

pub(super) const LOST: &str = "Lost majority";
pub(super) const RESCUE: &str = "Read volumes without a cluster";

/// The survivor was the leader, and stops cleanly. It therefore has every acknowledged write.
pub(super) fn recover_leader(site: &mut Site) {
    site.make_leader("nbd-1-1");
    let before = volumes(site.first());
    let mut old_client = attach("10.0.0.1", QUIET_VOLUME);
    lose_majority(site);
    site.follow(LOST, 0);
    recover(site);
    assert!(old_client.write(0, &[0xee; 512]).is_err(), "a client continues after the recovery");
    assert_eq!(volumes(site.first()), before);
    site.clients.verify("10.0.0.1");
    site.start_clients();
    site.make_leader("nbd-1-3");
}

/// The survivor was cut off before the loss. It lacks only writes after the entry of the report.
pub(super) fn recover_stale_follower(site: &mut Site) {
    site.clients.stop();
    let start =
        |shard| Ledger::start(site.first(), "10.0.0.2", name_in_shard("ledger", shard, SHARDS));
    let mut ledgers: Vec<Ledger> = (0..SHARDS).map(start).collect();
    ledgers.iter().for_each(|ledger| ledger.wait_for_writes(20));
    // A transfer ensures that the survivor has all writes so far.
    site.make_leader("nbd-1-1");
    site.make_leader("nbd-1-2");
    let before = volumes(site.first());
    site.first().drop_packets("iifname eth0 drop", "");
    ledgers.iter().for_each(|ledger| ledger.wait_for_writes(50));
    // The writes that are counted first are in the entries up to the index that is read second.
    let sample = |(shard, ledger): (u32, &Ledger)| {
        let writes = ledger.acknowledged();
        let shard = site.machine("nbd-1-2").ask(&format!("shard show {shard}"));
        (writes, shard["committed"].as_u64().expect("the commit index"))
    };
    let samples: Vec<(u64, u64)> = (0..).zip(&ledgers).map(sample).collect();
    THREE[1..].iter().for_each(|name| site.destroy(name));
    ledgers.iter_mut().for_each(Ledger::stop);
    site.first().pass_packets();

    let report = site.follow(LOST, 0);
    let number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let announced: Vec<u64> =
        report.split("acknowledged after entry ").skip(1).filter_map(number).collect();
    assert_eq!(announced.len(), ledgers.len(), "{report}");
    recover(site);
    assert_eq!(volumes(site.first()), before);
    for ((ledger, (writes, committed)), last) in ledgers.iter().zip(samples).zip(announced) {
        // Each write has an entry of its own, and only the entries after `last` may be lost.
        let (stored, may_be_lost) = (ledger.stored("10.0.0.1"), committed - last);
        assert!(stored < writes, "the survivor was not behind");
        assert!(writes - stored <= may_be_lost, "{stored} of {writes} writes remain\n{report}");
    }
    site.start_clients();
}

/// The images of the former leader hold every acknowledged write.
pub(super) fn rescue(site: &mut Site) {
    site.make_leader("nbd-1-1");
    lose_majority(site);
    start_other_cluster(site);
    site.follow(RESCUE, 0);
    site.final_address = "10.0.1.1";
}

fn lose_majority(site: &mut Site) {
    THREE[1..].iter().for_each(|name| site.destroy(name));
    wait_until("health refers to the page", || {
        let health = site.first().try_run("nbdctl health");
        if health.code == Some(4) && health.text().contains(LOST) {
            Ok(())
        } else {
            Err(health.text())
        }
    });
    site.clients.abandon();
}

fn recover(site: &mut Site) {
    THREE[1..].iter().for_each(|name| site.add_machine(name));
    site.follow(LOST, 1);
    site.wait_for_voters(&THREE);
}
