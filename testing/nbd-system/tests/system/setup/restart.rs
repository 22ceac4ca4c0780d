//! `nbdctl cluster restart`, and the settings that `nbdctl cluster set` changes without a restart.

use std::process::Command;
use std::time::Duration;

use nbd_testkit::{Target, require_tools, wait_until};
use nbd_tls::Tls;
use nbd_tls::files::CA_CERT;

use super::support::{Machine, Member as _};
use crate::up::support::exits;

const RESTART: [&str; 3] = ["cluster", "restart", "--timeout=90s"];

fn root_tls(machine: &Machine) -> Tls {
    Tls::open_client(&machine.dir.join("tls/root")).unwrap()
}

fn balancer(machine: &Machine) -> Target {
    Target::external(&machine.name, machine.nbd).with_tls(root_tls(machine))
}

#[track_caller]
fn assert_replaced(machine: &Machine, before: &[u32]) {
    let now = machine.pids();
    assert_eq!(now.len(), 3);
    assert!(now.iter().all(|pid| !before.contains(pid)), "{before:?}, then {now:?}");
}

#[test]
fn one_machine_restarts_only_with_force_and_keeps_its_settings() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    let before = a.pids();
    assert!(balancer(&a).connect("db").is_err());
    exits(&mut a.nbdctl(&["cluster", "set", "--default-size=1000"]), 64);
    a.run(&["cluster", "set", "--auto-create", "--default-size=8MiB"]);
    wait_until("the new settings", || balancer(&a).connect("db").is_ok());
    let mut client = balancer(&a).connect("db").unwrap();
    client.write(0, &[7; 512]).unwrap();

    let (_, errors) = exits(&mut a.nbdctl(&RESTART), 3);
    assert!(errors.contains("--force"), "{errors}");
    assert_eq!(a.pids(), before);

    let (output, errors) = exits(a.nbdctl(&RESTART).arg("--force"), 0);
    assert!(output.starts_with(b"a restarted: "));
    assert!(errors.contains("db at 127.0.0.1"), "{errors}");
    assert_replaced(&a, &before);
    assert_eq!(balancer(&a).connect("db").unwrap().read(0, 512).unwrap(), [7; 512]);
    assert_eq!(balancer(&a).connect("new").unwrap().size(), 8 << 20);
}

#[test]
fn the_open_page_of_a_machine_names_no_volume() {
    require_tools!["curl"];
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "payroll", "--size=1MiB"]);
    let mut client = balancer(&a).connect("payroll").unwrap();
    client.read(0, 512).unwrap();
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--cacert"]).arg(a.dir.join("tls/root").join(CA_CERT));
    curl.arg(format!("https://127.0.0.1:{}/sessions", a.other_ports[0]));
    let page = String::from_utf8(exits(&mut curl, 0).0).unwrap();
    assert!(page.contains(r#""export":null"#) && !page.contains("payroll"), "{page}");
}

#[test]
fn a_client_recognises_the_load_balancer_of_its_machine() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "db", "--size=1MiB"]);
    let (server, tls) = (format!("127.0.0.1:{}", a.nbd), root_tls(&a));
    let export = "db".parse().unwrap();
    let describe = nbd_client::describe(&server, Some(&tls), &export, Duration::from_secs(60));
    let described = tokio::runtime::Runtime::new().unwrap().block_on(describe).unwrap();
    assert_eq!(described.locality.unwrap().machine, nbd_service::machine::id());
}

mod long {
    use std::thread;

    use nbd_model::ClusterMap;
    use nbd_model::cluster_map::RestartStage;
    use nbd_rpc::v1::map_client::MapClient;
    use nbd_rpc::{OwnRole, Security, v1};

    use super::super::support::three_machines;
    use super::*;

    #[test]
    fn two_commands_at_once_restart_all_machines() {
        let root = tempfile::tempdir().unwrap();
        let machines = three_machines(root.path());
        let before = machines.each_ref().map(Machine::pids);
        let commands = [0, 2].map(|index| machines[index].nbdctl(&RESTART));
        let running = commands.map(|mut command| thread::spawn(move || command.output().unwrap()));
        let outputs = running.map(|thread| thread.join().unwrap());
        assert!(outputs.iter().any(|it| it.status.success()), "{outputs:?}");
        assert!(outputs.iter().all(|it| matches!(it.status.code(), Some(0 | 3))), "{outputs:?}");
        for (machine, before) in machines.iter().zip(&before) {
            assert_replaced(machine, before);
        }
        assert!(machines[0].run(&["events"]).contains("ordered machine c to restart"));
    }

    #[test]
    fn command_and_node_both_refuse_while_a_machine_is_down() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_machines(root.path());
        let (before, node) = (a.pids(), a.json(&["node", "show", "a"]));
        c.kill();
        let (_, errors) = exits(a.nbdctl(&RESTART).arg("--force"), 3);
        assert!(errors.contains("c is down"), "{errors}");

        // The node gets such an order if the machine fails just after the control API's check.
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let security =
            Security::new(Some(root_tls(&a)), &"prod".parse().unwrap(), OwnRole::Operator);
        let mut client = runtime.block_on(async {
            let endpoint = nbd_rpc::channel(node["grpc"].as_str().unwrap()).unwrap();
            MapClient::new(endpoint.secured(&security, None).connect_lazy())
        });
        let get_map = |client: &mut MapClient<tonic::transport::Channel>| {
            runtime.block_on(client.get_map(v1::GetMapRequest::default())).unwrap().into_inner()
        };
        let reply = get_map(&mut client);
        let cluster = format!("prod/{}", reply.cluster_id);
        let order = v1::OrderRestartRequest {
            to: Some(v1::ShardAddress { cluster, shard: 0, forwarded: false }),
            machine: "a".to_owned(),
            node: reply.instance,
            expires_ms: u64::MAX,
            force: true,
            ..Default::default()
        };
        wait_until("the order", || runtime.block_on(client.order_restart(order.clone())).is_ok());
        wait_until("the refusal", || {
            let order = ClusterMap::decode(&get_map(&mut client).map).unwrap().restart;
            order.is_some_and(|order| matches!(order.stage, RestartStage::Refused(_)))
        });
        assert_eq!(a.pids(), before);
    }
}
