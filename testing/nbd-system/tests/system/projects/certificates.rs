//! What the certificate of a project reaches over NBD.

use nbd_ca::{Mode, Policy};
use nbd_proto::NbdError;
use nbd_proto::constants::option_reply::ERR_PLATFORM;
use nbd_testkit::{ClientError, Cluster, name_in_shard, require_tools, wait_until};

use super::Site;
use crate::support::command::tool;
use crate::support::luks;

#[test]
fn a_forbidden_export_looks_like_a_missing_one() {
    require_tools!["nbdinfo"];
    let site = Site::start();
    let (db, clone) = (name_in_shard("shop/db", 0, 2), name_in_shard("shop/clone", 1, 2));
    let _clients = [site.attach("web", &db).unwrap(), site.attach("alice", "billing/own").unwrap()];
    site.run("shop", &format!("snapshot create {db} monday"));
    site.run("shop", &format!("volume grant {db} billing/bob --read"));
    site.run("shop", &format!("volume clone {db}@monday {clone}"));
    site.run("root", "volume create default");

    let resume = format!("@single:{:032x},resume", 1);
    for front in [&site.balancer, site.cluster.front()] {
        for suffix in ["", "@ro", "@single", &resume, "@monday", "@monday@single", "@friday"] {
            let refusal = |who, volume: &str| {
                site.attach_at(front, who, &format!("{volume}{suffix}")).unwrap_err().to_string()
            };
            let missing = refusal("alice", "shop/missing");
            for (who, volume) in [("alice", &*db), ("alice", ""), ("bob", &clone)] {
                assert_eq!(refusal(who, volume), missing, "{who}: {volume}{suffix}");
            }
        }
    }
    assert_eq!(site.get("root", "/volumes/shop%2Fmissing").status, 404);
    assert!(!site.balancer.get("/sessions").body.contains(&db));

    let list = |who| {
        let (port, dir) = (site.balancer.nbd_address().1, site.cluster.authority().directory(who));
        let uri = format!("nbds://localhost:{port}/?tls-certificates={}", dir.display());
        let text = tool("nbdinfo").args(["--list", "--json", &uri]).run();
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        let exports = json["exports"].as_array().unwrap().iter();
        Vec::from_iter(exports.map(|it| (it["export-name"].clone(), it["is_read_only"] == true)))
    };
    assert_eq!(list("alice"), [("billing/own".into(), false)]);
    assert_eq!(list("bob"), [("billing/own".into(), false), (db.as_str().into(), true)]);

    for words in
        [["audit", "shop/web", &db, "attached"], ["audit", "billing/alice", &db, "refused"]]
    {
        let has_all = |line: &str| words.iter().all(|word| line.contains(word));
        wait_until("an audit line", || site.balancer.stderr().lines().any(has_all));
    }
    let is_warned = || site.get("root", "/cluster/health").body.contains("rules_bypassed");
    assert!(!is_warned());
    let open_api = site.cluster.control();
    wait_until("a warning", || {
        open_api.get("/api/v1/cluster/health").body.contains("no token file")
    });
    site.cluster.set_tls_policy(&Policy::all(Mode::Allow));
    wait_until("a warning about plain connections", is_warned);
}

// A device fails for good if its servers call the volume unknown.
#[test]
fn a_node_without_all_shards_calls_no_foreign_volume_unknown() {
    let mut site = Site::of(Cluster::builder().shards(&[&["n1"], &["n2"]]));
    let db = name_in_shard("shop/db", 1, 2);
    let names = ["shop/clone", "shop/secret", "shop/missing"].map(|it| name_in_shard(it, 0, 2));
    let [clone, secret, _] = &names;
    site.run("shop", &format!("volume create {db}"));
    site.run("shop", &format!("volume create {secret}"));
    site.run("shop", &format!("volume clone {db} {clone}"));
    site.run("shop", &format!("volume grant {clone} billing --write"));
    site.attach("alice", clone).unwrap();

    site.cluster.put_in_front(0);
    for suffix in ["", "@ro", "@monday@ro", &format!("@single:{:032x},resume", 1)] {
        let attach =
            |name| site.attach_at(site.cluster.front(), "alice", &format!("{name}{suffix}"));
        let [shared, others @ ..] = names.each_ref().map(|name| attach(name).unwrap_err());
        let is_temporary = matches!(shared, ClientError::Refused { error: ERR_PLATFORM, .. });
        assert_eq!(is_temporary, !suffix.is_empty(), "{suffix}: {shared}");
        assert!(others.iter().all(|it| it.to_string() == shared.to_string()), "{others:?}");
    }
}

#[test]
fn a_flag_hides_the_volumes_of_clients_without_a_project() {
    let flag = "--hide-volume-names=true";
    let site = Site::of(Cluster::builder().argument(flag));
    let ca = site.cluster.authority().path().display();
    site.run("root", &format!("ca issue client backup --dir {ca}"));
    let hiding = site.cluster.balancer_with(&[flag]);
    for (front, export) in
        [(&site.balancer, Some("shop/db")), (&hiding, None), (site.cluster.front(), None)]
    {
        let _client = site.attach_at(front, "backup", "shop/db").unwrap();
        let page = front.get("/sessions").json();
        assert_eq!(page["total"], 1);
        assert_eq!(page["sessions"][0]["export"].as_str(), export);
    }
}

/// The certificates of all sessions. A detached session has none.
fn sessions(site: &Site) -> Vec<String> {
    let page = site.get("shop", "/sessions?volume=shop/db").json();
    let names = page["items"].as_array().unwrap().iter().map(|it| &it["attachment"]["certificate"]);
    let mut names = Vec::from_iter(names.map(|it| it.as_str().unwrap_or_default().to_owned()));
    names.sort();
    names
}

#[test]
fn a_reader_cannot_write_and_a_revocation_leaves_no_session() {
    let mut site = Site::start();
    let mut owner = site.attach_at(site.cluster.front(), "web", "shop/db").unwrap();
    owner.write(0, b"one").unwrap();
    site.run("shop", "snapshot create shop/db monday");
    site.run("shop", "volume grant shop/db billing --read");
    let rules = site.run("shop", "volume grant shop/db billing/alice --write");
    assert_eq!(rules, "access rules of shop/db: billing may read, billing/alice may write\n");
    site.exits("billing", "volume grant shop/db billing --write", 2);
    site.exits("shop", "volume label shop/db cinderblock/access/billing=yes", 64);

    let mut readers = ["shop/db", "shop/db@monday"].map(|it| site.attach("bob", it).unwrap());
    for reader in &mut readers {
        assert_eq!(reader.write(0, b"two").unwrap_err().nbd_error(), Some(NbdError::Perm));
        assert_eq!(reader.read(0, 3).unwrap(), b"one");
    }
    let refusal = site.attach("bob", "shop/db@single").unwrap_err().to_string();
    assert!(refusal.contains("may only read"), "{refusal}");
    let mut writer = site.attach("alice", "shop/db").unwrap();
    writer.write(0, b"two").unwrap();
    assert_eq!(sessions(&site), ["billing/alice", "billing/bob", "billing/bob", "shop/web"]);
    let (port, tls) = (site.balancer.nbd_address().1, site.cluster.tls_flag("bob").unwrap());
    let image = site.run("billing", &format!("export shop/db - --nbd localhost:{port} {tls}"));
    assert!(image.starts_with("two"), "{image}");

    site.run("shop", "volume revoke shop/db billing");
    assert_eq!(sessions(&site), ["billing/alice", "shop/web"]);
    wait_until("the end of the readers", || readers.iter_mut().all(|it| it.read(0, 3).is_err()));
    site.attach("bob", "shop/db@ro").unwrap_err();
    site.run("shop", "volume grant shop/db billing/alice --read");
    writer.write(0, b"six").unwrap_err();

    // The leader does not know whose session has lost its load balancer.
    let _reader = site.attach("alice", "shop/db").unwrap();
    site.balancer.kill_9();
    wait_until("a detached session", || sessions(&site) == ["", "shop/web"]);
    site.run("shop", "volume grant shop/db lab --read");
    assert_eq!(sessions(&site), ["", "shop/web"]);
    site.run("shop", "volume revoke shop/db billing/alice");
    assert_eq!(sessions(&site), ["shop/web"]);
    assert_eq!(owner.read(0, 3).unwrap(), b"two");
}

#[test]
fn a_revocation_frees_only_the_right_of_an_attached_grantee() {
    let mut site = Site::start();
    let device = |id: u8| format!("shop/db@single:{id:032x}");
    let revoke = |site: &Site| site.run("shop", "volume revoke shop/db billing");
    let without_note = "access rules of shop/db: none\n";
    site.run("shop", "volume create shop/db --label cinderblock/access/billing=write");
    let _grantee = site.attach("alice", &device(1)).unwrap();
    assert_eq!(revoke(&site), without_note);
    let _owner = site.attach("web", &device(2)).unwrap();
    assert_eq!(revoke(&site), without_note);

    site.balancer.kill_9();
    wait_until("a detached session", || sessions(&site) == [""]);
    let note = revoke(&site);
    assert!(note.contains(&format!("writer {:032x} holds", 2)) && note.contains("fence"), "{note}");
    assert!(sessions(&site).is_empty());
    let attach = |export: &str| site.attach_at(site.cluster.front(), "web", export);
    let refusal = attach("shop/db").unwrap_err().to_string();
    assert!(refusal.contains("may return"), "{refusal}");
    attach(&format!("{},resume", device(2))).unwrap().write(0, b"back").unwrap();
}

#[test]
fn a_revocation_frees_each_place_of_a_grantee_in_the_queue() {
    let site = Site::start();
    let attach =
        |who: &str, id: u8| site.attach(who, &format!("shop/db@single:{id:032x},incoming"));
    site.run("shop", "volume create shop/db --label cinderblock/access/billing=write");
    let grantees = [1, 2].map(|id| attach("alice", id).unwrap());
    let mut owner = attach("web", 3).unwrap();
    site.run("shop", "volume grant shop/db billing --read");
    for mut grantee in grantees {
        grantee.write(0, b"one").unwrap_err();
    }
    let refusal = attach("alice", 4).unwrap_err().to_string();
    assert!(refusal.contains("may only read"), "{refusal}");
    assert_eq!(owner.read(0, 3).unwrap(), [0; 3]);
    owner.disconnect().unwrap();
    wait_until("a free volume", || site.attach("web", "shop/db").is_ok());
}

#[test]
fn rules_hold_on_both_sides_of_a_split() {
    let site = Site::of(Cluster::builder().shards(&[&["n1"]]));
    let names = ["shop/db", "shop/logs"];
    for name in names {
        site.run("shop", &format!("volume create {name}"));
        site.run("shop", &format!("volume grant {name} billing/bob --read"));
    }
    let clients = names.map(|name| site.attach("bob", name).unwrap());
    site.run("root", "cluster set --placement paused");
    site.exits("shop", "shard split 0", 5);
    wait_until("a split", || site.send("root", "POST", "/api/v1/shards/0/split", "").status == 201);

    for (name, mut client) in names.into_iter().zip(clients) {
        client.read(0, 512).unwrap();
        site.attach("bob", name).unwrap().write(0, &[1; 512]).unwrap_err();
        site.attach("alice", name).unwrap_err();
        site.run("shop", &format!("volume revoke {name} billing/bob"));
        wait_until("the end of the session", || client.read(0, 512).is_err());
    }
}

#[test]
fn an_incoming_writer_needs_the_permission_to_write() {
    let site = Site::start();
    let export = |id: u8, mode| format!("shop/db@single:{id:032x},{mode}");
    site.run("shop", "volume create shop/db --label cinderblock/access/billing=read");
    let mut source = site.attach("web", &export(1, "migratable")).unwrap();
    site.attach("alice", &export(2, "incoming")).unwrap_err();
    site.run("shop", "volume grant shop/db billing --write");
    let mut target = site.attach("alice", &export(2, "incoming")).unwrap();
    site.run("shop", "volume revoke shop/db billing");
    target.write(0, b"two").unwrap_err();
    source.write(0, b"one").unwrap();
}

#[test]
fn a_grant_or_an_admin_gets_only_encrypted_bytes() {
    require_tools!["cryptsetup"];
    let (site, image) = (Site::start(), luks::image("shop"));
    site.run("shop", "volume create shop/db --size 3MiB -l cinderblock/encryption=shop");
    site.attach("web", "shop/db").unwrap().write(0, &image).unwrap();
    site.run("shop", "volume grant shop/db billing --read");
    let ca = site.cluster.authority().path().display();
    site.run("root", &format!("ca issue client backup --dir {ca}"));
    site.run("root", "volume clone shop/db shop/copy");
    for (who, volume) in [("bob", "shop/db"), ("backup", "shop/copy")] {
        let read = site.attach(who, volume).unwrap().read(0, 3 << 20).unwrap();
        assert!(read == image, "{who} gets other bytes");
        assert_eq!(["shop", who].map(|key| luks::opens(&read, key)), [true, false]);
    }
}
