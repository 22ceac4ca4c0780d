//! Upgrades from earlier releases. `cargo xtask upgrade-test` runs a longer version.
//!
//! The releases are not part of this repository, so the tests are skipped without them: see
//! `docs/internals/TESTING.md`.

use std::path::Path;

use nbd_system::upgrade::{self, Release, RollOptions};
use nbd_testkit::{seed, tools};

/// Calls `test` with each of `releases` and the program under test, or skips the calling test.
fn for_each(releases: impl IntoIterator<Item = Release>, test: impl Fn(&Release, &Path)) {
    let releases = Vec::from_iter(releases);
    let missing = tools::missing(&upgrade::TOOLS);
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

/// Each release takes about a minute, so four tests divide them.
mod clients_notice_no_rolling_upgrade_and_no_return {
    use super::*;

    fn roll_every_fourth_release(first: usize) {
        for_each(Release::all().into_iter().skip(first).step_by(4), |release, program| {
            println!("{}", upgrade::roll(release, program, &RollOptions::short(seed())));
        });
    }

    #[test]
    fn part_1() {
        roll_every_fourth_release(0);
    }

    #[test]
    fn part_2() {
        roll_every_fourth_release(1);
    }

    #[test]
    fn part_3() {
        roll_every_fourth_release(2);
    }

    #[test]
    fn part_4() {
        roll_every_fourth_release(3);
    }
}

mod every_run {
    use super::*;

    #[test]
    fn each_replica_serves_the_data_of_earlier_releases() {
        for_each(Release::all(), upgrade::open_data);
    }

    #[test]
    fn the_backups_of_earlier_releases_are_restored_and_continued() {
        for_each(Release::all().into_iter().filter(Release::has_backups), upgrade::open_backups);
    }
}
