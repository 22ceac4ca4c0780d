//! The web console in headless Chromium. `console.py` drives the browser.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use nbd_testkit::{Cluster, nbdctl, require_tools, tools};

use crate::up::support::exits;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/control/api/console.py");

/// Runs the script against a new cluster. The script asks for faults on its standard output, one on
/// each line, and waits for a line on its standard input.
fn browse(mode: &str) {
    require_tools!["chromium", "chromedriver"];
    let Some(python) = tools::python_with("selenium") else {
        tools::skip(file!(), "needs selenium: cargo xtask test --long installs it");
        return;
    };
    let mut cluster = Cluster::builder().shards(&[&["nbd-1-1", "nbd-1-2", "nbd-1-3"]]).start();
    cluster.wait_until_serving();
    cluster.wait_for_map();
    let balancer = cluster.balancer();
    let tokens = cluster.directory().join("tokens");
    std::fs::write(&tokens, "admin:ops:secret\n").unwrap();
    let mut control = cluster.control_with(&[&format!("--token-file={}", tokens.display())]);
    let (host, port) = control.http_address();
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(python);
    command.args(["-u", SCRIPT, mode, &format!("http://{host}:{port}")]);
    command.args(["chromium", "chromedriver"].map(|name| tools::tool(name).unwrap()));
    command.env("HOME", home.path()).env("TMPDIR", home.path());
    let errors = home.path().join("errors");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = command.stderr(std::fs::File::create(&errors).unwrap()).spawn().unwrap();
    let mut answers = script.stdin.take().unwrap();
    let mut clients = Vec::new();
    let mut load = None;
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        match line.unwrap().split_once(' ').unwrap() {
            ("write", volume) => {
                let mut client = cluster.at(0).connect(volume).unwrap();
                client.write(0, &[7; 4096]).unwrap();
                clients.push(client);
            }
            ("load", volume) => {
                let mut client = balancer.connect(volume).unwrap();
                // Ends with the load balancer.
                load = Some(thread::spawn(move || {
                    while client.write(rand::random_range(0..2048) << 12, &[7; 4096]).is_ok() {
                        thread::sleep(Duration::from_millis(5));
                    }
                }));
            }
            ("check", volume) => {
                let mut client = cluster.at(0).connect(volume).unwrap();
                assert_eq!(client.read(0, 4096).unwrap(), [7; 4096]);
            }
            ("init", path) => {
                exits(nbdctl().args(["repo", "init", path, &format!("--key-file={path}.key")]), 0);
            }
            ("add", name) => _ = cluster.add_node(name, &[]),
            ("start", "control") => control.start(),
            ("start", name) => {
                cluster.nodes().iter_mut().find(|node| node.name() == name).unwrap().spawn();
            }
            ("kill", "control") => control.kill_9(),
            ("kill", name) => {
                cluster.nodes().iter_mut().find(|node| node.name() == name).unwrap().kill_9();
            }
            other => panic!("unknown request {other:?}"),
        }
        answers.write_all(b"done\n").unwrap();
    }
    let status = script.wait().unwrap();
    drop(balancer);
    load.into_iter().for_each(|writer| writer.join().unwrap());
    assert!(status.success(), "{}", std::fs::read_to_string(errors).unwrap());
}

mod long {
    use super::*;

    #[test]
    fn the_console_works_in_a_browser_and_axe_finds_nothing() {
        browse("with-javascript");
    }

    #[test]
    fn the_console_works_without_javascript() {
        browse("without-javascript");
    }

    #[test]
    fn a_browser_sets_up_backups_and_restores_a_volume() {
        browse("backups");
    }

    #[test]
    fn charts_and_events_tell_of_an_outage_after_a_restart_of_everything() {
        browse("outage");
    }
}
