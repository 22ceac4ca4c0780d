//! An operator who inspects the cluster, moves leaders and changes members while clients work.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::volume_name;
use crate::http::{Api, request};
use crate::records::Records;
use crate::scenario::{Profile, Scenario};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run(records: Arc<Records>, mut rng: StdRng) -> anyhow::Result<()> {
    let scenario = &records.scenario;
    // Frequent cordons and new leaders would keep the planner from acting.
    let pause_max = if scenario.grows() { 3_000 } else { 600 };
    while !records.work_ended.is_cancelled() {
        sleep(Duration::from_millis(rng.random_range(0..pause_max))).await;
        if scenario.profile == Profile::Membership && rng.random() {
            change_members(scenario, &mut rng).await?;
        } else {
            routine_task(&records, &mut rng).await?;
        }
    }
    Ok(())
}

async fn routine_task(records: &Records, rng: &mut StdRng) -> anyhow::Result<()> {
    let (scenario, shards) = (&records.scenario, records.shards());
    let shard = shards[rng.random_range(0..shards.len())];
    let volume = volume_name(scenario, shard % scenario.shards);
    let node = rng.random_range(1..=scenario.nodes);
    let (path, body) = match rng.random_range(0..8) {
        0 => (format!("/shards/{shard}/transfer"), json!({})),
        1 => (format!("/nodes/n{node}/drain"), Value::Null),
        2 => (format!("/nodes/n{node}/uncordon"), Value::Null),
        3 => (format!("/volumes/{volume}/trace"), json!({"requests": 5})),
        4 | 5 => {
            let lists = ["/cluster", "/nodes", "/volumes", "/sessions", "/activity", "/operations"];
            return Api::new(scenario).get(lists[rng.random_range(0..lists.len())]).await.map(drop);
        }
        _ => {
            let server = rng.random_range(1..=scenario.servers());
            let path = ["/health", "/sessions", "/sessions?limit=1"][rng.random_range(0..3)];
            // The server may be down. A probe only has to leave the clients unharmed.
            let _ = timeout(PROBE_TIMEOUT, request(server, "GET", path, &Value::Null)).await;
            return Ok(());
        }
    };
    Api::new(scenario).call("POST", &path, body).await.map(drop)
}

/// Removes a replica from a complete shard. An incomplete shard gets a new replica, sometimes as
/// the replacement of another one. Sometimes cancels an operation instead.
async fn change_members(scenario: &Scenario, rng: &mut StdRng) -> anyhow::Result<()> {
    let (api, shard) = (Api::new(scenario), rng.random_range(0..scenario.shards));
    if rng.random_bool(0.2) {
        return cancel_operation(api).await;
    }
    let members = api.members(shard).await?;
    let Some(member) = members.choose(rng) else { return Ok(()) };
    let path = format!("/shards/{shard}/members/{}", member.replica);
    match node_without_replica(scenario, shard, &members) {
        None => api.call("DELETE", &path, Value::Null).await.map(drop),
        Some(node) if rng.random() => {
            api.call("POST", &format!("{path}/replace"), json!({"node": node})).await.map(drop)
        }
        Some(_) => add_missing_replicas(scenario).await,
    }
}

/// Removes the replicas of a node from all shards. Then moves the leaders, which the clients of
/// that node must find without its replicas.
pub(crate) async fn remove_node(records: Arc<Records>, machine: usize) -> anyhow::Result<()> {
    let (api, node) = (Api::new(&records.scenario), format!("n{machine}"));
    for shard in 0..records.scenario.shards {
        for member in api.members(shard).await?.iter().filter(|member| member.node == node) {
            let path = format!("/shards/{shard}/members/{}", member.replica);
            api.call("DELETE", &path, Value::Null).await?;
        }
    }
    sleep(Duration::from_secs(1)).await;
    for shard in 0..records.scenario.shards {
        api.call("POST", &format!("/shards/{shard}/transfer"), json!({})).await?;
    }
    Ok(())
}

async fn cancel_operation(api: Api) -> anyhow::Result<()> {
    let operations = api.get("/operations").await?;
    if let Some(id) = operations["items"][0]["id"].as_str() {
        api.call("DELETE", &format!("/operations/{id}"), Value::Null).await?;
    }
    Ok(())
}

pub(crate) async fn uncordon_all(scenario: &Scenario) -> anyhow::Result<()> {
    for node in 1..=scenario.nodes {
        Api::new(scenario).call("POST", &format!("/nodes/n{node}/uncordon"), Value::Null).await?;
    }
    Ok(())
}

/// Adds one replica to each shard that lacks one of its configured nodes.
pub(crate) async fn add_missing_replicas(scenario: &Scenario) -> anyhow::Result<()> {
    let api = Api::new(scenario);
    for shard in 0..scenario.shards {
        if let Some(node) = node_without_replica(scenario, shard, &api.members(shard).await?) {
            api.call("POST", &format!("/shards/{shard}/members"), json!({"node": node})).await?;
        }
    }
    Ok(())
}

fn node_without_replica(
    scenario: &Scenario,
    shard: usize,
    members: &[nbd_api::Member],
) -> Option<String> {
    let mut nodes = scenario.nodes_of(shard).into_iter().map(|machine| format!("n{machine}"));
    nodes.find(|node| members.iter().all(|member| member.node != *node))
}
