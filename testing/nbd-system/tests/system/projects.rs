//! Projects and access rules. `shop` owns the volumes, and `billing` is its neighbour.

mod certificates;
mod console;
mod groups;
mod quotas;
mod restore;
mod tokens;

use std::fs;

use nbd_ca::Policy;
use nbd_testkit::http::Response;
use nbd_testkit::{ClientError, Cluster, ClusterBuilder, NbdClient, ServerProcess, nbdctl};
use nbd_tls::Tls;

use crate::tls::https::flag;
use crate::up::support::exits;

/// A cluster that requires TLS.
struct Site {
    control: ServerProcess,
    balancer: ServerProcess,
    cluster: Cluster,
}

impl Site {
    /// One node with two shards.
    fn start() -> Self {
        Self::of(Cluster::builder().shards(&[&["n1"], &["n1"]]))
    }

    /// Has the tokens `root`, `viewer`, `shop` and `billing`, and the certificates `shop/web`,
    /// `billing/alice` and `billing/bob`.
    fn of(cluster: ClusterBuilder) -> Self {
        let mut cluster = cluster.default_size("4KiB").tls(Policy::default()).start();
        cluster.wait_for_map();
        let tokens = cluster.directory().join("tokens");
        let lines =
            "admin:ops:root\nreader:ops:viewer\nadmin/shop:ci:shop\nadmin/billing:ci:billing\n";
        fs::write(&tokens, lines).unwrap();
        let dir = flag("dir", cluster.authority().path());
        for (name, project) in [("web", "shop"), ("alice", "billing"), ("bob", "billing")] {
            exits(nbdctl().args(["ca", "issue", "client", name, "--project", project, &dir]), 0);
        }
        let control = cluster.control_with(&[&flag("token-file", &tokens)]);
        Self { control, balancer: cluster.balancer(), cluster }
    }

    /// Runs `nbdctl`, which must exit with `code`. Returns both of its outputs.
    #[track_caller]
    fn exits(&self, token: &str, line: &str, code: i32) -> String {
        let mut command = nbdctl();
        command.env("NBDCTL_SERVER", format!("http://127.0.0.1:{}", self.control.http_address().1));
        let (out, errors) = exits(command.env("NBDCTL_TOKEN", token).args(line.split(' ')), code);
        String::from_utf8(out).unwrap() + &errors
    }

    #[track_caller]
    fn run(&self, token: &str, line: &str) -> String {
        self.exits(token, line, 0)
    }

    fn send(&self, token: &str, method: &str, path: &str, body: &str) -> Response {
        self.control.send(method, path, &[("Authorization", &format!("Bearer {token}"))], body)
    }

    fn get(&self, token: &str, path: &str) -> Response {
        self.send(token, "GET", &format!("/api/v1{path}"), "")
    }

    fn attach(&self, who: &str, export: &str) -> Result<NbdClient, ClientError> {
        self.attach_at(&self.balancer, who, export)
    }

    fn attach_at(
        &self,
        front: &ServerProcess,
        who: &str,
        export: &str,
    ) -> Result<NbdClient, ClientError> {
        let tls = Tls::open_client(&self.cluster.authority().directory(who)).unwrap();
        front.target().with_tls(tls).connect(export)
    }
}
