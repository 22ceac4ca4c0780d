//! `nbdctl ca`, without a cluster.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use nbd_testkit::nbdctl;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::up::support::exits;

/// A working directory with a CA for the nodes `n1` and `n2.example`.
struct Site(TempDir);

impl Site {
    fn new(flags: &str) -> Self {
        let site = Self(TempDir::new().unwrap());
        site.run(&format!("init {flags}"), 0);
        site
    }

    fn command(&self, line: &str) -> Command {
        let mut command = nbdctl();
        command.arg("ca").args(line.split_whitespace()).current_dir(&self.0);
        command.env("NBD_SHARDS", r#"[["n1", "n2.example"]]"#);
        command
    }

    /// Returns standard output, followed by standard error.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let (output, errors) = exits(&mut self.command(line), code);
        let printed = String::from_utf8(output).unwrap() + &errors;
        assert_eq!(printed.contains("PRIVATE KEY"), line.contains("--kubernetes"), "{line}");
        printed
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"), 0)).unwrap()
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap()
    }
}

#[test]
fn init_creates_a_directory_for_each_process() {
    let site = Site::new("--host lb.example,10.0.0.5 --policy allow --control https://api");
    assert_eq!(site.run("list -o name", 0), "balancer\ncontrol\nn1\nn2.example\n");
    let hosts = json!(["lb.example", "10.0.0.5", "localhost", "127.0.0.1", "::1", "n2.example"]);
    assert_eq!(site.json("list")[3]["hosts"], hosts);
    let tls = nbd_tls::Tls::open(&site.0.path().join("tls/n1")).unwrap();
    assert_eq!(tls.defect(), None);
    assert_eq!(tls.policy().to_string(), "clients allow, nodes allow, http allow");
    assert_eq!(tls.policy().renew.as_deref(), Some("https://api:443"));
    assert!(tls.to_string().ends_with(", renew https://api:443)"), "{tls}");

    let before = site.read("tls/n1/server-cert.pem");
    assert!(site.run("init", 3).contains("never replaced"));
    let secrets = site.run("init --if-missing --kubernetes", 0);
    assert_eq!(site.read("tls/n1/server-cert.pem"), before);
    assert_eq!(secrets.matches("kind: Secret").count(), 4);
    assert!(secrets.contains("name: cinderblock-tls-n2.example\n"));
    assert!(secrets.contains(&format!("server-cert.pem: {}", Value::from(before))));
}

#[test]
fn a_client_is_issued_renewed_and_revoked() {
    let site = Site::new("");
    let first = site.json("issue client alice --days 10 --install=pki");
    assert_eq!(first["role"], "client");
    let renewed = site.run("renew alice --install=pki", 0);
    assert!(renewed.contains(" valid "), "most of its lifetime is left: {renewed}");
    let installed = nbd_tls::Tls::open_client(&site.0.path().join("pki")).unwrap();
    let days = installed.certificate().unwrap().lifetime().as_secs() / 86_400;
    assert_eq!(days, 11, "a renewal keeps the lifetime, which begins a tenth early");
    assert_eq!(site.read("pki/client-key.pem"), site.read("tls/alice/client-key.pem"));
    assert!(site.run("list --all", 0).contains("superseded"));

    let revoked = site.json("revoke alice");
    assert_eq!((revoked.as_array().unwrap().len(), &revoked[0]["serial"]), (2, &first["serial"]));
    let client = nbd_tls::Tls::open_client(&site.0.path().join("pki")).unwrap();
    let node = nbd_tls::Tls::open(&site.0.path().join("tls/n1")).unwrap();
    assert!(node.is_revoked(&client.certificate().unwrap()));
}

#[test]
fn install_makes_only_the_last_directory_private() {
    let site = Site::new("");
    site.run("issue client alice --install=etc/pki/libnbd/", 0);
    let mode = |path| site.0.path().join(path).metadata().unwrap().mode() & 0o777;
    assert_eq!(["etc", "etc/pki", "etc/pki/libnbd"].map(mode), [mode("tls"), mode("tls"), 0o700]);
}

#[test]
fn install_keeps_the_key_for_another_ca() {
    let site = Site::new("");
    site.run("issue client alice --install=pki", 0);
    site.run("init --dir other", 0);
    let line = "issue client alice --dir other --install=pki";
    assert!(site.run(line, 3).contains("--force"));
    assert_eq!(site.read("pki/client-key.pem"), site.read("tls/alice/client-key.pem"));
    site.run(&format!("{line} --force"), 0);
    assert_eq!(site.read("pki/client-key.pem"), site.read("other/alice/client-key.pem"));
}

#[test]
fn the_ca_changes_in_three_commands() {
    let site = Site::new("");
    let both = site.json("init --next");
    assert!(both[0]["signs"] == true && both[1]["signs"] == false, "{both}");
    assert!(site.run("retire", 3).contains("balancer, control, n1, n2.example"));
    assert_eq!(site.json("renew")[0]["ca"], both[1]["id"]);
    assert_eq!(site.json("retire")[0]["id"], both[1]["id"]);
    assert_eq!(site.read("tls/n1/ca-cert.pem").matches("BEGIN").count(), 1);
}

#[test]
fn mistakes_get_a_reason_and_an_exit_code() {
    let site = Site::new("");
    for (line, code, reason) in [
        ("list --dir missing", 2, "nbdctl ca init"),
        ("revoke nobody", 2, "nbdctl ca list"),
        ("issue client n1", 3, "the role node"),
        ("issue node N1", 3, "only in case"),
        ("issue client ../x", 64, "DNS name"),
        ("issue client bob --host lb", 64, "remove --host"),
        ("issue client bob --days 0", 64, "--days"),
        ("issue node n3 --install=pki", 64, "remove --install"),
        ("issue node n3 --host lb:10809", 64, "without a scheme or a port"),
        ("renew --install=pki", 64, "exactly one name"),
        ("init --dir new --control http://api", 64, "https://"),
        ("list --tls tls", 64, "--dir"),
    ] {
        let printed = site.run(line, code);
        assert!(printed.contains(reason), "{line}: {printed}");
    }
    assert_eq!(site.json("list --all").as_array().unwrap().len(), 4);
}

#[test]
fn the_shared_certificates_are_valid_on_each_machine_and_name_their_cluster() {
    let site = Site::new("--control https://[fd00::1]:8090");
    assert!(site.run("issue node n4 --host 10.0.0.4", 0).contains("tls/balancer is now valid"));
    assert!(!site.run("issue node n5 --host 10.0.0.4", 0).contains("tls/balancer"));
    let list = site.json("list");
    let hosts = |index: usize| list[index]["hosts"].as_array().unwrap()[3..].to_vec();
    assert_eq!(hosts(0), ["n1", "n2.example", "10.0.0.4"]);
    assert_eq!(hosts(1), ["n1", "n2.example", "fd00::1", "10.0.0.4"]);
    for name in ["tls/balancer", "tls/control", "tls/n4"] {
        let tls = nbd_tls::Tls::open(&site.0.path().join(name)).unwrap();
        assert_eq!(tls.certificate().unwrap().cluster().as_deref(), Some("cinderblock"));
    }
}
