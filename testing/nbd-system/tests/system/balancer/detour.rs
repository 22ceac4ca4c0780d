//! The link between a load balancer and the leader fails, while both reach the other replicas.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::{fs, thread};

use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{
    Cluster, Fault, Network, ServerProcess, free_port, list_exports, seed, wait_until,
};

use crate::balancer::support::{cluster, toml};

/// Pairs of a node's gRPC address and the address at which the load balancer reaches the node.
type Translations = Arc<Vec<(String, String)>>;

/// Copies bytes until either side ends, and translates the addresses in them.
fn copy(mut from: &TcpStream, mut to: &TcpStream, translations: &[(String, String)]) {
    let mut buffer = vec![0; 256 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        for (real, seen) in translations {
            let is_real = |window: &[u8]| window == real.as_bytes();
            while let Some(at) = buffer[..len].windows(real.len()).position(is_real) {
                buffer[at..at + real.len()].copy_from_slice(seen.as_bytes());
            }
        }
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

/// Connects each caller of `listener` to `node`, until the test process ends.
fn translate(listener: TcpListener, node: String, translations: Translations) {
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&node) else { continue };
            let translations = Arc::clone(&translations);
            thread::spawn(move || {
                let _ = (near.set_nodelay(true), far.set_nodelay(true));
                thread::scope(|scope| {
                    scope.spawn(|| copy(&near, &far, &[]));
                    copy(&far, &near, &translations);
                });
            });
        }
    });
}

/// Starts a load balancer behind proxies. In the network, it has the index 3.
///
/// Replicas report their real addresses, with which the load balancer would bypass the proxies. So
/// a second proxy replaces these addresses in the replies.
fn behind_proxies(cluster: &Cluster) -> (ServerProcess, Network) {
    let ports = [(); 4].map(|()| free_port());
    let network = Network::new(&ports);
    let pair = |node: usize| {
        let (real, seen) = (cluster.at(node).grpc_address().1, network.port(3, node));
        (format!("127.0.0.1:{real}"), format!("127.0.0.1:{seen}"))
    };
    let translations: Translations = Arc::new((0..3).map(pair).collect());
    let mut text = toml(cluster);
    for (port, (real, seen)) in ports.into_iter().zip(translations.iter()) {
        text = text.replace(real, seen);
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        translate(listener, real.clone(), Arc::clone(&translations));
    }
    let file = cluster.directory().join("proxied.toml");
    fs::write(&file, text).unwrap();
    let mut balancer = cluster.balancer();
    balancer.kill_9();
    balancer.set_argument(&format!("--cluster={}", file.display()));
    balancer.start();
    (balancer, network)
}

#[track_caller]
fn wait_gauge(balancer: &ServerProcess, name: &str, value: f64) {
    let series = format!("{name}{{shard=\"0\"}}");
    wait_until(&format!("{series} = {value}"), || balancer.metric(&series) == Some(value));
}

#[test]
fn clients_are_served_through_another_replica() {
    let cluster = cluster();
    let (balancer, network) = behind_proxies(&cluster);
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
    let load = Load::start(&[balancer.target()], options);
    let mut client = balancer.connect("v").unwrap();
    // `Hold` keeps the requests of the abandoned relays, and delivers them after the fault.
    for (fill, fault) in [(1, Fault::Hold), (2, Fault::Cut)] {
        wait_until("a route through another replica", || {
            // On a busy machine, the leader may change.
            let leader = cluster.wait_leader();
            for node in 0..3 {
                network.set_between(3, node, if node == leader { fault } else { Fault::None });
            }
            balancer.metric("lb_shard_forwarded{shard=\"0\"}") == Some(1.0)
        });
        client.write(0, &vec![fill; 2 << 20]).unwrap();
        assert!(client.read(0, 2 << 20).unwrap() == vec![fill; 2 << 20]);
        let name = format!("new-{fill}");
        balancer.connect(&name).unwrap().write(0, &[fill; 4096]).unwrap();
        assert!(list_exports(balancer.nbd_address()).unwrap().contains(&name));
        wait_until("health", || balancer.get("/health").status == 200);
        network.heal();
        wait_gauge(&balancer, "lb_shard_forwarded", 0.0);
        assert_eq!(client.read(0, 4096).unwrap(), [fill; 4096]);
    }

    // Without any way to the leader, the clients of the load stand still.
    network.set_around(3, Fault::Cut);
    wait_until("stalled clients", || {
        balancer.metric("nbd_sessions_stalled{shard=\"0\"}").is_some_and(|count| count >= 1.0)
    });
    network.heal();
    wait_gauge(&balancer, "nbd_sessions_stalled", 0.0);
    let mut finished = load.stop().unwrap_or_else(|failure| panic!("{failure}"));
    finished.verify(&cluster.at(0).target()).unwrap_or_else(|failure| panic!("{failure}"));
    finished.check_history().unwrap_or_else(|failure| panic!("{failure}"));
}
