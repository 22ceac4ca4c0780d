//! A whole cluster is lost. Its repository and the key bring it back.

mod long {
    use std::fs;

    use nbd_system::receivers::Webhook;
    use serde_json::Value;

    use crate::setup::support::{Machine, Member as _, Sample, three_machines};

    /// These fields of each item of a list.
    fn fields(machine: &Machine, list: &str, names: &[&str]) -> Vec<Vec<Value>> {
        let items = machine.json(&Vec::from_iter(list.split(' ')));
        let of_item = |item: &Value| names.iter().map(|name| item[name].clone()).collect();
        items.as_array().unwrap().iter().map(of_item).collect()
    }

    fn settings(machine: &Machine) -> [Vec<Vec<Value>>; 4] {
        let job = ["name", "repository", "at", "time_zone", "every_seconds", "keep", "labels"];
        [
            fields(machine, "job list", &job),
            fields(machine, "project list", &["name", "quota", "max_volumes"]),
            fields(machine, "notify list", &["name", "format"]),
            fields(machine, "volume list", &["name", "size", "snapshot_schedule"]),
        ]
    }

    #[test]
    fn three_commands_bring_back_a_lost_cluster() {
        let [lost, new, vault] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [place, key] = ["repo", "key"].map(|it| vault.path().join(it).display().to_string());
        let (repository, webhook) =
            (format!("{place} --key-file {key}"), Webhook::start().unwrap());
        let machines = three_machines(lost.path());
        let a = &machines[0];
        let sample = Sample::store(a);
        for line in [
            &format!("repo add offsite {repository}"),
            &format!("notify add ops {}", webhook.url("/secret")),
            "cluster set --keep-deleted 3d",
            "project set shop --quota 1GiB --max-volumes 7",
            "token create admin deploy",
            "volume set sample --label tier=gold",
            "volume create shop/log --size 1MiB --label tier=gold",
            "job add nightly --repo offsite --at 02:00 --time-zone Europe/Berlin --keep last:2",
            "job add group --repo offsite --every 7d --label tier=gold --together --keep last:1",
            "job run nightly --wait",
            "job run nightly --wait",
            "job run group --wait",
        ] {
            a.line(line);
        }
        let list = format!("repo list {repository}");
        let (before, old_backups) = (settings(a), fields(a, &list, &["id"]));
        assert_eq!(old_backups.len(), 6);
        assert!(before[1].iter().flatten().all(|field| !field.is_null()), "{before:?}");
        drop(machines);
        fs::remove_dir_all(lost.path()).unwrap();

        let a = &Machine::init(new.path(), "new");
        a.line(&format!("restore {repository}"));
        a.line(&format!("repo settings {repository} --restore"));

        sample.check(a);
        assert_eq!(settings(a), before);
        assert_eq!(a.json(&["volume", "show", "sample"])["keep_deleted_seconds"], 3 * 86_400);
        assert!(!a.line("token list").contains("deploy"));
        a.line("notify test ops");
        assert_eq!(webhook.inbox.wait_for("test").target, "POST /secret");

        // No client has written, so an incremental backup uploads nothing.
        for job in ["group", "nightly", "nightly", "nightly", "group"] {
            a.line(&format!("job run {job} --wait"));
            let all = fields(a, &list, &["id", "added_bytes"]);
            let (old, new): (Vec<_>, Vec<_>) =
                all.iter().partition(|it| old_backups.iter().any(|id| id[0] == it[0]));
            assert_eq!(old.len(), old_backups.len(), "a job has deleted an old backup");
            assert!(!new.is_empty() && new.iter().all(|it| it[1] == 0), "{new:?}");
        }
        a.line("repo check offsite --read-data 100%");
        a.line("volume rm sample --with-snapshots --force --yes");
        a.line("volume restore sample --repo offsite --wait");
        sample.check(a);
    }
}
