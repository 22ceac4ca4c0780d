//! TLS in `nbdctl up`, and copies over TLS.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_ca::{Authority, BALANCER, Mode, Policy, Role, Validity};
use nbd_testkit::process::Signal;
use nbd_testkit::{NbdClient, free_port, nbdctl, noise, wait_until};
use tempfile::TempDir;

use crate::up::support::{Up, command, exits, fails_in_one_line};

/// A working directory with the data of a cluster in `data`, and a file `image`.
struct Site(TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(TempDir::new().unwrap());
        fs::write(site.path("image"), noise(1, 3 << 20)).unwrap();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn start(&self) -> Up {
        Up::start(&self.path("data"), &["--replicas=1"])
    }

    fn ca(&self) -> Authority {
        Authority::open(&self.path("data/tls")).unwrap()
    }

    /// A copy command for the cluster `up`.
    fn copy(&self, up: &Up, line: &str) -> Command {
        let mut command = up.nbdctl(&line.split(' ').collect::<Vec<_>>());
        command.env("NBDCTL_NBD", format!("127.0.0.1:{}", up.nbd)).current_dir(&self.0);
        command.env("XDG_STATE_HOME", self.path("state"));
        command
    }
}

fn assert_same_file(one: &Path, other: &Path) {
    assert!(fs::read(one).unwrap() == fs::read(other).unwrap(), "{} differs", one.display());
}

#[test]
fn copies_work_when_tls_is_required() {
    let site = Site::new();
    let up = site.start();
    exits(nbdctl().args(["ca", "issue", "client", "alice"]).current_dir(&site.0), 0);
    let required = Policy { clients: Mode::Require, ..Policy::all(Mode::Off) };
    site.ca().set_policy(BALANCER, &required).unwrap();
    wait_until("the new policy", || NbdClient::connect(("127.0.0.1", up.nbd), "plain").is_err());

    exits(&mut site.copy(&up, "import image vol1 --create --verify --tls data/tls/alice"), 0);
    let mut export = site.copy(&up, &format!("export vol1 copy --nbd nbds://localhost:{}", up.nbd));
    exits(export.env("NBDCTL_TLS", "data/tls/alice"), 0);
    assert_same_file(&site.path("copy"), &site.path("image"));

    fs::write(site.path("nbdctl.toml"), "tls = 'data/tls/alice'").unwrap();
    exits(&mut site.copy(&up, "backup saved --config nbdctl.toml"), 0);
    exits(&mut up.nbdctl(&["volume", "delete", "vol1", "--yes"]), 0);
    exits(&mut site.copy(&up, "restore saved --config nbdctl.toml"), 0);
    exits(&mut site.copy(&up, "export vol1 restored --config nbdctl.toml"), 0);
    assert_same_file(&site.path("restored"), &site.path("image"));

    site.ca().issue(Role::Client, "old", &[], Validity::expired()).unwrap();
    for (line, code, reason) in [
        ("export vol1 refused", 5, "nbdctl ca issue client"),
        ("export vol1 refused --tls data/tls/old", 5, "has expired"),
        ("export vol1 refused --tls data/tls/balancer", 5, "no rights"),
        ("export vol1 refused --tls missing", 64, "missing/ca-cert.pem"),
    ] {
        let (_, errors) = exits(&mut site.copy(&up, line), code);
        assert!(errors.contains(reason), "{line}: {errors}");
    }
}

#[test]
fn advice_under_up_can_be_followed() {
    let site = Site::new();
    let up = site.start();
    let ca = |dir, line: &str, code| {
        exits(nbdctl().arg("ca").args(line.split(' ')).current_dir(site.path(dir)), code).1
    };
    fs::create_dir(site.path("elsewhere")).unwrap();
    let hint = ca("elsewhere", "issue client bob", 2);
    assert!(hint.split("ca init").next().unwrap().contains("nbdctl up"), "{hint}");
    ca(".", "issue client bob", 0);
    for (line, expected) in [
        ("revoke bob", "takes effect by itself"),
        ("init --next", "to every client."),
        ("renew", "needs no copy"),
        ("retire", "to every client."),
    ] {
        let advice = ca(".", line, 0);
        assert!(advice.contains(expected), "{advice}");
    }
    wait_until("the verdict for `nbdctl up`", || {
        let status = String::from_utf8(exits(&mut up.nbdctl(&["tls", "status"]), 0).0).unwrap();
        status.contains("only NBD clients can use TLS") && !status.contains("--tls")
    });
}

#[test]
fn up_repairs_its_certificates_at_the_start() {
    let site = Site::new();
    site.start().stop(Signal::TERM);
    let damages: [fn(&Site); 3] = [
        // An earlier release has created the directory.
        |site| fs::remove_dir_all(site.path("data/tls")).unwrap(),
        |site| drop(site.ca().renew(&[BALANCER], &[], Some(Validity::expired())).unwrap()),
        |site| fs::remove_dir_all(site.path("data/tls/balancer")).unwrap(),
    ];
    for (round, damage) in damages.into_iter().enumerate() {
        damage(&site);
        let up = site.start();
        site.ca().issue(Role::Client, &format!("c{round}"), &[], Validity::default()).unwrap();
        let line = format!("import image vol{round} --create --tls data/tls/c{round}");
        exits(&mut site.copy(&up, &line), 0);
        up.connect("plain");
        up.stop(Signal::TERM);
    }
}

#[test]
fn without_usable_certificates_only_the_default_policy_starts_plain() {
    let site = Site::new();
    site.start().stop(Signal::TERM);
    site.ca().issue(Role::Client, "alice", &[], Validity::default()).unwrap();
    fs::write(site.path("data/tls/ca/state.toml"), "damaged").unwrap();
    fs::remove_file(site.path("data/tls/balancer/server-key.pem")).unwrap();

    let up = site.start();
    up.wait_error("clients cannot use TLS");
    assert!(!up.welcome.contains("nbds://"), "{}", up.welcome);
    up.connect("vol1");
    let (_, errors) = exits(&mut site.copy(&up, "export vol1 copy --tls data/tls/alice"), 1);
    assert!(errors.contains("does not offer TLS"), "{errors}");
    up.end(Signal::TERM);

    fs::write(site.path("data/tls/balancer/policy.toml"), "nodes = 'off'").unwrap();
    let mut start = command(&site.path("data"), free_port(), free_port());
    fails_in_one_line(&mut start, 64, &["server-key.pem"]);
}
