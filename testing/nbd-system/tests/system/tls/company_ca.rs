//! TLS directories from another CA than `nbdctl ca`: with an intermediate CA and an RSA key.

use std::fs;

use nbd_testkit::{Cluster, nbdctl, require_tools, wait_until};
use tempfile::TempDir;

use crate::support::command::tool;
use crate::tls::https::{answer, curl, flag, nbdctl_with, url};
use crate::up::support::{fails, fails_in_one_line};

const EC: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const SERVER: &str = "-addext subjectAltName=IP:127.0.0.1";

/// The directory of a process whose intermediate CA ends in 5 days.
struct Directory(TempDir);

impl Directory {
    fn new() -> Self {
        let dir = Self(TempDir::new().unwrap());
        let ca = format!("{EC} -addext basicConstraints=critical,CA:true");
        dir.issue("ca", 900, &ca);
        dir.issue("middle", 5, &format!("{ca} -CA ca-cert.pem -CAkey ca-key.pem"));
        let signed = "-CA middle-cert.pem -CAkey middle-key.pem";
        dir.issue("own", 400, &format!("-newkey rsa:2048 {SERVER} {signed}"));
        dir.join("server-key.pem", &["own-key.pem"]);
        dir.join("server-cert.pem", &["own-cert.pem", "middle-cert.pem"]);
        dir.write("policy.toml", "nodes = 'off'");
        dir
    }

    fn issue(&self, name: &str, days: u32, flags: &str) {
        self.openssl(&format!(
            "req -x509 -config /dev/null -noenc -subj /CN={name} -days {days} {flags} \
             -keyout {name}-key.pem -out {name}-cert.pem"
        ));
    }

    fn openssl(&self, line: &str) -> String {
        tool("openssl").args(line.split(' ')).directory(self.0.path()).run()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap()
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.0.path().join(file), text).unwrap();
    }

    fn join(&self, file: &str, parts: &[&str]) {
        self.write(file, &String::from_iter(parts.iter().map(|part| self.read(part))));
    }

    fn flag(&self) -> String {
        flag("tls", self.0.path())
    }
}

#[test]
fn a_pasted_chain_is_served_and_mistakes_are_named() {
    require_tools!["openssl", "curl"];
    let (dir, cluster) = (Directory::new(), Cluster::start());
    dir.write("server-cert.pem", &dir.read("server-cert.pem").replace("-\n-", "--"));
    let control = cluster.control_with(&[&dir.flag()]);
    assert_eq!(answer(curl(dir.0.path()).arg(url(&control, "/livez"))).0, 200);

    dir.join("server-cert.pem", &["own-cert.pem"]);
    let control = cluster.control_with(&[&dir.flag()]);
    let names_issuer = |text: &str| text.contains("intermediate") && text.contains("CN=middle");
    wait_until("the issuer in the log", || names_issuer(&control.stderr()));
    let (_, error) = fails(nbdctl_with(&control, dir.0.path()).arg("health"));
    assert!(names_issuer(&error), "{error}");

    let mut check = nbdctl();
    check.args(["service", "nbd-control"]);
    check.args(["--check-config", &flag("cluster", cluster.cluster_file()), &dir.flag()]);
    dir.join("server-cert.pem", &["middle-cert.pem", "own-cert.pem"]);
    fails_in_one_line(&mut check, 64, &["server-cert.pem: the own certificate must come first"]);
    for format in ["pkey", "rsa -traditional"] {
        dir.openssl(&format!("{format} -aes128 -passout pass:word -in own-key.pem -out locked"));
        dir.join("server-key.pem", &["locked"]);
        fails_in_one_line(&mut check, 64, &["server-key.pem: the key has a passphrase"]);
    }
}

// Goal: the connection has no limit on its records, as it would have with AES-GCM.
#[test]
fn tls_1_2_uses_chacha20_also_with_an_rsa_key() {
    require_tools!["openssl"];
    let (dir, cluster) = (Directory::new(), Cluster::start());
    let control = cluster.control_with(&[&dir.flag()]);
    let port = control.http_address().1;
    let session = dir.openssl(&format!("s_client -tls1_2 -connect 127.0.0.1:{port}"));
    assert!(session.contains("Cipher is ECDHE-RSA-CHACHA20-POLY1305"), "{session}");
}

#[test]
fn health_and_metrics_cover_each_file_of_the_directory() {
    require_tools!["openssl"];
    let (dir, cluster) = (Directory::new(), Cluster::start());
    dir.issue("http", 3, &format!("{EC} {SERVER}"));
    dir.issue("old", 4, &format!("{EC} -addext basicConstraints=critical,CA:true"));
    dir.join("ca-cert.pem", &["ca-cert.pem", "old-cert.pem"]);
    let _balancer = cluster.balancer_with(&[&dir.flag()]);
    let control = cluster.control_with(&[&dir.flag()]);
    let health = || control.get("/api/v1/cluster/health").body;
    for expected in [
        "the certificate in http-cert.pem of the control API expires in 3 days",
        "a CA in ca-cert.pem of the control API expires in 4 days",
        "an intermediate CA in server-cert.pem of the control API expires in 5 days",
    ] {
        assert!(health().contains(expected), "{}", health());
    }
    wait_until("the load balancer", || health().contains("http-cert.pem of the load balancer"));
    let expiring = || control.metric(r#"tls_certificate_expiring{file="http-cert.pem"}"#);
    wait_until("the metric", || expiring() == Some(1.0));
    assert!(control.metric("tls_certificate_seconds_left").unwrap() <= 3.0 * 86_400.0);

    dir.issue("http", 90, &format!("{EC} {SERVER}"));
    wait_until("the new certificate", || expiring() == Some(0.0));
    dir.write("ca-crl.pem", "damaged");
    wait_until("the failed reload", || control.metric("tls_last_reload_successful") == Some(0.0));
    wait_until("its warning", || health().contains("ca-crl.pem: the file holds no revocation"));
}
