//! The console and health of a cluster that `nbdctl init` has set up.

use std::process::Command;

use nbd_testkit::{require_tools, wait_until};

use super::support::{Client, Machine};

const ACCESS: &str = "/console/access";

/// The arguments with which curl presents the certificate of root.
const AS_ROOT: [&str; 4] = ["--cert", "client-cert.pem", "--key", "client-key.pem"];

/// Returns the headers and the body.
fn curl(machine: &Machine, path: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.current_dir(machine.dir.join("tls/root"));
    curl.args(["--disable", "--silent", "--include", "--noproxy", "*", "--max-time", "60"]);
    curl.args(["--cacert", "ca-cert.pem"]).args(arguments);
    let output = curl.arg(format!("https://127.0.0.1:{}{path}", machine.api)).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn submit(machine: &Machine, path: &str, fields: &str) -> String {
    curl(machine, path, &[&AS_ROOT[..], &["--data", fields][..]].concat())
}

#[track_caller]
fn secret(answer: &str) -> String {
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("no-store"), "{answer}");
    let (_, rest) = answer.split_once("id=\"secret\">").unwrap();
    rest.split_once('<').unwrap().0.trim_start_matches("nbdctl join ").to_owned()
}

#[test]
fn forms_grant_and_revoke_access_and_show_each_secret_once() {
    require_tools!["curl"];
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    let get = |path: &str| curl(&a, path, &AS_ROOT);
    wait_until("the sentence", || get("/console").contains("1 machine: keeps ONE copy"));

    let refused = submit(&a, "/console/nodes/add", "seconds=soon");
    assert!(refused.starts_with("HTTP/1.1 422") && refused.contains("aria-invalid"), "{refused}");
    let for_machines = secret(&submit(&a, "/console/nodes/add", "name=&uses=2&seconds=10m"));
    let for_client = secret(&submit(&a, "/console/access/invite-client", "name=web&project=shop"));
    Client::join(root.path(), "web", &for_client);
    let token = secret(&submit(&a, "/console/access/create-token", "name=look&role=reader"));
    let header = format!("Authorization: Bearer {token}");
    let as_reader = || curl(&a, "/console", &["--header", &header]);
    wait_until("the token", || as_reader().contains("look (read only)"));

    let page = get(ACCESS);
    let shown = [page.clone(), get("/console/events"), a.errors()].concat();
    assert!([for_machines, for_client, token].iter().all(|it| !shown.contains(it.as_str())));
    for button in ["remove-invitation?", "revoke?name=web", "remove-token?name=look"] {
        let link = page.split('"').find(|it| it.contains(button)).expect(button);
        submit(&a, link, "");
        wait_until("the removal", || {
            let page = get(ACCESS);
            page.starts_with("HTTP/1.1 200") && !page.contains(link)
        });
    }
    assert!(as_reader().starts_with("HTTP/1.1 303"));
}

mod long {
    use super::super::support::{Member as _, three_machines};
    use super::*;

    #[test]
    fn health_says_what_the_cluster_survives_now() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_machines(root.path());
        let says = |text: &str| {
            String::from_utf8_lossy(&a.nbdctl(&["health"]).output().unwrap().stdout).contains(text)
        };
        wait_until("a spare voter", || says("3 machines: survives the loss of one. A fourth"));
        // Each warning of a new cluster would be sent daily.
        a.run(&["health", "--strict", "--wait", "--timeout=1m"]);
        c.kill();
        wait_until("no spare voter", || says("3 machines: the next loss of one can stop I/O."));
    }
}
