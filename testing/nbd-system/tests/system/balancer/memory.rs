//! Memory use of idle clients.

use nbd_testkit::{Cluster, NbdClient, wait_until};

use crate::balancer::support::cluster;

/// Clients, each with a volume of its own.
const CLIENTS: u64 = 500;

/// The resident memory that 2,000 idle clients may add to a load balancer.
const BYTES_OF_2000: u64 = 100 << 20;

#[test]
fn idle_clients_keep_no_buffers_of_large_reads() {
    const MIB: usize = 1 << 20;
    // glibc cannot trim the top of other arenas.
    let cluster = Cluster::builder().environment("MALLOC_ARENA_MAX", "1").start();
    let balancer = cluster.balancer();
    let bytes = vec![1; MIB];
    balancer.connect("volume").unwrap().write(0, &bytes).unwrap();
    let mut clients: Vec<_> = (0..64).map(|_| balancer.connect("volume").unwrap()).collect();
    let before = balancer.rss_bytes();
    for client in &mut clients {
        assert!(client.read(0, MIB).unwrap() == bytes);
    }
    wait_until("the buffers to be freed", || balancer.rss_bytes() < before + (32 << 20));
    assert!(clients[0].read(0, MIB).unwrap() == bytes);
}

mod long {
    use super::*;

    #[test]
    fn idle_clients_take_little_memory_and_are_served_afterwards() {
        let cluster = cluster();
        let balancer = cluster.balancer();
        let attach = |name: String| {
            let mut client = balancer.connect(&name).unwrap();
            client.write(0, &[1; 4096]).unwrap();
            client
        };
        // Warm up, so that one-time allocations are part of the baseline.
        drop(attach("first".to_owned()));
        let before = balancer.rss_bytes();
        let mut clients: Vec<NbdClient> =
            (0..CLIENTS).map(|number| attach(format!("idle-{number}"))).collect();
        let grown = balancer.rss_bytes().saturating_sub(before);
        let bound = BYTES_OF_2000 * CLIENTS / 2000;
        assert!(grown < bound, "{CLIENTS} clients take {} KiB", grown >> 10);
        for client in &mut clients {
            assert_eq!(client.read(0, 4096).unwrap(), [1; 4096]);
        }
    }
}
