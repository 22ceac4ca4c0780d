//! Waits until every shard has three voters with equal data again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_api::MemberRole;
use serde::Deserialize;
use serde_json::Value;

use crate::faults::Fault;
use crate::http::{Api, request};
use crate::records::Records;
use crate::scenario::Profile;
use crate::{growth, operator, releases};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The reply of a node to `/debug/digest`.
#[derive(Deserialize)]
struct Digests {
    shards: Vec<ShardDigest>,
}

#[derive(Deserialize)]
struct ShardDigest {
    shard: u32,
    applied: u64,
    digest: String,
}

pub(crate) async fn wait(records: Arc<Records>) -> anyhow::Result<()> {
    while let Err(reason) = check(&records).await {
        *records.waiting_for.lock() = format!("{reason:#}");
        // A cordoned node gets no new replica. One round is not enough, because a cordon that was
        // answered with 503 can take effect late.
        operator::uncordon_all(&records.scenario).await?;
        // In all other worlds, replicas must return without an operator.
        if records.scenario.profile == Profile::Membership
            || records.scenario.faults == [Fault::RemovedNode]
        {
            operator::add_missing_replicas(&records.scenario).await?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn check(records: &Records) -> anyhow::Result<()> {
    let scenario = &records.scenario;
    if scenario.grows() {
        growth::check_rest(records).await?;
    }
    let remains = |machine: &usize| growth::remains(records, *machine);
    for shard in records.shards() {
        let members = Api::new(scenario).members(shard).await?;
        let all_vote = members.iter().all(|one| one.alive && one.role != MemberRole::Learner);
        ensure!(members.len() == 3 && all_vote, "shard {shard} has the members {members:?}");
    }
    if scenario.profile == Profile::Upgrade {
        releases::check_raised(scenario).await?;
    }
    for machine in (1..=scenario.servers()).filter(remains) {
        let ready = request(machine, "GET", "/readyz", &Value::Null).await?;
        ensure!(ready.status == 200, "machine {machine} is not ready");
    }
    let mut states = BTreeMap::<u32, BTreeSet<_>>::new();
    for node in (1..=scenario.nodes).filter(remains) {
        let response = request(node, "GET", "/debug/digest", &Value::Null).await?;
        let digests = Digests::deserialize(&response.body)
            .with_context(|| format!("node {node} has no digest: {response:?}"))?;
        for ShardDigest { shard, applied, digest } in digests.shards {
            states.entry(shard).or_default().insert((applied, digest));
        }
    }
    ensure!(states.values().all(|states| states.len() == 1), "replicas differ: {states:?}");
    Ok(())
}
