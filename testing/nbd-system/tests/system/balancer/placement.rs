//! All load balancers map a volume name to the same shard.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use nbd_model::shard_of;
use nbd_testkit::{Cluster, NbdClient, list_exports};

use crate::balancer::support::{Balancer, start, toml};

/// Number of volumes: numbered names, one long name and the default volume.
const VOLUMES: usize = 200;

/// Bytes that each volume holds, at its start.
const BYTES: usize = 512;

fn names() -> Vec<String> {
    let named = (0..VOLUMES - 2).map(|number| format!("volume-{number}"));
    named.chain(["with spaces, ünïcode and ".repeat(8), String::new()]).collect()
}

/// The content of a volume: its name, repeated.
fn content(name: &str) -> Vec<u8> {
    format!("<{name}>").bytes().cycle().take(BYTES).collect()
}

fn attach(balancer: &Balancer, name: &str) -> NbdClient {
    NbdClient::connect(balancer.target().address(), name).unwrap()
}

// Goal: a name refers to the same volume at every load balancer.
// Method: create and write each volume through one load balancer, and read it through the other.
// Then list the volumes of each shard directly. Two single-replica shards suffice for this.
#[test]
fn every_name_is_on_the_same_shard_from_both_load_balancers() {
    let cluster = start(Cluster::builder().shards(&[&["nbd-1-1"], &["nbd-2-1"]]));
    let balancers = [(); 2].map(|()| Balancer::of(&toml(&cluster)));
    let names = names();
    for (number, name) in names.iter().enumerate() {
        let (one, other) = (&balancers[number % 2], &balancers[(number + 1) % 2]);
        attach(one, name).write(0, &content(name)).unwrap();
        let mut other = attach(other, name);
        assert!(other.read(0, BYTES).unwrap() == content(name), "{name}");
    }

    let shards = NonZeroU32::new(2).unwrap();
    let mut expected = [BTreeSet::new(), BTreeSet::new()];
    for name in names {
        let shard = usize::try_from(shard_of(name.as_bytes(), shards).0).unwrap();
        let name = if name.is_empty() { "default".to_owned() } else { name };
        expected[shard].insert(name);
    }
    let held = [0, 1].map(|index| {
        let listed = list_exports(cluster.at(index).nbd_address()).unwrap();
        listed.into_iter().collect::<BTreeSet<_>>()
    });
    assert_eq!(held, expected);
    // Allow three standard deviations of 200 fair coin tosses.
    let counts = held.each_ref().map(BTreeSet::len);
    assert!(counts.iter().all(|count| (79..=121).contains(count)), "{counts:?}");

    let [one, other] = held;
    let all: Vec<String> = one.union(&other).cloned().collect();
    for balancer in &balancers {
        assert_eq!(list_exports(balancer.target().address()).unwrap(), all);
    }
}
