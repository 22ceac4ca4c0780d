//! HTTPS of all services, with curl and `nbdctl` as clients.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use nbd_ca::{BALANCER, CONTROL, Mode, Policy, Role, Validity};
use nbd_testkit::{
    Cluster, DEADLINE, ServerProcess, StartedProcess, TestCa, http, nbdctl, require_tools,
    wait_until,
};

use crate::up::support::{exits, fails};

pub(crate) const NODE: &str = "n1";

/// A CA that requires TLS everywhere.
pub(crate) fn strict_ca() -> TestCa {
    TestCa::new("demo", &[NODE], Policy::all(Mode::Require))
}

/// Starts a cluster of one node.
pub(crate) fn cluster(ca: &TestCa) -> Cluster {
    Cluster::builder()
        .name("demo")
        .shards(&[&[NODE]])
        .argument("--log-segment-bytes=4MiB")
        .argument(&flag("tls", &ca.directory(NODE)))
        .environment("RUST_LOG", "debug,h2=info")
        .start()
}

pub(crate) fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

pub(crate) fn url(server: &ServerProcess, path: &str) -> String {
    format!("https://127.0.0.1:{}{path}", server.http_address().1)
}

/// curl with the CA of a TLS directory, and with its certificate if the directory is a client's.
pub(crate) fn curl(dir: &Path) -> Command {
    let mut curl = Command::new("curl");
    curl.current_dir(dir).args(["--disable", "--silent", "--noproxy", "*", "--max-time", "60"]);
    curl.args(["--write-out", "\n%{http_code}", "--cacert", "ca-cert.pem"]);
    if dir.join("client-cert.pem").exists() {
        curl.args(["--cert", "client-cert.pem", "--key", "client-key.pem"]);
    }
    curl
}

/// Runs [`curl`], and returns the status and the body. The status is 0 without a response.
pub(crate) fn answer(curl: &mut Command) -> (u16, String) {
    let text = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    let (body, status) = text.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// `nbdctl` for this control API. Without a scheme, the TLS directory selects HTTPS.
pub(crate) fn nbdctl_with(control: &ServerProcess, dir: &Path) -> Command {
    let mut command = nbdctl();
    command.arg(format!("--server=127.0.0.1:{}", control.http_address().1)).arg(flag("tls", dir));
    command
}

#[test]
fn every_service_follows_the_policy_for_http() {
    require_tools!["curl"];
    let ca = strict_ca();
    let cluster = cluster(&ca);
    let balancer = cluster.balancer_with(&[&flag("tls", &ca.balancer())]);
    let control = cluster.control_with(&[&flag("tls", &ca.control())]);
    let forwarder = StartedProcess::start(
        nbdctl()
            .args(["balance", "--nbd=127.0.0.1:0", "--http=127.0.0.1:0", "--log-format=json"])
            .arg(format!("--backends=127.0.0.1:{}", balancer.nbd_address().1))
            .arg(flag("tls", &ca.balancer())),
    );
    let servers = [cluster.front(), &balancer, &control].map(|server| server.http_address().1);
    let plain = |port, path| http::get(("127.0.0.1", port), path).unwrap().status;
    let secure = |port: u16, path: &str| {
        answer(curl(&ca.balancer()).arg(format!("https://localhost:{port}{path}")))
    };
    for port in servers.into_iter().chain([forwarder.http().port()]) {
        // A handshake that never continues must not delay other clients.
        let mut stalled = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stalled.write_all(&[0x16]).unwrap();
        wait_until("readiness", || plain(port, "/readyz") == 200);
        let paths = ["/livez", "/health", "/metrics", "/sessions", "/livez/"];
        assert_eq!(paths.map(|path| plain(port, path)), [200, 403, 403, 403, 403], "{port}");
        wait_until("health", || secure(port, "/health").0 == 200);
        assert!(secure(port, "/metrics").1.contains("\ntls_certificate_seconds_left "), "{port}");
    }
    let probe = || {
        let mut probe = nbdctl();
        probe.args(["probe", &url(&balancer, "/livez")]);
        probe
    };
    exits(probe().env("NBDCTL_TLS", ca.balancer()), 0);
    exits(probe().arg(flag("tls", &ca.balancer())), 0);
    assert!(fails(&mut probe()).1.contains("foreign CA"));

    let port = balancer.http_address().1;
    let mut broken = TcpStream::connect(("127.0.0.1", port)).unwrap();
    broken.set_read_timeout(Some(DEADLINE)).unwrap();
    broken.write_all(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00").unwrap();
    broken.read_to_end(&mut Vec::new()).unwrap();

    for (http, expected) in [(Mode::Off, (200, 0)), (Mode::Allow, (200, 200))] {
        ca.set_policy(BALANCER, &Policy { http, ..Policy::default() });
        let statuses = || (plain(port, "/metrics"), secure(port, "/metrics").0);
        wait_until("the policy", || statuses() == expected);
    }
}

#[test]
fn without_tokens_required_tls_admits_only_admins() {
    require_tools!["curl"];
    let ca = strict_ca();
    let cluster = cluster(&ca);
    let control = cluster.control_with(&[&flag("tls", &ca.control())]);
    let admin = ca.issue(Role::Admin, "ops", Validity::default());
    let status = |dir: &Path| answer(curl(dir).arg(url(&control, "/api/v1/volumes"))).0;
    exits(nbdctl_with(&control, &admin).args(["volume", "create", "vol1"]), 0);
    assert!(control.stderr().contains("admin:ops"), "the audit line names the certificate");
    // With the directory of a process, curl presents no certificate.
    let callers = [admin.clone(), ca.client("alice"), ca.balancer()];
    assert_eq!(callers.map(|dir| status(&dir)), [200, 403, 403]);
    for path in ["/console", "/console/volumes"] {
        assert_eq!(answer(curl(&ca.balancer()).arg(url(&control, path))).0, 403, "{path}");
    }

    let refused = |command: &mut Command, words: &str| {
        let (code, error) = fails(command.args(["volume", "list"]));
        assert!(code == 5 && error.contains(words), "{code}: {error}");
    };
    refused(&mut nbdctl_with(&control, &ca.directory(NODE)), "ca issue admin");
    let plain = url(&control, "").replace("https", "http");
    refused(nbdctl().arg(format!("--server={plain}")), "--server https://");
    refused(nbdctl().arg(format!("--server={}", url(&control, ""))), "--tls DIR");
    let missing = fails(nbdctl_with(&control, &admin.join("missing")).arg("health"));
    assert!(missing.0 == 64 && missing.1.contains("ca-cert.pem"), "{missing:?}");

    let other_ca = strict_ca();
    let foreign = other_ca.issue(Role::Admin, "stranger", Validity::default());
    fs::copy(admin.join("ca-cert.pem"), foreign.join("ca-cert.pem")).unwrap();
    let expired = ca.issue(Role::Admin, "former", Validity::expired());
    ca.authority().revoke("ops").unwrap();
    wait_until("the revocation", || status(&admin) == 0);
    for (dir, reason) in [(foreign, "foreign CA"), (expired, "has expired"), (admin, "revoked")] {
        refused(&mut nbdctl_with(&control, &dir), reason);
        let names_reason = |line: &str| line.contains("HTTPS connection") && line.contains(reason);
        wait_until("the log line", || control.stderr().lines().any(names_reason));
    }

    // nbdctl must fail, although the same request would succeed without TLS.
    ca.set_policy(CONTROL, &Policy { http: Mode::Off, ..Policy::default() });
    wait_until("the policy", || control.get("/metrics").status == 200);
    let (_, error) = fails(nbdctl_with(&control, &ca.control()).args(["volume", "list"]));
    assert!(error.contains("does not speak TLS"), "{error}");
    exits(nbdctl().arg(format!("--server={plain}")).args(["volume", "list"]), 0);
}

#[test]
fn tokens_work_with_a_public_certificate_and_the_cas_of_the_system() {
    require_tools!["curl"];
    let (ca, public) = (strict_ca(), strict_ca());
    for kind in ["cert", "key"] {
        let from = public.control().join(format!("server-{kind}.pem"));
        fs::copy(from, ca.control().join(format!("http-{kind}.pem"))).unwrap();
    }
    let cluster = cluster(&ca);
    let tokens = cluster.directory().join("tokens");
    fs::write(&tokens, "reader:eye:look\n").unwrap();
    let control =
        cluster.control_with(&[&flag("tls", &ca.control()), &flag("token-file", &tokens)]);
    let status = |flags: &[&str]| {
        answer(curl(&public.control()).args(flags).arg(url(&control, "/api/v1/volumes"))).0
    };
    let token = ["--oauth2-bearer", "look"];
    assert_eq!([status(&[]), status(&token)], [401, 200]);
    assert_eq!(status(&[&token[..], &["--tls-max", "1.2"]].concat()), 200);

    let mut list = nbdctl();
    list.env("SSL_CERT_FILE", public.control().join("ca-cert.pem")).env("NBDCTL_TOKEN", "look");
    exits(list.arg(format!("--server={}", url(&control, ""))).args(["volume", "list"]), 0);
}

#[test]
fn a_client_of_the_default_server_changes_to_https_if_that_is_required() {
    let ca = strict_ca();
    let cluster = cluster(&ca);
    let control = cluster.control_with(&[&flag("tls", &ca.control())]);
    let server = format!("http://127.0.0.1:{}", control.http_address().1);
    let plain = nbd_api_client::Client::new(server.parse().unwrap(), None, None).unwrap();
    let request = nbd_api_client::requests::cluster();
    assert!(plain.ask(&request).is_err());
    let admin = ca.issue(Role::Admin, "ops", Validity::default());
    assert_eq!(plain.or_https(&admin).unwrap().ask(&request).unwrap().name, "demo");
}
