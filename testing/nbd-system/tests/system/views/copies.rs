//! Volumes whose labels name a backup or a standby copy.

use nbd_testkit::{Cluster, wait_until};
use serde_json::json;

use super::{Operator, assert_shows};
use crate::control::api::get;

const OLD_BACKUP: &str = "--label cinderblock/last-backup=2020-01-01T00:00:00Z";

#[test]
fn ages_are_shown_and_old_copies_are_warnings() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    let health = || get(&operator.0, "cluster/health");
    operator.run("volume create web --size 1MiB --label cinderblock/last-backup=never", 0);
    assert_eq!(health().get("copies"), None);

    let now = get(&operator.0, "volumes/web")["created"].as_str().unwrap().to_owned();
    let fresh = format!("-l cinderblock/last-backup={now} -l cinderblock/last-mirror={now}");
    operator.run(&format!("volume set web {fresh}"), 0);
    operator.run(&format!("volume create db --size 1MiB {OLD_BACKUP}"), 0);
    operator.wait_for_warnings("overdue", &["backup_overdue"]);
    let lines = ["y old, overdue backup of web: ", "standby copy of web: ", "\"db\" is overdue"];
    assert_shows(&operator.run("health", 0), &lines);
    assert_shows(&operator.run("volume show db", 0), &["Backup: 2020-01-01T00:00:00Z ("]);
    assert_shows(&operator.page(""), &["is overdue"]);
    for page in ["/volumes", "/volumes/show?name=web"] {
        assert_shows(&operator.page(page), &["Last backup<", "Last standby copy "]);
    }

    operator.run("volume set db --label cinderblock/backup-max-age=36500d", 0);
    operator.run("volume set web --label cinderblock/mirror-max-age=1ms", 0);
    operator.wait_for_warnings("overdue", &["mirror_overdue"]);

    operator.run("snapshot create db backup-1 --label cinderblock/backup=1", 0);
    operator.run("snapshot create db mirror-1 --label cinderblock/mirror=1", 0);
    let causes = ["\"backup-1\" is the base", "`nbdctl mirror`", "--with-snapshots"];
    assert_shows(&operator.run("volume rm db --yes", 3), &causes);
    for (source, clone) in [("db", "a"), ("db@backup-1", "b")] {
        operator.run(&format!("volume clone {source} {clone}"), 0);
        assert_eq!(get(&operator.0, &format!("volumes/{clone}"))["labels"], json!({}));
    }
    operator.run("volume rm web --yes", 0);
    operator.run("volume set db --unlabel cinderblock/last-backup", 0);
    wait_until("the end of the reports", || health().get("copies").is_none());
}

#[test]
fn a_missing_copy_and_a_time_in_the_future_are_overdue() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    let refusal = operator.run("volume create db -l cinderblock/backup-max-age=soon", 64);
    assert_shows(&refusal, &["must be a time such as"]);
    let ages = "-l cinderblock/backup-max-age=1ms -l cinderblock/mirror-max-age=2h";
    operator.run(&format!("volume create db --size 1MiB {ages}"), 0);
    operator.wait_for_warnings("overdue", &["backup_overdue"]);
    assert_shows(&operator.run("health", 0), &["never had one", "never backed up: 1 volume"]);
    operator.run("volume set db -l cinderblock/last-mirror=2999-01-01T00:00:00Z", 0);
    operator.wait_for_warnings("overdue", &["backup_overdue", "mirror_overdue"]);
}

mod long {
    use super::*;

    #[test]
    fn metrics_count_old_backups() {
        let cluster = Cluster::builder().replicas(1).start();
        Operator::of(&cluster).run(&format!("volume create db --size 1MiB {OLD_BACKUP}"), 0);
        let metric = |name, kind| {
            cluster.node().metric(&format!(r#"volume_copies_{name}{{shard="0",kind="{kind}"}}"#))
        };
        wait_until("the metric", || metric("overdue", "backup") == Some(1.0));
        assert!(metric("age_seconds", "backup") > Some(1e8));
        assert_eq!(metric("overdue", "mirror"), Some(0.0));
    }
}
