//! Errors name their subject, and printed commands work for every name.

use nbd_testkit::{free_port, nbdctl, without_settings};
use tempfile::TempDir;

use super::assert_refused;
use crate::up::managed::succeeds;
use crate::up::support::{Up, exits};

/// Runs the first command in `text` that starts with `start`, as if it was pasted into bash.
#[track_caller]
fn paste(up: &Up, text: &str, start: &str) -> String {
    let at = text.find(start).unwrap_or_else(|| panic!("{start:?} is not in {text}"));
    let line = text[at..].split(['`', '\n']).next().unwrap();
    let (program, directory) = (up.nbdctl(&[]), TempDir::new().unwrap());
    let mut bash = without_settings("bash");
    bash.args(["-c", &line.replacen("nbdctl", r#""$0" "$1""#, 1)]);
    bash.arg(program.get_program()).args(program.get_args()).current_dir(&directory);
    bash.env("NBDCTL_NBD", up.uri("")).env("XDG_STATE_HOME", directory.path());
    String::from_utf8(exits(&mut bash, 0).0).unwrap()
}

#[test]
fn printed_commands_can_be_pasted_and_send_no_escapes() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    let run = |words: &[&str], code| {
        let (output, errors) = exits(up.nbdctl(words).env("NBDCTL_NBD", up.uri("")), code);
        let text = String::from_utf8(output).unwrap() + &errors;
        assert!(!text.contains(['\x1b', '\u{202e}']), "{words:?}: {text:?}");
        text
    };
    for name in ["it's\n\x1b[2J\u{202e}", "-f"] {
        let (snapshot, clone) = (&format!("{name}@m"), &format!("{name}2"));
        run(&["volume", "create", "--size=1M", "--", name], 0);
        run(&["attach", "--print", "--", name], 0);
        run(&["snapshot", "create", "--", name, "m"], 0);
        paste(&up, &run(&["snapshot", "show", "--", snapshot], 0), "nbdctl export");
        paste(&up, &run(&["snapshot", "show", "--", &format!("{name}@x")], 2), "nbdctl");
        paste(&up, &run(&["volume", "rollback", "--", name, "m"], 0), "nbdctl");

        run(&["volume", "clone", "--", snapshot, clone], 0);
        run(&["snapshot", "rm", "--", snapshot], 3);
        let _client = up.connect(clone);
        let clients = paste(&up, &run(&["volume", "rm", "--", clone], 3), "nbdctl");
        assert!(clients.contains("shared"), "{clients}");
        run(&["volume", "rm", "--force", "--", clone], 0);

        let refusal = run(&["volume", "rm", "--", name], 3);
        assert!(paste(&up, &refusal, "nbdctl snapshot list").contains("@m"));
        paste(&up, &refusal, "nbdctl volume rm");
        run(&["volume", "show", "--", name], 2);
    }
}

#[test]
fn a_name_in_use_is_named_whichever_shard_has_it() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1", "--shards=2"]);
    let mut created = String::new();
    for name in ["shop", "test1", "test2", "test3"] {
        created += &succeeds(&up, &format!("volume create {name}"));
        let text = format!("volume {name:?} exists");
        assert_refused(&up, &format!("volume clone shop {name}"), 3, &text);
    }
    assert!(created.contains("shard 0") && created.contains("shard 1"), "{created}");
}

#[test]
fn refusals_name_the_next_step() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    succeeds(&up, "volume create v");
    let writer = up.connect("v@single:00112233445566778899aabbccddeeff");
    assert!(succeeds(&up, "session list v").contains("single:0011"));
    for (command, code, text) in [
        ("volume rm v", 3, "`nbdctl volume fence v`"),
        ("volume rm v@s", 2, "nbdctl snapshot"),
        ("volume rm ", 2, "the name is empty"),
        ("volume trace w", 2, "no volume \"w\""),
        ("snapshot label v s a=b", 64, "expected VOLUME@NAME"),
        ("shard remove 0 1", 3, "`nbdctl shard show 0`"),
    ] {
        assert_refused(&up, command, code, text);
    }
    drop(writer);
}

#[test]
fn a_missing_control_api_points_to_its_listen_address() {
    let server = format!("--server=127.0.0.1:{}", free_port());
    let (_, errors) = exits(nbdctl().args(["health", &server]), 4);
    assert!(errors.contains("nbd-control --http"), "{errors}");
}
