//! The list of scenarios. Each starts with the cluster of the page under load, and ends with a
//! check of all volumes. A scenario does by itself what the page says in prose.

mod backups;
mod disks;
mod joined;
mod leave;
mod machines;
mod majority;
mod network;
mod services;
mod several_disks;
mod standby;

use super::Scenario;
use super::site::{PIN_ID, SET_UP, Site};

/// Many procedures end with this section.
const ROLL_OUT: &str = "Change cluster.toml";

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        set_up: joined::set_up,
        ..scenario("init-and-join", joined::SECTIONS, joined::outlive_first_machine)
    },
    Scenario {
        set_up: joined::set_up,
        ..scenario("joined-disk", &[(joined::DISK, 2)], joined::replace_disk)
    },
    Scenario {
        set_up: joined::set_up,
        ..scenario("joined-addresses", &[(joined::ADDRESS, 2)], joined::change_addresses)
    },
    Scenario {
        set_up: joined::set_up,
        ..scenario("joined-system-disks", &[(joined::SYSTEM, 2)], joined::lose_system_disks)
    },
    Scenario {
        programs: &["losetup", "mkfs.ext4"],
        set_up: several_disks::set_up,
        ..scenario("several-disks", several_disks::SECTIONS, several_disks::lose_and_replace_disks)
    },
    Scenario {
        programs: &["userdel"],
        set_up: leave::set_up,
        ..scenario("leave", &[(leave::LEAVE, 1)], leave::return_to_clean_machines)
    },
    Scenario {
        set_up: joined::set_up,
        ..scenario("standby", standby::SECTIONS, standby::fail_over_and_back)
    },
    scenario(
        "wrong-address",
        &[(SET_UP, 2), (PIN_ID, 1), (network::CAUSE, 4)],
        network::wrong_address,
    ),
    scenario("network-faults", &[], network::faults),
    scenario("power-failure", &[], machines::power_failure),
    scenario("reboot", &[(machines::STOP, 3)], machines::reboot),
    scenario("change-file", &[(ROLL_OUT, 1)], services::change_file),
    scenario("restart", &[(services::RESTART, 1)], services::restart),
    scenario("preferred-leader", &[(services::PREFER, 1)], services::prefer_leader),
    scenario("replace-disk", &[(disks::REPLACE, 2)], disks::replace),
    scenario("missing-disk", &[(disks::MISSING, 1)], disks::missing),
    scenario("all-disks-missing", &[(disks::ALL_MISSING, 2)], disks::all_missing),
    scenario("replace-machine", &[(machines::REPLACE, 1)], machines::replace),
    scenario("repaired-machine", &[(machines::REPAIRED, 1)], machines::repaired),
    scenario("rename", &[(machines::RENAME, 1)], machines::rename),
    scenario("new-address", &[(network::NEW_ADDRESS, 1)], network::new_address),
    scenario("five-replicas", &[(machines::NUMBER, 2)], machines::five_and_back),
    scenario("move-directory", &[(disks::MOVE, 1)], disks::move_directory),
    scenario("backup", &[(backups::BACK_UP, 1), (backups::RESTORE, 1)], backups::restore),
    scenario("copy", &[(backups::COPY, 2)], backups::copy),
    scenario("lost-majority", &[(majority::LOST, 2)], majority::recover_leader),
    scenario("stale-survivor", &[], majority::recover_stale_follower),
    scenario("rescue", &[(majority::RESCUE, 1)], majority::rescue),
    Scenario {
        programs: &["keepalived"],
        ..scenario("floating-address", &[(network::FLOATING, 1)], network::floating_address)
    },
    scenario("forwarder", &[(network::FORWARDER, 1)], network::forwarder),
    scenario("tokens", &[(services::TOKENS, 1)], services::tokens),
    scenario("logs", &[(services::LOGS, 1)], services::logs),
];

const fn scenario(
    name: &'static str,
    sections: &'static [(&'static str, usize)],
    steps: fn(&mut Site),
) -> Scenario {
    Scenario { name, sections, programs: &[], set_up: Site::set_up, steps }
}

/// Replaces all occurrences of `old`, of which there must be one at least.
fn edited(text: &str, old: &str, new: &str) -> String {
    assert!(text.contains(old), "{old:?} is not in {text}");
    text.replace(old, new)
}

/// Starts a cluster with another name and one shard, on the machine `test-1`.
fn start_other_cluster(site: &mut Site) {
    site.add_machine("test-1");
    let machine = site.machine("test-1");
    machine.prepare_edit(
        "cluster.toml",
        r#"name = "other"
        shards = [{ replicas = ["nbd-1-1"] }]
        [[nodes]]
        name = "nbd-1-1"
        nbd = "10.0.1.1:11001"
        grpc = "10.0.1.1:11002"
        http = "10.0.1.1:11003""#,
    );
    machine.run("editor /etc/cinderblock/cluster.toml");
    machine.run("systemctl start nbd-replica@$NODE nbd-lb nbd-control");
    machine.wait_for("nbdctl health && nbdctl probe http://127.0.0.1:8080/readyz");
}
