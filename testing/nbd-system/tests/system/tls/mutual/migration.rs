//! The steps of "Migrate a running cluster" in `docs/FILES.md`, under a load that checks each byte.

use nbd_ca::{BALANCER, Mode};
use nbd_testkit::load::Load;
use nbd_testkit::{Cluster, ServerProcess, wait_until};
use serde_json::Value;

use super::{policy, start_load};
use crate::balancer::endpoint::{Endpoint, Process};
use crate::balancer::replay::finish_at;
use crate::balancer::support::cluster;

/// Three nodes, a load balancer and a control API.
const PROCESSES: usize = 5;

struct Site {
    load: Load,
    balancer: Process,
    endpoint: Endpoint,
    control: ServerProcess,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let (cluster, endpoint) = (cluster(), Endpoint::new());
        let (balancer, control) = (endpoint.start(&cluster, &[]), cluster.control());
        Self { load: start_load(endpoint.target()), balancer, endpoint, control, cluster }
    }

    #[track_caller]
    fn assert_serving(&self) {
        self.load.wait_for_answers(20).unwrap();
    }

    fn restart_node(&mut self, index: usize) {
        self.cluster.at_mut(index).restart();
        self.cluster.wait_until_serving();
        self.assert_serving();
    }

    /// Replaces the control API, and the load balancer by a successor.
    fn restart_front_ends(&mut self) {
        self.control = self.cluster.control();
        let tls = self.cluster.tls_flag(BALANCER);
        let successor = self.endpoint.spawn(&self.cluster, tls.as_deref().as_slice());
        std::mem::replace(&mut self.balancer, successor).wait_success();
        self.assert_serving();
    }

    /// Waits until `holds` accepts the answer of `GET /cluster/tls`, and returns the answer.
    #[track_caller]
    fn wait_status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        wait_until(what, || {
            assert_eq!(self.load.failure(), None);
            let now = self.control.get("/api/v1/cluster/tls").json();
            if now != status {
                println!("{now}");
            }
            status = now;
            holds(&status)
        });
        self.assert_serving();
        status
    }

    #[track_caller]
    fn set_mode(&self, mode: Mode) {
        self.cluster.set_tls_policy(&policy(mode));
        self.wait_status("the policy in all processes", |status| {
            settings(status, "nodes") == vec![mode.to_string(); PROCESSES]
        });
    }

    /// Waits until each process has logged `text` since its log had the length in `before`.
    #[track_caller]
    fn wait_logs(&self, before: &[String], text: &str) {
        wait_until(text, || {
            let logs = self.logs();
            logs.iter().zip(before).all(|(log, before)| log[before.len()..].contains(text))
        });
    }

    fn logs(&self) -> Vec<String> {
        let nodes = (0..3).map(|index| self.cluster.at(index).stderr());
        nodes.chain([self.balancer.log(), self.control.stderr()]).collect()
    }
}

/// One field of the TLS settings, for each process that has them.
fn settings(status: &Value, field: &str) -> Vec<String> {
    let processes = status["processes"].as_array().unwrap().iter();
    processes.filter_map(|process| Some(process["tls"][field].as_str()?.to_owned())).collect()
}

fn plain(status: &Value) -> &[Value] {
    status["plain_connections"].as_array().unwrap()
}

mod long {
    use super::*;

    #[test]
    fn a_loaded_cluster_changes_to_tls_replaces_its_ca_and_returns() {
        let mut site = Site::start();
        let status =
            site.wait_status("the clients", |status| status["plain_clients"][1].is_object());
        assert_eq!(settings(&status, "nodes"), [""; 0]);

        // The last node to restart has no TLS yet, and the others name it with the reason.
        site.cluster.create_ca(policy(Mode::Allow));
        site.restart_front_ends();
        (0..2).for_each(|index| site.restart_node(index));
        let (host, port) = site.cluster.at(2).grpc_address();
        let status = site.wait_status("only the last node to be plain", |status| {
            let is_last = |row: &Value| row["peer"] == format!("{host}:{port}");
            let outgoing: Vec<_> =
                plain(status).iter().filter(|row| row["incoming"] == false).collect();
            outgoing.len() == PROCESSES - 1 && outgoing.into_iter().all(is_last)
        });
        assert!(plain(&status)[0]["reason"].as_str().unwrap().contains("--tls"), "{status}");
        let series = "tls_plain_connections{reason=\"not_tls\"}";
        assert!(site.cluster.at(0).metric(series) >= Some(1.0));
        site.restart_node(2);
        let status = site.wait_status("no plain connection", |status| {
            plain(status).is_empty() && settings(status, "nodes").len() == PROCESSES
        });
        assert_eq!(site.cluster.at(0).metric(series), Some(0.0));
        site.set_mode(Mode::Require);

        let (authority, old_serials) =
            (site.cluster.authority().clone(), settings(&status, "serial"));
        let logs = site.logs();
        authority.add_next().unwrap();
        site.wait_logs(&logs, "authorities=2");
        authority.renew(&[], &[], None).unwrap();
        site.wait_status("new certificates", |status| {
            let serials = settings(status, "serial");
            serials.len() == PROCESSES && serials.iter().all(|serial| !old_serials.contains(serial))
        });
        // The revocation ends all connections, so each process must connect with its new
        // certificate.
        let logs = site.logs();
        old_serials.iter().for_each(|serial| drop(authority.revoke(serial).unwrap()));
        site.wait_logs(&logs, &format!("revoked={PROCESSES}"));
        site.assert_serving();
        let logs = site.logs();
        authority.retire_old().unwrap();
        site.wait_logs(&logs, "authorities=1");
        site.restart_node(site.cluster.wait_leader());

        // `off` leaves open connections alone. The restarted node connects plain.
        site.set_mode(Mode::Off);
        site.restart_node(site.cluster.wait_leader());
        site.wait_status("plain connections", |status| !plain(status).is_empty());
        site.set_mode(Mode::Allow);
        site.wait_status("a change to TLS without a restart", |status| plain(status).is_empty());

        site.cluster.forget_ca();
        (0..3).for_each(|index| site.restart_node(index));
        site.restart_front_ends();
        site.wait_status("no TLS", |status| settings(status, "nodes").is_empty());

        let finished = finish_at(site.load, &mut site.cluster, &site.endpoint.target());
        assert_eq!((finished.reconnects, finished.lost), (0, 0));
    }
}
