//! Servers return the memory of clients that have left.

use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::Cluster;

const CLIENTS: usize = 400;
const REQUEST_BYTES: usize = 128 << 10;

/// Growth that may remain: code that ran for the first time, thread stacks and larger log buffers.
const GROWTH_MAX: u64 = 32 << 20;

mod long {
    use super::*;

    #[test]
    fn memory_returns_to_the_system_after_clients_leave() {
        let cluster = Cluster::builder()
            .replicas(3)
            .argument("--log-segment-bytes=4MiB")
            .argument("--log-cache-bytes=8MiB")
            // glibc cannot trim the top of other arenas, and their number depends on the machine.
            .environment("MALLOC_ARENA_MAX", "1")
            .start();
        let balancer = cluster.balancer();
        // Caches are meant to stay, so one client fills them before the first measurement.
        let mut client = balancer.connect("volume").unwrap();
        for _ in 0..(16 << 20) / REQUEST_BYTES {
            client.write(0, &vec![1; REQUEST_BYTES]).unwrap();
        }
        let servers = [&balancer, cluster.at(0), cluster.at(1), cluster.at(2)];
        let before = servers.map(|server| server.rss_bytes());

        let clients: Vec<_> = (0..CLIENTS).map(|_| balancer.connect("volume").unwrap()).collect();
        thread::scope(|scope| {
            for mut client in clients {
                scope.spawn(move || {
                    for _ in 0..2 {
                        client.write(0, &vec![1; REQUEST_BYTES]).unwrap();
                        client.read(0, REQUEST_BYTES).unwrap();
                    }
                });
            }
        });

        let deadline = Instant::now() + Duration::from_secs(30);
        for (server, before) in servers.into_iter().zip(before) {
            loop {
                let growth = server.rss_bytes().saturating_sub(before);
                if growth <= GROWTH_MAX {
                    break;
                }
                assert!(Instant::now() < deadline, "{} keeps {} MiB", server.name(), growth >> 20);
                thread::sleep(Duration::from_millis(200));
            }
        }
    }
}
