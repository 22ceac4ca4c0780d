//! Compares the output with golden files.

use crate::fake::{FakeApi, ago};
use crate::support::{assert_golden, nbdctl, run, run_against};

/// Masks timestamps, which differ between runs. Ages are stable.
fn mask_timestamps(text: &str) -> String {
    let shape = b"dddd-dd-ddTdd:dd:ddZ";
    let is_timestamp = |bytes: &[u8]| {
        bytes.len() >= shape.len()
            && shape.iter().zip(bytes).all(|(shape, byte)| match shape {
                b'd' => byte.is_ascii_digit(),
                shape => shape == byte,
            })
    };
    let (mut bytes, mut out) = (text.as_bytes(), Vec::new());
    while let [first, rest @ ..] = bytes {
        if is_timestamp(bytes) {
            out.extend(b"<moment>");
            bytes = &bytes[shape.len()..];
        } else {
            out.push(*first);
            bytes = rest;
        }
    }
    String::from_utf8(out).unwrap()
}

#[test]
fn tables_match_the_golden_files() {
    let fake = FakeApi::start();
    for (name, command) in [
        ("volume-list", "volume list"),
        ("volume-show", "volume show db/main"),
        ("session-list", "session list"),
        ("shard-list", "shard list"),
        ("shard-show", "shard show 1"),
        ("node-list", "node list"),
        ("node-show", "node show nbd-1-1"),
        ("operation-list", "operation list"),
        ("operation-show", "operation show resync-0-3"),
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        let text = run_against(&fake, &words).succeeds();
        assert!(!text.contains('\x1b'), "colours are for terminals: {text:?}");
        assert_golden(&format!("{name}.txt"), &mask_timestamps(&text));
    }
    let health = run_against(&fake, &["health"]);
    assert_eq!(health.code, 1, "degraded");
    assert_golden("health.txt", &health.out);
}

#[test]
fn the_age_of_the_last_backup_replaces_its_label() {
    let fake = FakeApi::start();
    let labels = serde_json::json!({"cinderblock/last-backup": ago(7 * 3600), "team": "a"});
    fake.add_volume("saved", labels);
    let text = run_against(&fake, &["volume", "list", "--prefix=saved"]).succeeds();
    assert!(text.ends_with(" 7h\n") && text.contains(" team=a "), "{text}");
}

#[test]
fn json_output_is_the_api_response() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["volume", "list", "--output", "json"]).succeeds();
    assert_golden("volume-list.json", &mask_timestamps(&text));
    // Unknown fields are passed through.
    let volumes: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(volumes[2]["future"], true);
    for (command, pointer) in [
        ("volume show vol1", "/allocated"),
        ("session list", "/0/attachment/client"),
        ("shard list", "/1/members/2/resync/bytes_done"),
        ("shard show 0", "/members/0/role"),
        ("node list", "/0/disk"),
        ("node show nbd-1-1", "/disk"),
        ("operation list", "/0/progress/total"),
        ("operation show add-0-4", "/progress/total"),
        ("top", "/0/volumes/1/counts/reads"),
    ] {
        let words = ["-o", "json"].into_iter().chain(command.split(' '));
        let text = run_against(&fake, &words.collect::<Vec<_>>()).succeeds();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert!(value.pointer(pointer).is_some_and(|value| !value.is_null()), "{command}: {text}");
    }
    let none = run_against(&fake, &["volume", "list", "--prefix=none", "--output=json"]).succeeds();
    assert_eq!(none, "[]\n");
    let none = run_against(&fake, &["volume", "list", "--prefix=none"]).succeeds();
    assert_eq!(
        none,
        "NAME  SIZE  USED  ATTACHED  SHARD  AGE  SNAPSHOTS  SNAP-USED  LABELS  HEALTH  PARENT  \
         BACKUP\n"
    );
}

#[test]
fn help_matches_the_golden_files() {
    for (name, words) in [("help.txt", &[][..]), ("help-volume-show.txt", &["volume", "show"])] {
        assert_golden(name, &run(nbdctl(words).arg("--help").env("COLUMNS", "100")).succeeds());
    }
}
