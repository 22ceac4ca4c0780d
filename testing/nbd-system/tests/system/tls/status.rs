//! `nbdctl tls status`, and the commands that call a node which requires TLS.

use nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::{Cluster, nbdctl, wait_until};

use crate::up::support::{exits, fails};

#[test]
fn the_status_names_what_is_plain_and_an_administrator_reaches_a_node() {
    let cluster = Cluster::builder().tls(Policy::all(Mode::Allow)).start();
    let (control, balancer) = (cluster.control(), cluster.balancer_with(&["--name=front"]));
    let server = format!("--server=http://127.0.0.1:{}", control.http_address().1);
    let wait_status = |words: &[&str]| {
        wait_until(&format!("a status with {words:?}"), || {
            // The command fails while a busy node misses its deadline.
            let output = nbdctl().args(["tls", "status", &server]).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            output.status.success() && words.iter().all(|word| text.contains(word))
        });
    };
    let client = balancer.connect("vol1").unwrap();
    wait_status(&[
        "nbd-1-1 node allow allow allow expires 2",
        "front load balancer allow",
        "control control API allow",
        "Plain clients: SESSION VOLUME CLIENT VIA",
        "vol1 127.0.0.1:",
        "not all clients",
    ]);
    drop(client);
    wait_status(&["You can set \"require\""]);
    cluster.set_tls_policy(&Policy::default());
    wait_status(&["All processes require TLS"]);

    let list = |holder: Option<(Role, &str)>| {
        let mut command = nbdctl();
        let grpc = format!("--grpc=127.0.0.1:{}", cluster.at(0).grpc_address().1);
        command.args(["replica", "list", "--cluster=test", &grpc]);
        if let Some((role, name)) = holder {
            cluster.authority().issue(role, name, &[], Validity::default()).unwrap();
            command.args(cluster.tls_flag(name));
        }
        command
    };
    let (text, _) = exits(&mut list(Some((Role::Admin, "root"))), 0);
    assert!(String::from_utf8(text).unwrap().contains("nbd-1-1"));
    let (_, error) = fails(&mut list(Some((Role::Client, "alice"))));
    assert!(error.contains("needs the role node or control or admin"), "{error}");
    let (_, error) = fails(&mut list(None));
    assert!(error.contains("requires TLS"), "{error}");
}
