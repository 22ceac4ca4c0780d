//! The life of a cluster from `nbdctl init` and `nbdctl join`. No step edits a setting.

use std::time::{Duration, Instant};

use nbd_testkit::nbd_tls::Tls;

use super::super::machine::Machine;
use super::super::site::{QUIET_VOLUME, Site, THREE};
use super::super::wait_until;

const CREATE: &str = "Create the cluster";
const JOIN: &str = "Join two more machines";
const CLIENT: &str = "Join a client";
const ADD: &str = "Add a machine";
const LOST: &str = "Replace a lost machine";
const INVITE: &str = "Invitations";
const REVOKE: &str = "Revoke a certificate";
const RENEW: &str = "Renew certificates";
const RESTART: &str = "Restart the cluster";
pub(super) const ADDRESS: &str = "Change an address";
pub(super) const SYSTEM: &str = "Lost system disks";
pub(super) const DISK: &str = "Replace a disk";

/// The sections of [`set_up`] and [`outlive_first_machine`].
pub(super) const SECTIONS: &[(&str, usize)] = &[
    (CREATE, 1),
    (JOIN, 1),
    (CLIENT, 1),
    (ADD, 1),
    (LOST, 1),
    (INVITE, 1),
    (REVOKE, 1),
    (RENEW, 1),
    (RESTART, 1),
];

/// The machines that remain after the loss of the first, with their addresses.
const SURVIVORS: [(&str, &str); 3] =
    [("nbd-1-2", "10.0.0.2"), ("nbd-1-3", "10.0.0.3"), ("nbd-1-4", "10.0.0.4")];

/// The time that `init`, two joins and the copies may take together.
const THREE_COPIES_MAX: Duration = Duration::from_secs(60);

const TLS: &str = "/var/lib/cinderblock/tls";

/// The program of the next release, in the directory that all machines share.
const NEW_PROGRAM: &str = "/mnt/backups/nbdctl";

/// The client joins before the second machine, so that it learns all others by itself.
pub(super) fn set_up(site: &mut Site) {
    THREE.into_iter().chain(["client-1"]).for_each(|name| site.add_machine(name));
    let started = Instant::now();
    site.follow(CREATE, 0);
    let for_machines = site.invitation.clone();
    site.follow(CLIENT, 0);
    site.clients.tls = Some(open_tls(site.machine("client-1"), "client"));
    site.fill_quiet_volume();
    site.start_clients_at(THREE[0], "10.0.0.1");

    site.invitation = for_machines;
    site.follow(JOIN, 0);
    assert_voters(site.first(), THREE);
    let elapsed = started.elapsed();
    println!("from three machines to three copies: {elapsed:.1?}");
    assert!(elapsed < THREE_COPIES_MAX, "three copies took {elapsed:?}");
}

pub(super) fn outlive_first_machine(site: &mut Site) {
    site.add_machine("nbd-1-4");
    site.follow(ADD, 0);
    SURVIVORS.into_iter().for_each(|(name, address)| site.start_clients_at(name, address));
    site.first().run(&format!("nbdctl export {QUIET_VOLUME} /mnt/backups/expected.img"));
    let export = format!("nbdctl export {QUIET_VOLUME} - | cmp - /mnt/backups/expected.img");
    let learn = format!("{export}; grep 10.0.0.4 {TLS}/client/addresses.toml");
    site.machine("client-1").wait_for(&learn);

    add_job(site.first());
    let hosts = ["client-1", "nbd-1-4"];
    hosts.into_iter().for_each(|host| start_guest(site, host));
    let lost_root = open_tls(site.first(), "root");
    site.machine_mut(THREE[0]).power_off();
    site.clients.abandon_at(|name| name == THREE[0]);
    site.clients.make_progress();
    site.machine("client-1").run(&export);
    remove_lost_machine(site, &lost_root);
    let revoked = invite_and_revoke(site);
    renew(site);
    hosts.into_iter().for_each(|host| stop_guest(site.machine(host)));
    reboot(site);
    upgrade(site);
    back_up_and_restore(site.machine("nbd-1-4"));

    site.machine("client-1").run(&export);
    assert_eq!([&lost_root, &revoked].map(|tls| admissions(site, tls)), [0, 0]);
    site.final_address = "10.0.0.4";
}

/// Starts a writer at the local socket, with the rights of libvirt's qemu. It cannot reconnect.
fn start_guest(site: &Site, host: &str) {
    site.first().run(&format!("nbdctl volume create vm-{host} --size 1MiB"));
    site.machine(host).run(&format!(
        r#"probe="nbdinfo --size nbd+unix:///vm-{host}@ro?socket=/run/cinderblock/nbd.sock"
        $probe
        if setpriv --reuid=65534 --regid=cinderblock --clear-groups $probe; then exit 1; fi
        disk=$(nbdctl qemu-disk vm-{host} | grep -o 'driver=nbd.*type=unix.*resume')
        systemd-run --unit=guest --uid=nobody --gid=cinderblock-nbd sh -c \
            "while sleep 0.2; do echo write 0 4k; done | qemu-io --image-opts $disk""#
    ));
    site.machine(host).wait_for("journalctl --unit=guest | grep wrote");
}

fn stop_guest(host: &Machine) {
    let count = "$(journalctl --unit=guest | grep -c wrote)";
    let before = host.run(&format!("echo {count}"));
    host.wait_for(&format!("test {count} -gt {}", before.trim()));
    assert_eq!(host.run("systemctl stop guest; journalctl --unit=guest | sed -n /failed/p"), "");
}

/// A node waits for its disk, and returns with it. Only an invitation makes it accept an empty one.
pub(super) fn replace_disk(site: &mut Site) {
    let machine = site.machine_mut("nbd-1-3");
    let data = machine.data_directory();
    machine.power_off();
    machine.boot_without_disks();
    machine.wait_for_text("journalctl --unit nbd-replica@$NODE", "waiting for the data disk");
    assert_eq!(machine.run(&format!("ls -A {data}")), "");
    machine.run("sh /etc/mount-disks");
    machine.wait_for("nbdctl probe http://10.0.0.3:11003/readyz; nbdctl health");

    site.follow(DISK, 0);
    site.machine_mut("nbd-1-3").mount_new_disk(&data);
    site.follow(DISK, 1);
    assert_voters(site.first(), THREE);
    site.transfer(0, "nbd-1-3");
    site.final_address = "10.0.0.3";
}

/// One machine moves with its data directory, and then all move at once.
pub(super) fn change_addresses(site: &mut Site) {
    let give_address = |site: &mut Site, name, last| {
        site.machine_mut(name).power_off();
        site.machine_mut(name).address = [0, last];
        site.machine_mut(name).boot();
    };
    give_address(site, "nbd-1-3", 33);
    site.follow(ADDRESS, 0);
    site.machine("nbd-1-3").run(
        "systemctl stop nbd-replica@$NODE
        cp -r /var/lib/cinderblock/$NODE /var/lib/moved
        nbdctl join --data-dir /var/lib/moved
        find /var/lib/cinderblock/$NODE -mindepth 1 -delete
        nbdctl health --wait",
    );
    site.transfer(0, "nbd-1-3");
    site.clients.make_progress();

    site.clients.abandon_at(|_| true);
    THREE.into_iter().zip(41..).for_each(|(name, last)| give_address(site, name, last));
    site.follow(ADDRESS, 1);
    site.machine("client-1").run(&format!("nbdctl export {QUIET_VOLUME} /tmp/copy.img"));
    assert_voters(site.first(), THREE);
    site.final_address = "10.0.0.42";
}

/// `leave` deletes all that a system disk has, and keeps the data.
pub(super) fn lose_system_disks(site: &mut Site) {
    site.clients.abandon_at(|_| true);
    for name in THREE {
        site.machine(name).run("nbdctl leave --force; chown -R root: /var/lib/cinderblock/$NODE");
    }
    site.follow(SYSTEM, 1);
    site.follow(SYSTEM, 0);
    for (invite, name) in [("machine nbd-1-3 --replace", "nbd-1-3"), ("client web", "client-1")] {
        let join = site.first().wait_for(&format!("nbdctl invite {invite}"));
        site.machine(name).run(&join);
    }
    site.first().wait_for("nbdctl health --strict");
    assert_voters(site.first(), THREE);
    site.clients.tls = Some(open_tls(site.machine("client-1"), "client"));
}

fn add_job(machine: &Machine) {
    machine.run(
        "nbdctl repo init /mnt/backups/prod --key-file /tmp/prod.key
        chown -R cinderblock: /mnt/backups/prod
        nbdctl repo add shared /mnt/backups/prod --key-file /tmp/prod.key
        nbdctl job add nightly --repo shared --every 24h",
    );
}

/// The machine that had the key file is lost, and the units' sandbox applies.
fn back_up_and_restore(machine: &Machine) {
    machine.run(&format!(
        "nbdctl job run nightly --wait
        nbdctl volume restore {QUIET_VOLUME} --repo shared --as restored --wait
        nbdctl export restored - | cmp - /mnt/backups/expected.img
        nbdctl volume rm restored --yes"
    ));
}

fn remove_lost_machine(site: &mut Site, its_root: &Tls) {
    assert_eq!(admissions(site, its_root), SURVIVORS.len());
    site.follow(LOST, 0);
    assert_voters(site.machine("nbd-1-2"), SURVIVORS.map(|(name, _)| name));
    wait_until("the lost machine is revoked", || match admissions(site, its_root) {
        0 => Ok(()),
        count => Err(format!("{count} machines admit it")),
    });
}

/// Returns the revoked certificate.
fn invite_and_revoke(site: &mut Site) -> Tls {
    site.add_machine("client-2");
    site.follow(INVITE, 0);
    let tls = open_tls(site.machine("client-2"), "client");
    assert_eq!(admissions(site, &tls), SURVIVORS.len());
    site.follow(REVOKE, 0);
    assert_eq!(admissions(site, &tls), 0);
    assert_eq!(site.machine("client-2").try_run("nbdctl volume list").code, Some(5));
    site.destroy("client-2");
    tls
}

fn renew(site: &mut Site) {
    let read = format!("cat {TLS}/$NODE/server-cert.pem");
    let before = SURVIVORS.map(|(name, _)| (name, site.machine(name).run(&read)));
    site.follow(RENEW, 0);
    for (name, old) in before {
        assert_ne!(site.machine(name).run(&read), old);
    }
    site.clients.make_progress();
}

/// The enabled units bring the cluster back, although the machine that they have joined is gone.
fn reboot(site: &mut Site) {
    SURVIVORS.into_iter().for_each(|(name, _)| site.power_off(name));
    SURVIVORS.into_iter().for_each(|(name, _)| site.machine_mut(name).boot());
    let all_up = r#"nbdctl balancer list --json | jq -e 'map(.state) == ["up", "up", "up"]'"#;
    site.machine("nbd-1-2").wait_for(&format!("nbdctl health; {all_up}"));
    site.clients.make_progress();
}

/// `/usr` is read-only, so a mount stands in for the installation of a new package.
fn upgrade(site: &mut Site) {
    site.machine("nbd-1-2").run(&format!("cp /usr/bin/nbdctl {NEW_PROGRAM}"));
    for (name, _) in SURVIVORS {
        site.machine(name).run(&format!("mount --bind {NEW_PROGRAM} /usr/bin/nbdctl"));
    }
    site.clients.expect_restarts();
    site.follow(RESTART, 0);
    for (name, _) in SURVIVORS {
        site.machine(name).run(&format!(
            "for unit in nbd-replica@$NODE nbd-lb nbd-control; do
                test /proc/$(systemctl show --value --property MainPID $unit)/exe -ef {NEW_PROGRAM}
            done"
        ));
    }
}

fn open_tls(machine: &Machine, directory: &str) -> Tls {
    Tls::open_client(&machine.path(TLS).join(directory)).expect("read a TLS directory")
}

/// How many survivors let this certificate attach a volume.
fn admissions(site: &Site, tls: &Tls) -> usize {
    let targets =
        SURVIVORS.map(|(name, address)| site.clients.target(name, address).with_tls(tls.clone()));
    targets.iter().filter(|target| target.connect(QUIET_VOLUME).is_ok()).count()
}

fn assert_voters(witness: &Machine, expected: [&str; 3]) {
    let voters = r#"jq -r '.members[] | select(.role != "learner") | .node' | sort"#;
    let voters = witness.run(&format!("nbdctl shard show 0 --json | {voters}"));
    assert_eq!(Vec::from_iter(voters.lines()), expected);
}
