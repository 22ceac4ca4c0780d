//! Load balancers that fail, stop or are replaced.

use nbd_testkit::Cluster;

use super::{Operator, assert_shows};
use crate::control::api::wait_for;

#[test]
fn a_lost_load_balancer_is_a_warning_until_another_replaces_it() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    let mut stopped = cluster.balancer_with(&["--name=pod-2"]);
    wait_for(&operator.0, "balancers", |list| list["items"][0]["state"] == "up");
    let mut crashed = cluster.balancer_with(&["--name=pod-1"]);
    wait_for(&operator.0, "balancers", |list| list["items"][1]["state"] == "up");

    crashed.kill_9();
    assert!(stopped.terminate().success());
    operator.wait_for_warnings("balancer", &["no_balancer", "balancer_silent"]);
    assert_shows(
        &operator.run("health", 0),
        &[
            "the load balancer pod-1 has been silent for",
            "This warning ends after a day, or with `nbdctl node remove`",
        ],
    );
    assert_shows(&operator.run("balancer list", 0), &["pod-1 silent 127.0.0.1:"]);
    assert_shows(&operator.page(""), &["but no load balancer is up"]);
    assert_shows(&operator.page("/nodes"), &["Warning · Nodes", "pod-1", ">Silent<"]);

    let mut successor = cluster.balancer_with(&["--name=pod-3"]);
    operator.wait_for_warnings("balancer", &[]);
    assert_eq!(operator.run("balancer list --output name", 0), "pod-3\n");
    assert!(successor.terminate().success());
    operator.wait_for_warnings("balancer", &["no_balancer"]);
}
