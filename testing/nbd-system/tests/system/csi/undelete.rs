//! Deleted claims in a cluster that keeps deleted volumes.

use std::fs;
use std::sync::mpsc;
use std::thread;

use nbd_csi::v1::ListSnapshotsRequest;
use nbd_testkit::{nbdctl, wait_until};
use serde_json::Value;
use tonic::Code;

use super::driver::{Driver, MIB, Site, assert_refused, claim, clone_of};
use super::faults::proxy;
use crate::up::support::exits;

/// The first byte of a claim in its snapshots, and afterwards.
const OLD: u8 = 1;
const NEW: u8 = 2;

impl Site {
    pub(super) fn keeping(time: &str) -> Self {
        let mut site = Self::start();
        site.cluster.wait_for_map();
        site.run(&format!("cluster set --keep-deleted {time}"), 0);
        site
    }

    /// Runs `nbdctl`, which must exit with `code`. Returns both of its outputs.
    #[track_caller]
    pub(super) fn run(&self, line: &str, code: i32) -> String {
        let mut command = nbdctl();
        command.env("NBDCTL_SERVER", format!("127.0.0.1:{}", self.control.http_address().1));
        command.env("NBDCTL_NBD", format!("127.0.0.1:{}", self.balancer.nbd_address().1));
        command.env("XDG_STATE_HOME", self.cluster.directory());
        command.current_dir(self.cluster.directory()).args(line.split(' '));
        let (output, errors) = exits(&mut command, code);
        String::from_utf8(output).unwrap() + &errors
    }

    /// Creates a claim with these snapshots. Those named `k8s…` are VolumeSnapshots.
    fn fill(&self, driver: &Driver, name: &str, snapshots: &[&str]) -> String {
        let volume = driver.create(&claim(name, 16 * MIB)).unwrap().volume_id;
        self.swap_byte(&volume, OLD);
        for snapshot in snapshots {
            match snapshot.starts_with("k8s") {
                true => driver.snapshot(&volume, snapshot).unwrap(),
                false => self.run(&format!("snapshot create {volume} {snapshot}"), 0),
            };
        }
        self.swap_byte(&volume, NEW);
        volume
    }

    fn snapshots_of(&self, volume: &str) -> Vec<String> {
        self.names(&format!("volumes/{}/snapshots", volume.replace('/', "%2F")))
    }

    fn labels(&self, volume: &str) -> Value {
        self.volume(volume)["labels"].clone()
    }
}

#[test]
fn each_deleted_claim_returns_whole() {
    let site = Site::keeping("1h");
    let driver = site.driver();
    // The snapshots of each claim, and those that Kubernetes deletes after the claim.
    let cases: [(&[&str], &[&str]); 5] = [
        (&[], &[]),
        (&["manual"], &[]),
        (&["k8s-a", "manual"], &[]),
        (&["k8s-b", "k8s-c"], &["k8s-b"]),
        (&["k8s-d", "manual"], &["k8s-d"]),
    ];
    let mut claims = Vec::new();
    for (number, (snapshots, deleted)) in cases.into_iter().enumerate() {
        let volume = site.fill(&driver, &format!("pvc-{number}"), snapshots);
        claims.push((volume.clone(), site.labels(&volume), snapshots));
        for _ in 0..2 {
            driver.delete(&volume).unwrap();
            for snapshot_id in deleted.iter().map(|name| format!("{volume}@{name}")) {
                driver.delete_snapshot(&snapshot_id).unwrap();
                let by_id = ListSnapshotsRequest { snapshot_id, ..Default::default() };
                assert!(driver.list(by_id).unwrap().0.is_empty());
            }
        }
    }
    assert_eq!(site.names("volumes"), ["kubernetes/pvc-2", "kubernetes/pvc-3"]);
    let (mut listed, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(query) = cursor {
        let page = site.control.get(&format!("/api/v1/deleted-volumes?limit=2{query}")).json();
        listed.extend(page["items"].as_array().unwrap().iter().map(|it| it["name"].clone()));
        cursor = page["next"].as_str().map(|next| format!("&cursor={next}"));
    }
    assert_eq!(listed, Vec::from_iter(claims.iter().rev().map(|it| it.0.as_str())));

    for (volume, labels, snapshots) in claims {
        site.run(&format!("volume undelete {volume}"), 0);
        assert_eq!(site.swap_byte(&volume, 0), NEW, "{volume}");
        assert_eq!(site.labels(&volume), labels);
        assert_eq!(site.snapshots_of(&volume), snapshots);
        assert_eq!(driver.expand(&volume, 32 * MIB).unwrap(), 32 * MIB);
    }
    assert!(site.names("deleted-volumes").is_empty());
    let known = driver.list(ListSnapshotsRequest::default()).unwrap().0;
    assert_eq!(known.len(), 2, "{known:?}");
}

#[test]
fn a_quota_refuses_claims_until_one_is_deleted() {
    let site = Site::keeping("1h");
    let driver = site.driver();
    let set = || site.control.send("PATCH", "/api/v1/projects/kubernetes", &[], "{}");
    wait_until("the format level of quotas", || set().status == 200);
    site.run("project set kubernetes --quota 20MiB", 0);
    let (first, second) = (claim("first", 16 * MIB), claim("second", 16 * MIB));
    let volume = driver.create(&first).unwrap().volume_id;
    let (code, facts) = (Code::ResourceExhausted, "quota of 20MiB and uses 16MiB");
    assert_refused(driver.create(&second), code, facts);
    assert_refused(driver.create(&clone_of(&volume, claim("clone", 0))), code, facts);
    assert_refused(driver.expand(&volume, 32 * MIB), code, facts);
    driver.create(&first).unwrap();
    driver.delete(&volume).unwrap();
    driver.create(&second).unwrap();
}

#[test]
fn a_kept_claim_rests_until_its_undelete() {
    let site = Site::keeping("1h");
    let driver = site.driver();
    let volume = site.fill(&driver, "pvc", &["k8s"]);
    driver.modify(&volume, &[("snapshots", "monthly:1")]).unwrap();
    driver.delete(&volume).unwrap();
    assert!(site.volume(&volume)["snapshot_schedule"].is_null());
    assert_refused(driver.create(&clone_of(&volume, claim("late", 0))), Code::NotFound, &volume);
    site.run("repo init r --key-file key", 0);
    assert!(site.run(&format!("backup r {volume}"), 3).contains("it was deleted"));
    assert!(site.run(&format!("volume undelete {volume} --as b"), 3).contains("keep its name"));

    site.run(&format!("volume undelete {volume}"), 0);
    assert_eq!(site.volume(&volume)["snapshot_schedule"], "monthly:1");
    site.run(&format!("backup r {volume}"), 0);
}

#[test]
fn a_driver_with_the_token_of_a_project_keeps_claims() {
    let mut site = Site::keeping("1h");
    let volume = site.fill(&site.driver(), "pvc", &["k8s"]);
    let [tokens, token] = ["tokens", "token"].map(|name| site.cluster.directory().join(name));
    let secret = "0123456789abcdef0123456789abcdef";
    fs::write(&tokens, format!("admin/kubernetes:csi:{secret}\n")).unwrap();
    fs::write(&token, secret).unwrap();
    let control = site.cluster.control_with(&[&format!("--token-file={}", tokens.display())]);
    let flag = format!("--token-file={}", token.display());
    site.driver_with(control.http_address().1, &[&flag]).delete(&volume).unwrap();
    site.control = control;
    site.run(&format!("volume undelete {volume} {flag}"), 0);
    assert_eq!(site.balancer.connect(&volume).unwrap().read(0, 1).unwrap(), [NEW][..]);
}

// Without a time, the deletion itself empties the volume.
#[test]
fn an_undelete_at_any_step_of_the_emptying_wins_or_fails() {
    let site = Site::keeping("0s");
    let (pauses, paused) = mpsc::channel();
    let port = proxy(site.control.http_address(), move || {
        let (resume, resumed) = mpsc::channel::<()>();
        pauses.send(resume).unwrap();
        resumed.recv().is_err()
    });
    let volumes = {
        let driver = site.driver();
        Vec::from_iter((0..9).map(|n| site.fill(&driver, &format!("p{n}"), &[&format!("k8s{n}")])))
    };
    let (driver, mut outcomes) = (site.driver_at(port), Vec::new());
    for (step, volume) in volumes.iter().enumerate() {
        let (id, labels) = (site.volume(volume)["id"].clone(), site.labels(volume));
        let path = format!("/api/v1/deleted-volumes/{}/undelete", id.as_str().unwrap());
        let (mut responses, mut is_back) = (0, false);
        thread::scope(|scope| {
            let deletion = scope.spawn(|| driver.delete(volume).unwrap());
            wait_until("the end of the deletion", || {
                for _resume in paused.try_iter() {
                    is_back |= responses == step
                        && site.control.send("POST", &path, &[], "").status == 200;
                    responses += 1;
                }
                deletion.is_finished()
            });
        });
        if is_back {
            assert_eq!((site.swap_byte(volume, 0), site.labels(volume)), (NEW, labels));
        } else {
            assert_eq!(site.volume(volume)["size"], 4096, "step {step}");
        }
        outcomes.push(is_back);
    }
    assert!(outcomes.contains(&true) && outcomes.ends_with(&[false]), "{outcomes:?}");
}

mod long {
    use super::*;

    #[test]
    fn a_new_driver_empties_only_the_claims_whose_time_has_ended() {
        let site = Site::keeping("1h");
        let driver = site.driver();
        let delete = |name: &str| {
            let volume = site.fill(&driver, name, &[&format!("k8s-{name}"), "manual"]);
            driver.delete(&volume).unwrap();
            volume
        };
        let [kept, purged] = ["a-kept", "z-purged"].map(delete);
        site.run(&format!("volume purge {purged} --yes"), 0);
        site.run("cluster set --keep-deleted 15s", 0);
        // The shorter time must not apply to an earlier deletion.
        driver.delete_snapshot(&format!("{kept}@k8s-a-kept")).unwrap();
        let undeleted = delete("b-undeleted");
        site.run(&format!("volume undelete {undeleted}"), 0);
        let rescued = delete("c-rescued");
        site.run(&format!("volume rollback {rescued} manual"), 0);
        let expired = delete("y-expired");
        drop(driver);

        let driver = site.driver();
        for volume in [&expired, &purged] {
            wait_until("the emptying", || {
                let found = site.volume(volume);
                found["size"] == 4096 && found["labels"]["cinderblock/kept-until"].is_null()
            });
            assert_eq!(site.snapshots_of(volume).len(), 1);
            site.run(&format!("volume undelete {volume}"), 2);
        }
        assert_eq!([&kept, &undeleted, &rescued].map(|it| site.swap_byte(it, 0)), [NEW, NEW, OLD]);

        let snapshot = format!("{expired}@k8s-y-expired");
        let restored = driver.create(&clone_of(&snapshot, claim("restored", 0))).unwrap();
        driver.delete_snapshot(&snapshot).unwrap();
        assert!(!site.names("volumes").contains(&expired));
        assert_eq!(site.names("deleted-volumes"), [kept]);
        assert_eq!(site.swap_byte(&restored.volume_id, 0), OLD);
    }
}
