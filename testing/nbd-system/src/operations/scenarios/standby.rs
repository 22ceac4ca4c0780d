//! A standby in a second cluster. Both clusters are from `nbdctl init`.

use super::super::machine::Machine;
use super::super::site::Site;

const SET_UP: &str = "Set up a standby";
const FAIL_BACK: &str = "Fail back";

pub(super) const SECTIONS: &[(&str, usize)] = &[(SET_UP, 1), (FAIL_BACK, 1)];

const SITE_B: &str = "test-1";

/// The content that `db` must have, in the directory that all machines share.
const IMAGE: &str = "/mnt/backups/db.img";

pub(super) fn fail_over_and_back(site: &mut Site) {
    site.add_machine(SITE_B);
    site.machine(SITE_B).run("nbdctl init site-b");
    write(site.first(), "--create");
    site.follow(SET_UP, 0);
    assert_content(site.machine(SITE_B));

    // A change of the CA ends only after the service has renewed its certificate.
    site.machine(SITE_B).run("nbdctl ca rotate --timeout 90s");

    site.machine(SITE_B).wait_for("nbdctl volume promote db");
    write(site.machine(SITE_B), "--overwrite");
    site.follow(FAIL_BACK, 0);
    assert_content(site.first());

    write(site.first(), "--overwrite");
    // The next round would begin only in a minute.
    site.first().run("systemctl restart nbd-mirror@db");
    assert_content(site.machine(SITE_B));
}

fn write(machine: &Machine, flag: &str) {
    machine.run(&format!("head -c 1M /dev/urandom > {IMAGE}"));
    // A round of the mirror can be attached for a moment.
    machine.wait_for(&format!("nbdctl import {IMAGE} db --format raw {flag}"));
}

fn assert_content(machine: &Machine) {
    machine.wait_for(&format!("nbdctl export db - | cmp - {IMAGE}"));
}
