//! What backups and restores do with access rules and roles.

use serde_json::json;

use super::Site;

#[test]
fn a_restore_keeps_the_rules_of_an_existing_volume() {
    let site = Site::start();
    let (port, tls) = (site.balancer.nbd_address().1, site.cluster.tls_flag("web").unwrap());
    let dir = site.cluster.directory().join("backup");
    let copy = |command: &str, code| {
        site.exits(
            "root",
            &format!("{command} {} --nbd localhost:{port} {tls}", dir.display()),
            code,
        )
    };
    let labels = || site.get("shop", "/volumes/shop%2Fdb").json()["labels"].clone();
    site.run("shop", "volume create shop/db --label a=old --label cinderblock/access/billing=read");
    copy("backup", 0);
    site.run("shop", "volume revoke shop/db billing");
    site.run("shop", "volume grant shop/db lab --write");
    assert!(copy("restore", 0).contains("equals the backup"));

    for snapshot in ["monday", "friday"] {
        site.run("shop", "volume label shop/db a=new");
        copy("restore --overwrite", 0);
        assert_eq!(labels(), json!({"a": "old", "cinderblock/access/lab": "write"}));
        site.run("shop", &format!("snapshot create shop/db {snapshot}"));
    }

    let remove = || site.run("shop", "volume rm shop/db --with-snapshots --force --yes");
    remove();
    let rules = Vec::from_iter((0..64).map(|it| format!("--label cinderblock/access/{it}=read")));
    site.run("shop", &format!("volume create shop/db {}", rules.join(" ")));
    assert!(copy("restore --overwrite", 3).contains("limit of 64 labels"));
    remove();
    let output = copy("restore", 0);
    assert!(output.contains("restored the access rules of shop/db: billing may read"), "{output}");
}

#[test]
fn a_token_that_cannot_take_snapshots_backs_up_the_live_volume() {
    let site = Site::start();
    let (port, tls) = (site.balancer.nbd_address().1, site.cluster.tls_flag("web").unwrap());
    let dir = site.cluster.directory().join("backup");
    let flags = format!("{} --nbd localhost:{port} {tls}", dir.display());
    site.run("shop", "volume create shop/db");
    let _client = site.attach("web", "shop/db").unwrap();
    let output = site.exits("viewer", &format!("backup {flags}"), 0);
    for text in ["without a snapshot", "shop/db has attached clients", "1 had attached"] {
        assert!(output.contains(text), "{output}");
    }
    let output = site.exits("root", &format!("restore {flags} shop/db --as shop/new"), 0);
    assert!(output.contains("had attached clients during the backup"), "{output}");
}
