//! What a project can do with the cluster's backups, and what it cannot.

use std::fs;

use jiff::Timestamp;
use tempfile::NamedTempFile;

use super::support::{Shell, Site, text, warning};
use crate::up::support::exits;

/// Runs `test` with the shells of the cluster's admin and of the project `shop`.
fn with_project(test: impl FnOnce(&Shell, &Shell)) {
    let tokens = NamedTempFile::new().unwrap();
    fs::write(&tokens, "admin:ops:root\nadmin/shop:ci:shop\n").unwrap();
    let (_site, shell) = Site::with_flag(&format!("--token-file={}", tokens.path().display()));
    let [admin, shop] = ["root", "shop"].map(|token| shell.with("NBDCTL_TOKEN", token));
    admin.add_repository("repo");
    test(&admin, &shop);
}

#[test]
fn no_label_or_description_hides_a_missing_backup() {
    with_project(|admin, shop| {
        let now = format!("{:.0}", Timestamp::now());
        shop.run(&format!("volume create shop/claim --size 1MiB -l cinderblock/deleted={now}"));
        let mut create = shop.command("volume create shop/db --size 1MiB --description");
        exits(create.arg("Do not use: nbdctl restore is still writing image 1"), 0);
        shop.run("volume label shop/db cinderblock/last-backup=2999-01-01T00:00:00Z");
        admin.run("job add often --repo offsite --every 5s");
        admin.wait("health", |it| {
            warning(it, "job_overdue").is_some_and(|it| it.contains("shop/db"))
        });
        assert_eq!(admin.column("repo backups offsite", "volume"), ["shop/claim"]);

        shop.run("volume set shop/db --description orders");
        admin.run("job run often --wait");
        admin.wait("health", |health| warning(health, "job_overdue").is_none());

        admin.run("job add gold --repo offsite --every 7d --label tier=gold");
        admin.run("job rm often");
        shop.run("volume label shop/claim tier=gold");
        shop.run("volume label shop/db tier=gold");
        admin.run("job run gold --wait");
        shop.run("volume label shop/db tier=silver");
        for line in ["volume label shop/db", "volume create shop/new -l"] {
            shop.prints(&format!("{line} cinderblock/no-backup=true"), 5, "ask an admin");
        }
        admin.run("job run gold --wait");
        admin.wait("health", |it| {
            warning(it, "volume_left_job").is_some_and(|it| it.contains("shop/db"))
        });
    });
}

#[test]
fn a_project_restores_only_its_own_backups_within_its_quota() {
    with_project(|admin, shop| {
        admin.import("orders", 1, "shop/db --create");
        admin.import("invoices", 1, "billing/db --create");
        shop.run("volume set shop/db --iops 9000");
        admin.run("job add nightly --repo offsite --every 7d");
        let run = admin.json("job run nightly --wait");
        admin.run("project set shop --quota 2MiB");

        assert_eq!(shop.column("repo list", "location"), [""]);
        shop.prints("repo list", 0, "offsite  -  ");
        assert_eq!(shop.column("repo backups offsite", "volume"), ["shop/db"]);
        assert!(shop.column("repo backups offsite billing/db", "id").is_empty());
        shop.exits(&format!("operation show {}", text(&run["id"])), 2);
        for line in [
            "repo add mine repo",
            "repo remove offsite",
            "repo key offsite stolen",
            "repo check offsite",
            "backup offsite shop/db",
            "job add mine --repo offsite --every 1h",
            "job list",
            "job run nightly",
            "job rm nightly",
        ] {
            shop.exits(line, 5);
        }

        let restore = |rest: &str| format!("volume restore --repo offsite --wait {rest}");
        let foreign = admin.column("repo backups offsite billing/db", "id").remove(0);
        shop.exits(&restore("billing/db --as shop/other"), 2);
        shop.exits(&restore(&format!("shop/db --at {foreign} --as shop/other")), 2);
        shop.exits(&restore("shop/db --as billing/db --overwrite"), 5);
        shop.run(&restore("shop/db --as shop/first"));
        shop.prints(&restore("shop/db --as shop/second"), 3, "quota");
        shop.run("volume resize shop/first 512KiB --allow-shrink");
        admin.run("project set shop --quota 1536KiB");
        let overwrite = restore("shop/db --as shop/first --overwrite");
        shop.prints(&overwrite, 3, "quota");
        // The admin's limit is below the saved one, and stays.
        admin.run("project set shop --quota 2MiB");
        admin.run("volume set shop/first --iops 5000");
        shop.run(&overwrite);
        assert_eq!(admin.json("volume show shop/first")["iops_limit"], 5000);
        assert_eq!(admin.column("volume list", "name"), ["billing/db", "shop/db", "shop/first"]);
        admin.assert_content("shop/first", "orders");
        admin.assert_content("billing/db", "invoices");
    });
}
