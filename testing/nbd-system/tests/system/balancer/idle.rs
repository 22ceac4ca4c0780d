//! Idle clients stay connected, and clients on a dead host are dropped.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nbd_proto::Command as Request;
use nbd_testkit::{NbdClient, require_tools, tools, wait_until};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::cluster;

/// Time limit for detecting a dead client host. Detection needs 20 s of silence. The busy client's
/// host retransmits with growing gaps, which reach that length only after 45 s.
const DEAD_AFTER: Duration = Duration::from_secs(60);

/// Extra time for a busy machine.
const MARGIN: Duration = Duration::from_secs(20);

/// The client's MAC address in the server's neighbour table.
const KNOWN_MAC: &str = "02:00:00:00:00:02";

/// A MAC address that the server does not know.
const UNKNOWN_MAC: &str = "02:00:00:00:00:03";

/// A network namespace connected by a veth pair. Both are removed on drop.
struct ClientNetwork {
    namespace: String,
    /// The server's end of the veth pair.
    interface: String,
    server: String,
}

fn ip(arguments: &str) -> bool {
    let status = Command::new(tools::tool("ip").unwrap()).args(arguments.split(' ')).status();
    status.unwrap().success()
}

impl ClientNetwork {
    /// Returns `None` if this user may not create network namespaces.
    fn create() -> Option<Self> {
        let id = std::process::id();
        let namespace = format!("cinderblock-{id}");
        if !ip(&format!("netns add {namespace}")) {
            return None;
        }
        // Use the benchmarking range of RFC 2544. The process id keeps concurrent runs apart.
        let net = format!("198.{}.{}", 18 + (id >> 14 & 1), id >> 6 & 255);
        let host = |number: u32| format!("{net}.{}", (id & 63) * 4 + number);
        let (server, client) = (host(1), host(2));
        let network = Self { namespace, interface: format!("cb{id}"), server };
        let Self { namespace, interface, server } = &network;
        let peer = format!("peer name wire address {KNOWN_MAC} netns {namespace}");
        let steps = [
            format!("link add {interface} type veth {peer}"),
            format!("address add {server}/30 dev {interface}"),
            format!("link set {interface} up"),
            format!("-n {namespace} address add {client}/30 dev wire"),
            format!("-n {namespace} link set wire up"),
            format!("neighbour replace {client} lladdr {KNOWN_MAC} dev {interface} nud permanent"),
        ];
        assert!(steps.iter().all(|step| ip(step)));
        Some(network)
    }

    /// Runs `act` inside the namespace, so that its sockets belong to the client's side.
    fn run_inside<T: Send>(&self, act: impl FnOnce(&str) -> T + Send) -> T {
        let act = || {
            let namespace = File::open(format!("/run/netns/{}", self.namespace)).unwrap();
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(namespace.as_fd(), network).unwrap();
            act(&self.server)
        };
        thread::scope(|scope| scope.spawn(act).join().unwrap())
    }

    /// Silently drops all further packets to the client's side.
    fn drop_packets(&self) {
        assert!(ip(&format!("-n {} link set wire address {UNKNOWN_MAC}", self.namespace)));
    }
}

impl Drop for ClientNetwork {
    fn drop(&mut self) {
        // Deleting the namespace also deletes the veth pair.
        ip(&format!("netns delete {}", self.namespace));
    }
}

mod long {
    use super::*;

    // Goal: a dead client host is detected within a minute, with or without in-flight requests. An
    // idle client stays connected for longer. Method: drop the packets to two clients in a separate
    // network namespace.
    #[test]
    fn clients_on_a_dead_host_are_dropped_and_idle_clients_are_kept() {
        require_tools!["ip"];
        let Some(network) = ClientNetwork::create() else {
            return tools::skip(file!(), "needs the right to make network namespaces");
        };
        let cluster = cluster();
        let endpoint = Endpoint::on("0.0.0.0");
        let _balancer = endpoint.start(&cluster, &[]);
        let mut idle = endpoint.connect("idle");
        let port = endpoint.nbd;
        let [mut gone, mut busy] = network.run_inside(|server| {
            ["gone", "busy"].map(|export| NbdClient::connect((server, port), export).unwrap())
        });
        for client in [&mut idle, &mut gone, &mut busy] {
            client.write(0, &[1; 4096]).unwrap();
        }
        let clients = || endpoint.metric("nbd_connections");
        assert_eq!(clients(), Some(3.0));
        network.drop_packets();
        let lost = Instant::now();
        // This request arrives, but its reply is lost.
        busy.send(&Request::Read { offset: 0, len: 4096, dont_fragment: false }, &[]).unwrap();
        thread::sleep(Duration::from_secs(15).saturating_sub(lost.elapsed()));
        assert_eq!(clients(), Some(3.0), "dropped too early, after {:?}", lost.elapsed());
        wait_until("both to be gone", || {
            let (clients, after) = (clients(), lost.elapsed());
            assert!(after < DEAD_AFTER + MARGIN, "{clients:?} after {after:?}");
            clients == Some(1.0)
        });
        thread::sleep((DEAD_AFTER + MARGIN).saturating_sub(lost.elapsed()));
        assert_eq!(clients(), Some(1.0));
        assert_eq!(idle.read(0, 4096).unwrap(), [1; 4096]);
    }
}
