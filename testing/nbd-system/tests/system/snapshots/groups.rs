//! Snapshots of several volumes at one instant.

mod features;
mod long;
mod outages;
mod requests;

use nbd_testkit::http::Response;
use nbd_testkit::{Cluster, ClusterBuilder, NbdClient, ServerProcess, name_in_shard, nbdctl};
use serde_json::Value;

use crate::up::support::exits;
use crate::views::{Operator, assert_shows};

const GROUPS: &str = "/api/v1/snapshot-groups";

/// A cluster with two shards. In the texts that its methods take, `DATA` stands for a volume in
/// shard 0, and `LOG` for one in shard 1. Both have the label `app=shop`.
struct Site {
    operator: Operator,
    balancer: ServerProcess,
    cluster: Cluster,
}

/// Each shard has a node of its own.
fn builder() -> ClusterBuilder {
    let builder = Cluster::builder().shards(&[&["a"], &["b"]]);
    builder.auto_create(false).argument("--log-segment-bytes=4MiB")
}

fn named(text: &str) -> String {
    text.replace("DATA", &name_in_shard("data", 0, 2)).replace("LOG", &name_in_shard("log", 1, 2))
}

impl Site {
    fn start() -> Self {
        Self::start_as(builder())
    }

    fn start_as(builder: ClusterBuilder) -> Self {
        let mut cluster = builder.start();
        cluster.wait_for_map();
        Self::of(Operator::of(&cluster), cluster)
    }

    fn of(operator: Operator, cluster: Cluster) -> Self {
        let site = Self { operator, balancer: cluster.balancer(), cluster };
        site.run("volume create DATA --size 1MiB --label app=shop");
        site.run("volume create LOG --size 1MiB --label app=shop");
        site
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.operator.run(&named(line), 0)
    }

    #[track_caller]
    fn shows(&self, line: &str, code: i32, text: &str) {
        assert_shows(&self.operator.run(&named(line), code), &[&named(text)]);
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --output json"))).unwrap()
    }

    /// Runs `snapshot group`, and returns the group's id.
    #[track_caller]
    fn take(&self, words: &str) -> String {
        let group = self.json(&format!("snapshot group {words}"));
        assert_eq!(group["complete"], true, "{group}");
        group["id"].as_str().unwrap().to_owned()
    }

    fn post(&self, body: &Value, headers: &[(&str, &str)]) -> Response {
        self.operator.0.send("POST", GROUPS, headers, &named(&body.to_string()))
    }

    fn get(&self, rest: &str) -> Response {
        self.operator.0.get(&format!("{GROUPS}{rest}"))
    }

    #[track_caller]
    fn assert_snapshots(&self, exports: &str) {
        let listed = self.run("snapshot list --output name");
        assert_eq!(Vec::from_iter(listed.lines()).join(" "), named(exports));
    }

    #[track_caller]
    fn attach(&self, export: &str) -> NbdClient {
        self.balancer.connect(&named(export)).unwrap()
    }

    /// Writes `byte` to both volumes.
    fn write(&self, byte: u8) {
        for volume in ["DATA", "LOG"] {
            let mut client = self.attach(volume);
            client.write(0, &[byte; 512]).unwrap();
            client.disconnect().unwrap();
        }
    }

    /// The first byte of each export.
    fn read(&self, exports: &str) -> Vec<u8> {
        let first = |export| self.attach(export).read(0, 512).unwrap()[0];
        exports.split(' ').map(first).collect()
    }

    /// Takes three groups while two clients write. No write may fail, and in each group the second
    /// volume is at most one write behind the first.
    fn take_while_writing(&self, name: &str, clients: &mut [NbdClient; 2]) {
        let mut write = |count: u64| {
            clients.iter_mut().for_each(|client| client.write(0, &count.to_le_bytes()).unwrap());
        };
        write(0);
        std::thread::scope(|scope| {
            let control = self.operator.0.http_address();
            let groups = scope.spawn(move || {
                for round in 0..3 {
                    let line = named(&format!("snapshot group {name}-{round} DATA LOG"));
                    let server = format!("--server=http://{}:{}", control.0, control.1);
                    exits(nbdctl().args(line.split(' ')).arg(server), 0);
                }
            });
            (1..).take_while(|_| !groups.is_finished()).for_each(write);
        });
        for round in 0..3 {
            let [data, log] = ["DATA", "LOG"].map(|volume| {
                let bytes = self.attach(&format!("{volume}@{name}-{round}")).read(0, 8).unwrap();
                u64::from_le_bytes(bytes.try_into().unwrap())
            });
            assert!(data == log || data == log + 1, "{name}-{round} has {data} and {log}");
        }
    }
}
