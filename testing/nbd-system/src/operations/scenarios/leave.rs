//! From one copied program to three copies, and back to clean machines.

use super::super::machine::Machine;
use super::super::site::Site;
use super::joined;

pub(super) const LEAVE: &str = "Leave a cluster";

/// Everything of Cinderblock on a machine, except for the copied program.
const TRACES: &str = "find /etc /usr/local /var/lib -path '*cinderblock*' -o -name 'nbd*' | sort
    grep cinderblock /etc/passwd /etc/group || true
    systemctl list-units --plain --no-legend 'nbd-*'";

const RUNS_INSTALLED_PROGRAM: &str = "for unit in nbd-replica@$NODE nbd-lb nbd-control; do
        test /proc/$(systemctl show --value --property MainPID $unit)/exe -ef /usr/local/bin/nbdctl
    done";

pub(super) fn set_up(site: &mut Site) {
    site.has_package = false;
    joined::set_up(site);
}

pub(super) fn return_to_clean_machines(site: &mut Site) {
    site.add_machine("nbd-1-4");
    let clean = site.machine("nbd-1-4").run(TRACES);
    let join = site.first().run("nbdctl invite machine nbd-1-4");
    let unwanted = site.first().run("nbdctl invite machine nbd-1-5");
    refuses(site.machine("nbd-1-4"), &unwanted, 3);
    assert_eq!(site.machine("nbd-1-4").run(TRACES), clean, "after a refused join");

    site.machine("nbd-1-4").run(&join);
    site.power_off("nbd-1-4");
    site.machine_mut("nbd-1-4").boot();
    site.machine("nbd-1-4").wait_for(&format!("nbdctl health; {RUNS_INSTALLED_PROGRAM}"));
    refuses(site.machine("nbd-1-4"), "nbdctl leave --delete-data", 3);
    site.machine("nbd-1-4").run(RUNS_INSTALLED_PROGRAM);
    site.follow(LEAVE, 0);
    assert_eq!(site.machine("nbd-1-4").run(TRACES), clean, "after the removal");

    start_and_end_trial(site.machine("nbd-1-4"));
    site.machine("client-1").run("nbdctl leave; test ! -e /usr/local/bin/nbdctl");
    spare_package(site);
    site.clients.make_progress();
}

/// The operator has copied the program to its place, so it stays.
fn start_and_end_trial(machine: &Machine) {
    machine.run("echo other > /usr/local/bin/nbdctl");
    refuses(machine, "nbdctl init trial", 3);
    machine.run("install /usr/bin/nbdctl /usr/local/bin");
    let before = machine.run(TRACES);
    machine.run(&format!("nbdctl init trial; {RUNS_INSTALLED_PROGRAM}"));
    machine.run("/usr/local/bin/nbdctl leave --delete-data --force");
    assert_eq!(machine.run(TRACES), before, "after a trial");
}

fn spare_package(site: &mut Site) {
    site.has_package = true;
    site.add_machine("nbd-1-5");
    let machine = site.machine("nbd-1-5");
    let before = machine.run(TRACES);
    machine.run("nbdctl init trial; nbdctl leave --delete-data --force");
    assert_eq!(machine.run(TRACES), before, "after a trial with the package");
}

#[track_caller]
fn refuses(machine: &Machine, script: &str, code: i32) {
    let outcome = machine.try_run(script);
    assert_eq!(outcome.code, Some(code), "{}", outcome.text());
}
