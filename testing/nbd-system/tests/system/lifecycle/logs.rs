//! The text of clients in log lines.

use nbd_testkit::{Cluster, wait_until};
use serde_json::{Value, json};

const INVISIBLE: [char; 9] =
    ['\r', '\x1b', '\x07', '\u{9b}', '\u{2028}', '\u{202e}', '\u{61c}', '\u{180e}', '\u{e0041}'];

#[test]
fn a_volume_name_forges_no_line_and_controls_no_terminal() {
    let cluster = Cluster::start();
    let [text, json] =
        ["--log-format=text", "--log-format=json"].map(|flag| cluster.balancer_with(&[flag]));
    let name = format!("é{}\nforged", String::from_iter(INVISIBLE));
    let body = json!({"name": name}).to_string();
    assert_eq!(cluster.control().send("POST", "/api/v1/volumes", &[], &body).status, 201);
    for server in [&json, &text, &**cluster.at(0)] {
        drop(server.connect(&name).unwrap());
        wait_until("the name in the log", || server.stderr().contains("forged"));
        let log = server.stderr();
        assert!(!log.contains(INVISIBLE) && !log.contains("\nforged"), "{log:?}");
        assert!(log.contains(r"é\r"), "{log:?}");
    }
    wait_until("the exact name in JSON", || {
        let log = json.stderr();
        let mut events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.any(|event| event["span"]["export"] == name)
    });
}
