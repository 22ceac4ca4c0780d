//! Shows that a group of snapshots is one instant, with a client that counts across its volumes.
//!
//! The client writes 1, 2, 3 and so on to the volumes in turn, each after the last answer. At any
//! instant, the volumes therefore hold consecutive numbers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nbd_testkit::{
    Cluster, DEADLINE, ServerProcess, Snapshots, Target, name_in_shard, wait_for, wait_until,
};
use serde_json::{Value, json};

use crate::balancer::endpoint::Endpoint;

const SHARDS: u32 = 3;

/// A shard needs two volumes for a split.
const VOLUMES_MAX: u32 = 2 * SHARDS;

const NODES: &[&str] = &["a", "b", "c"];

/// The counting client. An error or a lost connection fails the test.
struct Counter {
    answered: Arc<AtomicU64>,
    stops: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Counter {
    fn start(front: &Target, volumes: &[String]) -> Self {
        let mut clients: Vec<_> = volumes.iter().map(|it| front.connect(it).unwrap()).collect();
        let (answered, stops) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (last, is_stopped) = (Arc::clone(&answered), Arc::clone(&stops));
        let thread = thread::spawn(move || {
            while !is_stopped.load(SeqCst) {
                for client in &mut clients {
                    let number = last.load(SeqCst) + 1;
                    client.write(0, &number.to_le_bytes().repeat(512)).unwrap();
                    last.store(number, SeqCst);
                }
            }
        });
        Self { answered, stops, thread: Some(thread) }
    }

    fn last(&self) -> u64 {
        self.answered.load(SeqCst)
    }

    fn await_round(&self) {
        let goal = self.last() + u64::from(VOLUMES_MAX);
        wait_until("a write to each volume", || self.last() >= goal);
    }

    /// Checks that no volume stays held.
    fn finish(&mut self) {
        self.await_round();
        self.stops.store(true, SeqCst);
        self.thread.take().unwrap().join().unwrap();
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.stops.store(true, SeqCst);
    }
}

struct User {
    counter: Counter,
    api: Snapshots,
    front: ServerProcess,
    volumes: Vec<String>,
}

fn start(volume_count: u32) -> (Cluster, User) {
    start_on(NODES, volume_count)
}

fn start_on(nodes: &[&str], volume_count: u32) -> (Cluster, User) {
    let builder = Cluster::builder().shards(&[nodes; SHARDS as usize]);
    let mut cluster = builder.argument("--log-segment-bytes=4MiB").start();
    cluster.wait_for_map();
    let (api, front) = (Snapshots::of(&cluster), cluster.balancer());
    api.wait_for_groups();
    let name = |number| name_in_shard(&format!("counter{number}"), number % SHARDS, SHARDS);
    let volumes: Vec<_> = (0..volume_count).map(name).collect();
    volumes.iter().for_each(|volume| api.create_volume(volume, 1 << 20));
    let counter = Counter::start(&front.target(), &volumes);
    counter.await_round();
    (cluster, User { counter, api, front, volumes })
}

impl User {
    /// The number in each volume's snapshot `name`, in ascending order.
    fn numbers(&self, name: &str) -> Vec<u64> {
        let read = |volume: &String| {
            let mut client = self.front.connect(&format!("{volume}@{name}")).unwrap();
            let data = client.read(0, 512).unwrap();
            client.disconnect().unwrap();
            u64::from_le_bytes(data[..8].try_into().unwrap())
        };
        let mut numbers: Vec<_> = self.volumes.iter().map(read).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Checks the group that `take` creates, and returns its id.
    fn check_group(&self, name: &str, take: impl FnOnce() -> String) -> String {
        let before = self.counter.last();
        let id = take();
        // One write can have taken effect without an answer yet.
        let during = before..=self.counter.last() + 1;
        let numbers = self.numbers(name);
        assert!(is_one_instant(&numbers), "the group {name} has the numbers {numbers:?}");
        assert!(during.contains(numbers.last().unwrap()), "{name}: {numbers:?}, not {during:?}");
        id
    }

    /// Repeats a request after each 503, as the manual advises. Returns the status and the body.
    fn call(&self, method: &str, path: &str, key: Option<&str>, body: &str) -> (u16, Value) {
        let headers = Vec::from_iter(key.map(|key| ("idempotency-key", key)));
        wait_for(&format!("an answer to {method} {path}"), || {
            let reply = self.api.control().send(method, &format!("/api/v1{path}"), &headers, body);
            match reply.status {
                503 => Err(reply.body),
                status => Ok((status, serde_json::from_str(&reply.body).unwrap_or_default())),
            }
        })
    }

    fn check_group_under_faults(&self, name: &str) {
        let id = self.check_group(name, || {
            let body = json!({"name": name, "volumes": self.volumes}).to_string();
            let (status, group) = self.call("POST", "/snapshot-groups", Some(name), &body);
            assert!(group["complete"] == true, "{name}: {status} {group}");
            group["id"].as_str().unwrap().to_owned()
        });
        let path = format!("/snapshot-groups/{id}?force=true");
        let (status, problem) = self.call("DELETE", &path, None, "");
        // An attempt without an answer may have deleted the group.
        assert!(matches!(status, 204 | 404), "{name}: {status} {problem}");
    }

    /// The shard of a volume, and the index of the node that leads it.
    fn leader_of(&self, volume: &str) -> (u64, usize) {
        wait_for("a leader", || {
            let (_, volume) = self.call("GET", &format!("/volumes/{volume}"), None, "");
            let number = volume["shard"].as_u64().unwrap();
            let (_, shard) = self.call("GET", &format!("/shards/{number}"), None, "");
            let mut members = shard["members"].as_array().into_iter().flatten();
            let leader = members.find(|it| it["role"] == "leader");
            let node = leader.and_then(|it| NODES.iter().position(|node| it["node"] == *node));
            Ok((number, node.ok_or_else(|| shard.to_string())?))
        })
    }

    fn split(&self, shard: u64) {
        wait_for("a split", || {
            let (status, reply) = self.call("POST", &format!("/shards/{shard}/split"), None, "");
            if status == 201 { Ok(()) } else { Err(reply.to_string()) }
        });
    }
}

fn is_one_instant(ascending: &[u64]) -> bool {
    ascending.windows(2).all(|pair| pair[1] == pair[0] + 1)
}

// Goal: the groups pass because of their cut, and not because the client is too slow.
#[test]
fn single_snapshots_are_not_one_instant() {
    let (_cluster, mut user) = start(SHARDS + 1);
    let is_torn = |round: u32| {
        let name = format!("single-{round}");
        user.volumes.iter().for_each(|volume| drop(user.api.create(volume, &name)));
        !is_one_instant(&user.numbers(&name))
    };
    assert!((0..100).any(is_torn));
    user.counter.finish();
}

// Method: groups follow each other without a pause, so that takeovers meet held writes.
#[test]
fn groups_are_one_instant_while_a_load_balancer_is_taken_over() {
    let (cluster, mut user) = start_on(&NODES[..1], SHARDS + 1);
    user.counter.finish();
    let mut names = (0..u32::MAX).map(|number| format!("group-{number}"));
    for mode in ["--mode=replay", "--mode=splice"] {
        let (endpoint, flags) = (Endpoint::new(), [mode, "--drain-deadline=10m"]);
        let mut balancer = endpoint.start(&cluster, &flags);
        user.counter = Counter::start(&endpoint.target(), &user.volumes);
        for _ in 0..5 {
            user.counter.await_round();
            let (successor, started_at) = (endpoint.spawn(&cluster, &flags), Instant::now());
            for name in names.by_ref() {
                let id = user.check_group(&name, || user.api.create_group(&user.volumes, &name));
                user.api.delete_group(&id);
                if balancer.ended().is_some() {
                    break;
                }
                assert!(started_at.elapsed() < DEADLINE, "{mode}: the takeover does not end");
            }
            balancer.wait_success();
            balancer = successor;
        }
        user.counter.finish();
    }
}

mod long {
    use super::*;

    /// Longer than an election and than the first two holds.
    const OUTAGE: Duration = Duration::from_secs(2);

    #[test]
    fn each_of_1000_groups_is_one_instant() {
        let (_cluster, mut user) = start(SHARDS + 1);
        for name in (0..1000).map(|round| format!("group-{round}")) {
            let id = user.check_group(&name, || user.api.create_group(&user.volumes, &name));
            user.api.delete_group(&id);
        }
        assert!(user.counter.last() > 1000, "the client has hardly written");
        user.counter.finish();
    }

    #[test]
    fn groups_are_one_instant_while_leaders_are_killed_frozen_and_split() {
        let (mut cluster, mut user) = start(VOLUMES_MAX);
        // Manual placement permits no split.
        let (status, reply) = user.call("PATCH", "/cluster", None, r#"{"placement": "paused"}"#);
        assert!((200..300).contains(&status), "{status} {reply}");
        let groups = AtomicU64::new(0);
        thread::scope(|scope| {
            let faults = scope.spawn(|| disturb(&mut cluster, &user, &groups));
            while !faults.is_finished() {
                user.check_group_under_faults(&format!("group-{}", groups.load(SeqCst)));
                groups.fetch_add(1, SeqCst);
            }
        });
        println!("{} groups, {} writes", groups.load(SeqCst), user.counter.last());
        user.counter.finish();
        cluster.wait_until_equal();
    }

    /// Hits the leader of each shard with each fault. Groups must succeed between the faults.
    fn disturb(cluster: &mut Cluster, user: &User, groups: &AtomicU64) {
        let await_groups = || {
            let goal = groups.load(SeqCst) + 10;
            wait_until("ten more groups", || groups.load(SeqCst) >= goal);
        };
        for volume in &user.volumes[..SHARDS as usize] {
            await_groups();
            let leader = cluster.at_mut(user.leader_of(volume).1);
            leader.kill_9();
            await_groups();
            leader.start();

            await_groups();
            let leader = cluster.at_mut(user.leader_of(volume).1);
            leader.pause();
            thread::sleep(OUTAGE);
            leader.resume();

            await_groups();
            user.split(user.leader_of(volume).0);
        }
        await_groups();
    }
}
