//! `nbdctl mirror` and `nbdctl volume promote`, between two real clusters.

mod guarded;
mod long;
pub(crate) mod site;

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use nbd_testkit::process::{GroupGuard, Signal, send_signal};
use nbd_testkit::{Fault, Network, wait_until};
use serde_json::json;

use self::site::{CHUNK, Site, mirrored, mirrored_with};
use crate::support::gate::REQUEST;
use crate::tls::https::flag;
use crate::up::support::{exits, wait};

/// The second such request to the standby's cluster follows the copy.
const TAKE_SNAPSHOT: &str = "POST /api/v1/volumes/db/snapshots";

/// The first such request to the source's cluster precedes the copy.
const CHANGES: &str = "/changes";

#[test]
fn a_standby_takes_over_from_a_killed_cluster_and_fails_back() {
    let (mut a, b) = mirrored();
    a.write(&[1], 2);
    let report = a.round(&b, &[]);
    assert_eq!(report["transferred"], CHUNK);
    for site in [&a, &b] {
        assert_eq!(site.labels()["cinderblock/last-mirror"], report["time"]);
    }
    b.refuses(&a, "is no standby");
    assert!(exits(&mut b.mirror(&a, &["--overwrite"]), 3).1.contains("is itself a standby"));
    exits(&mut a.promotion(), 3);
    let copied = a.read(report["snapshot"].as_str().unwrap());
    a.write(&[2], 3);
    let lost = a.read("ro");
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap().kill();
    a.cluster.node_mut().kill_9();

    assert_eq!(b.promote()["time"], report["time"]);
    assert!(b.read("ro") == copied);
    b.write(&[3], 4);
    a.refuses(&b, "it was promoted");

    a.cluster.node_mut().start();
    a.cluster.wait_until_serving();
    let back = b.round(&a, &["--overwrite"]);
    assert_eq!((&back["base"], &back["transferred"]), (&report["snapshot"], &json!(CHUNK)));
    assert!(a.read(back["saved_as"].as_str().unwrap()) == lost);
    a.promote();
    assert!(a.read("ro") == b.read("ro"));
    assert_eq!(a.round(&b, &["--overwrite"])["base"], back["snapshot"]);
    // A flatten changes the stored chunks, but not the content.
    b.api.flatten("db");
    assert!(a.round(&b, &[])["saved_as"].is_null());
}

#[test]
fn a_standby_follows_trims_resizes_and_rollbacks() {
    let (a, b) = mirrored();
    a.api.create("db", "monday");
    a.write(&[1], 2);
    a.resize(8 * CHUNK);
    // Only the standby differs from the base after this round and the rollback.
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 2).unwrap().kill();
    // This round becomes the last writer, and then dies before it is open.
    a.gate.pause(&mut a.mirror(&b, &[]), "/snapshots", 0).unwrap().kill();
    a.api.roll_back("db", "monday");
    assert!(a.round(&b, &[])["base"].is_string());
    a.cluster.front().connect("db").unwrap().trim(0, CHUNK).unwrap();
    a.resize(15 * CHUNK + 512);
    a.round(&b, &[]);
    a.resize(40 * CHUNK);
    a.write(&[39], 3);
    a.round(&b, &["--limit-rate=10MiB"]);
}

// Goal: a round that starts over needs no space for a second copy of the data.
#[test]
fn a_round_keeps_no_snapshot_of_the_interrupted_round() {
    let (a, b) = mirrored();
    b.api.delete_volume("db");
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap().kill();
    // This round has written all data again.
    let mirror = b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap();
    let snapshots = b.snapshots();
    let (code, errors) = mirror.finish();
    assert!(code == 0 && b.read("ro") == a.read("ro"), "{errors}");
    assert!(snapshots.is_empty(), "the overwritten chunks were preserved for {snapshots:?}");
}

#[test]
fn a_repeated_promotion_keeps_later_writes() {
    let (a, b) = mirrored();
    for (step, is_killed) in [(2, false), (3, false), (4, true)] {
        let first = b.gate.pause(&mut b.promotion(), REQUEST, step).unwrap();
        if !is_killed {
            b.promote();
        }
        b.write(&[0], 9);
        if is_killed {
            first.kill();
        } else {
            assert_eq!(first.finish(), (0, String::new()));
        }
        a.refuses(&b, "it was promoted");
        assert_eq!(b.promote()["repeated"], true);
        assert_eq!((b.read("ro")[0], b.labels()), (9, json!({})), "step {step}");
        a.round(&b, &["--overwrite"]);
    }
}

#[test]
fn a_shrink_that_is_undone_during_a_round_leaves_no_gap() {
    let (a, b) = mirrored();
    let mirror = a.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap();
    for size in [8 * CHUNK, 16 * CHUNK] {
        // The control API may refuse the shrink.
        let body = json!({"size": size, "force": true}).to_string();
        b.api.control().send("POST", "/api/v1/volumes/db/resize", &[], &body);
    }
    mirror.finish();
    b.promote();
    assert!(b.read("ro") == a.read("ro"), "the promoted standby differs from its source");
}

#[test]
fn a_promotion_never_uses_an_unfinished_round() {
    let (a, b) = mirrored();
    b.api.delete_volume("db");
    b.gate.pause(&mut a.mirror(&b, &[]), "PATCH /api/v1/snapshots", 0).unwrap().kill();
    assert!(exits(&mut b.promotion(), 3).1.contains("no complete copy"));

    b.api.delete_volume("db");
    b.api.create_volume("db", 16 * CHUNK);
    b.write(&[0], 7);
    let own = b.read("ro");
    b.gate.pause(&mut a.mirror(&b, &["--overwrite"]), TAKE_SNAPSHOT, 2).unwrap().kill();
    assert!(b.present() != own);
    assert!(exits(&mut b.promotion(), 3).1.contains("volume rollback"));
}

#[test]
fn a_promotion_never_uses_the_round_of_an_earlier_source() {
    let ((_a, b), c) = (mirrored(), Site::start());
    b.promote();
    b.write(&[0], 7);
    b.round(&c, &[]);
    c.promote();
    c.write(&[1], 8);
    c.gate.pause(&mut c.mirror(&b, &["--overwrite"]), CHANGES, 0).unwrap().kill();
    // The only complete snapshot has data that `c` never had.
    assert!(exits(&mut b.promotion(), 3).1.contains("no complete copy"));
    assert_eq!(b.present()[0], 7);
}

#[test]
fn an_unfinished_import_or_restore_is_not_mirrored() {
    let (a, b) = mirrored();
    let mut import = a.nbdctl(&["import", "-", "db", "--overwrite", "--format=raw"]);
    import.arg("--allow-clients");
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    import.stdin.as_ref().unwrap().write_all(&vec![5; 1 << 19]).unwrap();
    wait_until("the claim", || a.read("ro").iter().rev().take(512).any(|byte| *byte != 0));
    import.kill().unwrap();
    import.wait().unwrap();
    a.refuses(&b, "an import into db has not finished");
    let description = "--description=Do not use: nbdctl restore is still writing image 1";
    exits(&mut a.nbdctl(&["volume", "set", "db", description]), 0);
    a.refuses(&b, "a restore into db has not finished");
    let description = "--description=Do not use: nbdctl volume clone is still copying snapshot 1";
    exits(&mut a.nbdctl(&["volume", "set", "db", description]), 0);
    a.refuses(&b, "a copy into db has not finished");
}

#[test]
fn changes_to_a_standby_are_refused_or_kept() {
    let (a, b) = mirrored_with(false);
    b.write(&[5], 7);
    let own = b.read("ro");
    a.refuses(&b, "changed outside a round");
    assert!(b.read(a.round(&b, &["--overwrite"])["saved_as"].as_str().unwrap()) == own);
    b.cluster.front().connect("db").unwrap().trim(0, CHUNK).unwrap();
    a.refuses(&b, "changed outside a round");
    a.round(&b, &["--overwrite"]);
    // Equal bytes are no change.
    b.write(&[0], 1);
    a.round(&b, &[]);

    a.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap().kill();
    b.fence();
    b.write(&[5], 7);
    a.refuses(&b, "changed outside a round");
}

#[test]
fn a_write_just_before_a_round_continues_is_refused() {
    let (a, b) = mirrored_with(false);
    a.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap().kill();
    wait_until("the end of the writer's connection", || {
        let sessions = b.api.get("/sessions");
        sessions["items"].as_array().unwrap().iter().all(|it| it["attachment"].is_null())
    });
    // This round has released the interrupted one, and has not attached yet.
    let mirror = b.gate.pause(&mut a.mirror(&b, &[]), "PATCH /api/v1/volumes/db", 0).unwrap();
    wait_until("the release", || b.api.get("/volumes/db")["holder"].is_null());
    b.write(&[5], 7);
    let own = b.read("ro");
    let (code, errors) = mirror.finish();
    assert!(code == 3 && b.read("ro") == own, "exit code {code}: {errors}");
}

#[test]
fn a_round_keeps_out_other_mirrors_and_survives_a_reconnect() {
    let (a, b) = mirrored();
    a.write(&[1], 2);
    let first = a.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap();
    a.refuses(&b, "only writer");
    for session in b.api.get("/sessions")["items"].as_array().unwrap() {
        let path = format!("/api/v1/sessions/{}", session["id"].as_str().unwrap());
        b.api.control().send("DELETE", &path, &[], "");
    }
    let (code, errors) = first.finish();
    assert!(code == 0 && b.read("ro") == a.read("ro"), "{errors}");
}

#[test]
fn a_round_never_continues_with_another_snapshot_of_the_same_name() {
    let (a, b) = mirrored();
    let old = b.read("ro");
    a.write(&[1], 2);
    // The round has attached its snapshot, and knows the changes.
    let mirror = b.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap();
    a.write(&[1], 3);
    a.replace_snapshot();
    let (code, errors) = mirror.finish();
    assert!(code == 3 && errors.contains("another snapshot has its name"), "{errors}");
    assert!(b.read("ro") == old);
}

#[test]
fn a_complete_round_can_be_promoted_after_many_rollbacks() {
    let (a, b) = mirrored();
    b.promote();
    // With the promotion, the volume gets the maximum of 15 ancestors.
    for number in 0..14 {
        b.api.create("db", &format!("s{number}"));
        b.api.roll_back("db", &format!("s{number}"));
    }
    let (_, errors) = exits(&mut a.mirror(&b, &["--overwrite"]), 3);
    assert!(errors.contains("15 ancestors") && errors.contains("volume flatten db"), "{errors}");
    assert_eq!(b.api.get("/volumes/db")["parent"]["ancestors"], 15);
    b.api.flatten("db");
    a.round(&b, &["--overwrite"]);
    b.promote();
}

#[test]
fn a_replaced_snapshot_volume_or_cluster_is_no_base() {
    let (a, b) = mirrored();
    a.write(&[1], 2);
    a.replace_snapshot();
    assert!(a.round(&b, &[])["base"].is_null());

    let rebuilt = Site::start();
    a.api.delete_volume("db");
    exits(&mut a.mirror(&b, &[]), 2);
    for (source, chunk) in [(&rebuilt, 2), (&a, 3)] {
        source.api.create_volume("db", 16 * CHUNK);
        source.write(&[chunk], 3);
        source.refuses(&b, "standby of another volume");
        assert!(source.round(&b, &["--overwrite"])["base"].is_null());
    }
}

#[test]
fn rounds_outlast_outages_and_end_with_a_promotion() {
    let (a, b) = mirrored();
    let network = Network::new(&[a.gate.port, b.nbd_port()]);
    a.configure(network.port(1, 0), a.nbd_port(), "");
    let other = Network::new(&[a.gate.port, b.nbd_port()]);
    b.configure(b.gate.port, other.port(0, 1), "");
    let log = a.cluster.directory().join("mirror.log");
    let count = |text| fs::read_to_string(&log).unwrap().matches(text).count();
    let start = || {
        let mut command = a.mirror(&b, &["--every=1s", "--retry-for=2s", "--overwrite"]);
        let child = command.stderr(File::create(&log).unwrap()).process_group(0).spawn().unwrap();
        let guard = GroupGuard::new(&child);
        wait_until("a round", || count("mirrored db") > 0);
        (child, guard)
    };
    let (mut mirror, _guard) = start();
    send_signal(mirror.id(), Signal::TERM);
    assert!(wait(&mut mirror).success());
    assert_eq!(count("a plain --overwrite can replace"), 1);

    let (mut mirror, _guard) = start();
    for (network, byte) in [(&network, 2), (&other, 3)] {
        let failures = count("the next round starts");
        network.set_between(0, 1, Fault::Cut);
        a.write(&[0], byte);
        wait_until("a failed round", || count("the next round starts") > failures);
        // The other link stays cut, and the mirror must read its new address from the file.
        if byte == 2 {
            network.heal()
        } else {
            b.configure(b.gate.port, b.nbd_port(), "")
        }
        wait_until("the new data", || b.read("ro")[0] == byte);
    }
    b.promote();
    assert_eq!(wait(&mut mirror).code(), Some(3));
}

#[test]
fn the_settings_of_the_source_never_apply_to_the_standby() {
    let (a, b) = mirrored();
    let tokens = b.cluster.directory().join("tokens");
    fs::write(&tokens, "admin:b:secret\n").unwrap();
    let guarded = b.cluster.control_with(&[&flag("token-file", &tokens)]);
    for mut command in [b.promotion(), b.mirror(&a, &[])] {
        assert!(exits(command.env("NBDCTL_TOKEN", "a"), 64).1.contains("would override"));
    }
    let mut mirror = nbd_testkit::nbdctl();
    mirror.args(["mirror", "db", &flag("to", &b.config)]);
    mirror.env("XDG_CONFIG_HOME", a.cluster.directory());
    mirror.env("NBDCTL_SERVER", format!("http://127.0.0.1:{}", a.gate.port));
    mirror.env("NBDCTL_NBD", format!("127.0.0.1:{}", a.nbd_port()));
    b.configure(guarded.http_address().1, b.nbd_port(), "");
    let (_, errors) = exits(mirror.env("NBDCTL_TOKEN", "secret"), 5);
    assert!(!errors.contains("NBDCTL_TOKEN"), "{errors}");
    b.configure(guarded.http_address().1, b.nbd_port(), "token = 'secret'");
    exits(mirror.env("NBDCTL_TOKEN", "other"), 0);

    b.configure(b.gate.port, a.nbd_port(), "");
    a.refuses(&b, "serves another cluster");
    assert!(exits(&mut a.mirror(&a, &["--overwrite"]), 64).1.contains("both clusters"));
    let server = format!("server = 'http://127.0.0.1:{}'\n", b.gate.port);
    let nbd = format!("nbd = 'nbds://127.0.0.1:{}'\n", b.nbd_port());
    mirror.env("NBDCTL_TLS", a.cluster.directory());
    for (text, key) in [(format!("{server}{nbd}"), "tls"), (server, "nbd"), (nbd, "server")] {
        fs::write(&b.config, text).unwrap();
        assert!(exits(&mut mirror, 64).1.contains(&format!("lacks `{key}`")), "{key}");
    }
}

#[test]
fn a_standby_follows_only_the_label_of_encryption() {
    let (a, b) = mirrored();
    for (change, expected) in [
        ("--label cinderblock/encryption=shop --label team=a", json!("shop")),
        ("--unlabel cinderblock/encryption", json!(null)),
        ("--label cinderblock/encryption=lab", json!("lab")),
    ] {
        exits(&mut a.command(&format!("volume set db {change}")), 0);
        a.round(&b, &[]);
        assert_eq!(b.labels()["cinderblock/encryption"], expected);
    }
    b.promote();
    assert!(b.labels()["cinderblock/encryption"] == "lab" && b.labels()["team"].is_null());
}

#[test]
fn a_forgotten_overwrite_spares_a_promoted_volume() {
    let (a, b) = mirrored();
    b.promote();
    let (_, errors) = exits(&mut a.mirror(&b, &[]), 3);
    let named = errors.split_whitespace().find(|it| it.starts_with("--overwrite=")).unwrap();
    assert!(a.round(&b, &[named])["saved_as"].is_string());
    assert!(a.round(&b, &[named])["saved_as"].is_null());

    b.promote();
    b.write(&[0], 9);
    assert!(exits(&mut a.mirror(&b, &[named]), 3).1.contains("it was promoted"));
    assert_eq!(b.read("ro")[0], 9);
}
