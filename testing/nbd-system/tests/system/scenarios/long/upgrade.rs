//! Upgrades from earlier releases. `cargo xtask upgrade-test` runs a longer version.
//!
//! The releases are not part of this repository, so the tests are skipped without them: see
//! `docs/internals/TESTING.md`.

use std::path::Path;

use nbd_system::upgrade::{self, Release, RollOptions};
use nbd_testkit::{seed, tools};

/// Calls `test` with each release and the program under test, or skips the calling test.
fn for_each_release(test: impl Fn(&Release, &Path)) {
    let (releases, missing) = (Release::all(), tools::missing(&upgrade::TOOLS));
    if releases.is_empty() || !cfg!(target_arch = "x86_64") {
        return tools::skip(file!(), "needs earlier releases, which run on x86-64");
    }
    if !missing.is_empty() {
        return tools::skip(file!(), &format!("needs {}", missing.join(" ")));
    }
    for release in &releases {
        println!("release {}", release.name());
        test(release, &nbd_testkit::binary("nbdctl"));
    }
}

#[test]
fn each_replica_serves_the_data_of_earlier_releases() {
    for_each_release(upgrade::open_data);
}

#[test]
fn clients_notice_no_rolling_upgrade_and_no_return() {
    for_each_release(|release, program| {
        println!("{}", upgrade::roll(release, program, &RollOptions::short(seed())));
    });
}
