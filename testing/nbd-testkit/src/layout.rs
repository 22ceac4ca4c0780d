//! Where the replicas of a cluster are, as its control API tells.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::server::ServerProcess;

/// A plan without actions counts only after this time, because reports arrive late.
const REST: Duration = Duration::from_secs(3);

const REST_DEADLINE: Duration = Duration::from_secs(240);

/// The shards, in the order of their numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout(pub Vec<ShardLayout>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardLayout {
    pub number: u64,
    pub leader: String,
    pub voters: BTreeSet<String>,
    pub learners: BTreeSet<String>,
}

impl Layout {
    /// # Errors
    /// A shard has no leader.
    pub fn of(control: &ServerProcess) -> Result<Self, String> {
        let list = control.get("/api/v1/shards").json();
        let shards = list["items"].as_array().ok_or_else(|| list.to_string())?;
        let shard = |shard: &Value| {
            let members = shard["members"].as_array()?;
            let nodes = |learners: bool| {
                let chosen = members.iter().filter(|it| (it["role"] == "learner") == learners);
                chosen.filter_map(|member| Some(member["node"].as_str()?.to_owned())).collect()
            };
            let leader = shard["leader"].as_str()?.to_owned();
            let number = shard["shard"].as_u64()?;
            Some(ShardLayout { number, leader, voters: nodes(false), learners: nodes(true) })
        };
        shards.iter().map(shard).collect::<Option<_>>().map(Self).ok_or_else(|| list.to_string())
    }

    /// Waits until the layout is as `wanted`, and the planner has nothing to do.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn at_rest(control: &ServerProcess, wanted: impl Fn(&Self) -> bool) -> Self {
        let (mut last, mut since) = (None, Instant::now());
        let rested = crate::poll(REST_DEADLINE, Duration::from_millis(500), || {
            let (layout, plan) = (Self::of(control)?, control.get("/api/v1/cluster/plan").json());
            let is_empty = |list: &str| plan[list].as_array().is_some_and(Vec::is_empty);
            let is_idle = is_empty("actions") && is_empty("obstacles");
            if last.replace(layout.clone()).as_ref() != Some(&layout) || !is_idle {
                since = Instant::now();
            }
            let has_rested = since.elapsed() >= REST && wanted(&layout);
            if has_rested { Ok(layout) } else { Err(format!("{layout:#?}\n{plan:#}")) }
        });
        match rested {
            Ok(layout) => layout,
            Err(state) => panic!("the planner does not reach the expected layout: {state}"),
        }
    }

    /// The number of voters on `node`.
    pub fn voters_on(&self, node: &str) -> usize {
        self.0.iter().filter(|shard| shard.voters.contains(node)).count()
    }

    /// The number of shards that `node` leads.
    pub fn leaders_on(&self, node: &str) -> usize {
        self.0.iter().filter(|shard| shard.leader == node).count()
    }
}

/// A volume name that begins with `prefix`, and belongs to `shard` of `shards`.
///
/// # Panics
/// If there is no such shard.
pub fn name_in_shard(prefix: &str, shard: u32, shards: u32) -> String {
    assert!(shard < shards, "a cluster of {shards} shards has no shard {shard}");
    let shards = shards.try_into().expect("checked above");
    let mut names = (0..u32::MAX).map(|number| format!("{prefix}-{number}"));
    names.find(|name| nbd_model::shard_of(name.as_bytes(), shards).0 == shard).expect("one matches")
}
