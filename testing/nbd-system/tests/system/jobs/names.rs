//! The commands that take a repository or a job by its name in the cluster.

use super::support::Site;

#[test]
fn job_set_changes_only_the_given_settings() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("job add nightly --repo offsite --at 02:00 --keep daily:14 -l tier=gold");
    let job = shell.json("job set nightly --at 03:00 --time-zone Asia/Tokyo");
    assert!(job["at"] == "03:00" && job["keep"] == "daily:14", "{job}");
    assert_eq!(job["labels"]["tier"], "gold");
    for (line, code, cause) in [
        ("job set nightly", 64, "--keep"),
        ("job set nightly --keep often:3", 64, "--keep"),
        ("job set nightly --keep last:1 --unset keep", 64, "--unset"),
        ("job set nightly --repo typo", 2, "typo"),
        ("job set typo --at 04:00", 2, "no job"),
        ("job show typo", 2, "no job"),
    ] {
        shell.prints(line, code, cause);
    }
    assert_eq!(shell.json("job show nightly"), job);

    shell.run("job set nightly --every 2d --unset label");
    shell.prints("job show nightly", 0, "daily:14");
    let was = "job add nightly --repo offsite --every 2d --keep daily:14\n";
    shell.prints("job add nightly --repo offsite --at 02:00 --replace", 0, was);
}
