//! Says which losses the cluster survives now. The weakest shard decides.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use nbd_model::cluster_map::{default_zone, is_loopback};
use nbd_model::{ClusterMap, NodeName, Placement, ShardId};
use nbd_rpc::v1;

use super::Overview;
use super::majority::{unreliability, voters};

/// Where a node runs.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub(super) machine: String,
    zone: String,
    /// The space for new replicas. `None` if the node is down, leaving or cordoned.
    free_bytes: Option<u64>,
}

/// The voters of one shard.
#[derive(Debug)]
struct Copies<'a> {
    voters: usize,
    /// The sites of the voters on which a majority can rely.
    reliable: Vec<&'a Site>,
    bytes: u64,
}

impl Overview {
    /// `None` without the setting `replicas`, and while a shard does not answer.
    pub(super) fn survives(&self) -> Option<String> {
        let map = self.map.as_deref().filter(|map| map.replicas > 0 && self.is_whole)?;
        let sites = self.sites(map);
        let mut shards = Vec::new();
        for (shard, reply) in self.shards.iter().filter(|(it, _)| !self.is_starting(**it)) {
            shards.push(self.copies_of(*shard, reply.as_ref().ok()?, &sites));
        }
        let is_automatic = map.placement == Placement::Auto;
        describe(&Vec::from_iter(sites.values()), &shards, map.replicas.into(), is_automatic)
    }

    /// Nodes on loopback stand for machines of their own, as they do for the planner.
    pub(super) fn sites<'a>(&self, map: &'a ClusterMap) -> BTreeMap<&'a str, Site> {
        let mut sites = BTreeMap::new();
        let machine_id = |node: &NodeName| {
            let report = self.nodes.get(node.as_str())?.answer.as_ref().ok()?;
            Some(report.machine_id).filter(|id| *id != 0)
        };
        for (name, node) in &map.nodes {
            let grpc = &node.addresses.grpc;
            let report = self.nodes.get(name.as_str()).and_then(|it| it.answer.as_ref().ok());
            // A dead disk belongs to the machine of the other nodes at its address.
            let neighbours = map.machine_of(name).into_iter().flat_map(|it| map.nodes_on(it));
            let machine = match [name].into_iter().chain(neighbours).find_map(machine_id) {
                Some(id) if !is_loopback(grpc) => id.to_string(),
                _ => default_zone(name, grpc).to_string(),
            };
            let takes_replicas = !node.is_leaving && !self.is_cordoned_somewhere(name.as_str());
            let free_bytes = report.filter(|_| takes_replicas).map(|it| it.writable_bytes);
            sites.insert(name.as_str(), Site { machine, zone: node.zone.to_string(), free_bytes });
        }
        sites
    }

    fn copies_of<'a>(
        &self,
        shard: ShardId,
        reply: &v1::GetShardReply,
        sites: &'a BTreeMap<&str, Site>,
    ) -> Copies<'a> {
        let members = self.view(shard, reply).members;
        let reliable = voters(&members).filter(|voter| unreliability(voter).is_none());
        let reliable = reliable.filter_map(|voter| sites.get(voter.node.as_str())).collect();
        let voters = voters(&members).count();
        Copies { voters, reliable, bytes: reply.allocated }
    }
}

impl Copies<'_> {
    /// How many machines or zones may fail, if those with the most voters fail first.
    fn losses(&self, group: fn(&Site) -> &str) -> usize {
        let mut counts = BTreeMap::<&str, usize>::new();
        for site in &self.reliable {
            *counts.entry(group(site)).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts.into_values());
        counts.sort_unstable_by_key(|count| Reverse(*count));
        let keeps_majority = |lost: &usize| counts[*lost..].iter().sum::<usize>() > self.voters / 2;
        (1..counts.len()).take_while(keeps_majority).count()
    }

    /// Whether each voter has a possible successor outside the zones of the other voters.
    fn can_heal(&self, sites: &[&Site]) -> bool {
        let replaces = |spare: &Site, lost: &Site| {
            let mut others = self.reliable.iter().filter(|it| it.machine != lost.machine);
            spare.machine != lost.machine
                && spare.free_bytes.is_some_and(|free| free > self.bytes)
                && others.all(|it| it.machine != spare.machine && it.zone != spare.zone)
        };
        self.reliable.iter().all(|lost| sites.iter().any(|spare| replaces(spare, lost)))
    }
}

fn describe(
    sites: &[&Site],
    shards: &[Copies<'_>],
    replicas: usize,
    is_automatic: bool,
) -> Option<String> {
    let machines = BTreeSet::from_iter(sites.iter().map(|it| &it.machine)).len();
    let losses = shards.iter().map(|shard| shard.losses(|it| &it.machine)).min()?;
    let verdict = if losses == 0 {
        let usable = sites.iter().filter(|it| it.free_bytes.is_some());
        let lacks_zones = BTreeSet::from_iter(usable.map(|it| &it.zone)).len() < replicas;
        match shards.iter().map(|shard| shard.voters).min()? {
            1 if lacks_zones && replicas > 1 => format!(
                "keeps ONE copy until {} machines in different zones are up",
                in_words(replicas)
            ),
            1 => "keeps only ONE copy now".to_owned(),
            _ => "the next loss of one can stop I/O".to_owned(),
        }
    } else {
        let outlook = if shards.iter().any(|shard| shard.losses(|it| &it.zone) == 0) {
            ", but not that of a whole zone"
        } else if !is_automatic {
            ". It heals itself only with automatic placement"
        } else if shards.iter().all(|shard| shard.can_heal(sites)) {
            ", and heals itself"
        } else if machines == 3 {
            ". A fourth lets it heal itself"
        } else {
            ". To heal itself, it needs a spare machine with free space in a further zone"
        };
        format!("survives the loss of {}{outlook}", in_words(losses))
    };
    Some(format!("{}: {verdict}.", nbd_api::human::counted(machines as u64, "machine")))
}

fn in_words(number: usize) -> String {
    let word = ["none", "one", "two", "three", "four", "five"].get(number).copied();
    word.map_or_else(|| number.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a node: its machine, its zone, and `!` if it is down. The first nodes vote.
    fn sentence(nodes: &str, voters: usize) -> String {
        let site = |word: &str| Site {
            machine: word[..1].to_owned(),
            zone: word[1..2].to_owned(),
            free_bytes: (!word.ends_with('!')).then_some(2),
        };
        let sites = Vec::from_iter(nodes.split(' ').map(site));
        let reliable = sites[..voters].iter().filter(|it| it.free_bytes.is_some()).collect();
        let shards = [Copies { voters, reliable, bytes: 1 }];
        describe(&Vec::from_iter(&sites), &shards, 3, true).unwrap()
    }

    #[test]
    fn only_reliable_voters_on_different_machines_count() {
        for (nodes, voters, start) in [
            ("a1", 1, "1 machine: keeps ONE copy until three machines"),
            ("a1 b1 c1", 1, "3 machines: keeps ONE copy until three machines in different zones"),
            ("a1 b2 c3", 1, "3 machines: keeps only ONE copy now."),
            ("a1 b2 c3", 2, "3 machines: the next loss of one can stop I/O."),
            ("a1 b2 c3!", 3, "3 machines: the next loss"),
            ("a1 a2 c3", 3, "2 machines: the next loss"),
            ("a1 b2 c3", 3, "3 machines: survives the loss of one. A fourth lets it heal itself."),
            ("a1 b1 c3", 3, "3 machines: survives the loss of one, but not that of a whole zone."),
            ("a1 b2 c3 d4", 3, "4 machines: survives the loss of one, and heals itself."),
            ("a1 b2 c3 d4!", 3, "4 machines: survives the loss of one. To heal"),
            ("a1 b2 c3 d3", 3, "4 machines: survives the loss of one. To heal"),
            ("a1 b2 c3 d4 e5", 5, "5 machines: survives the loss of two. To heal"),
        ] {
            let sentence = sentence(nodes, voters);
            assert!(sentence.starts_with(start), "{nodes}: {sentence}");
        }
    }
}
