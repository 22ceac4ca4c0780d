//! The encoding of the map in the log, in files and in messages. Integers are little-endian.
//!
//! ```text
//! | version u64 | cluster ID u128 | placement u8 | replace after, ms u64 |
//! | auto-create u8 | default size u64 |
//! Five lists follow, each after its count u16:
//! nodes:      | directory u128 | name and addresses, as in a registration | zone | --zone |
//!             | is leaving u8 | has joined u8 |
//! removed:    | name | directory u128 |
//! names:      | name |, sorted; the next two lists refer to their positions
//! shards:     | shard u32 | count u16 | positions u16 |
//! preferred leaders: as shards
//! Only after a split was ordered, or before the next field:
//!             | next shard u32 | count u16 | origins, as in `lineage` |
//! Unless it is zero and the last field: | keep deleted, ms u64 |
//! From format level 7 on, unless they are zero and last: | replicas u8 | count u16 |
//! copies:     | shard u32 | voters u8 | recovery number u64 | is refilling u8 |
//! Optional sections follow in this order, each after its tag u8:
//! 1, access:  | revision u64 | CA certificates | revocation lists | record |, each after a u32
//! 2, restart: | machine | node, load balancer and control API, each u64 | expires, ms u64 |
//!             | force u8 | stage u8 | reason of a refusal, as a name |
//! 3, record:  | kind u8 | revision u64 | text, after a u32 |, once for each kind
//! 4, quotas:  | count u16 |, then for each: | project, as a name | bytes | volumes |
//! 5, copy rate, from format level 8 on: | bytes per second u64 |
//! A limit of a quota: | is set u8 | value u64 |
//! A name or zone: | length u8 | text |
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use super::{
    ACCESS_BYTES_MAX, ClusterMap, MAP_BYTES_MAX, MAP_SHARDS_MAX, MapAccess, MapNode, MapPolicy,
    MapRecord, NODES_MAX, NodeFlags, Placement, RECORD_BYTES_MAX, RecordKind, RestartOrder,
    RestartStage, ShardCopies,
};
use crate::cluster_id::ClusterId;
use crate::ids::{NodeName, ShardId, Zone};
use crate::input::Input;
use crate::limits::REPLICAS_KNOWN_MAX;
use crate::lineage::ShardOrigin;
use crate::members::{put_node_and_addresses, take_node_and_addresses};
use crate::quota::{QUOTAS_MAX, Quota};

/// The position is the stored number.
const PLACEMENTS: [Placement; 3] = [Placement::Manual, Placement::Auto, Placement::Paused];

/// Shards and preferred leaders can also name nodes that the map lacks.
const NAMES_MAX: usize = 4 * NODES_MAX;

const ACCESS_TAG: u8 = 1;
const RESTART_TAG: u8 = 2;
const RECORD_TAG: u8 = 3;
const QUOTAS_TAG: u8 = 4;
const COPY_RATE_TAG: u8 = 5;

type NodeLists = BTreeMap<ShardId, Vec<NodeName>>;

impl ClusterMap {
    /// Returns `None` if the map exceeds a limit.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut out = self.version.to_le_bytes().to_vec();
        out.extend(self.cluster.map_or([0; 16], ClusterId::to_bytes));
        out.push(PLACEMENTS.iter().position(|it| *it == self.placement)?.try_into().ok()?);
        out.extend(u64::try_from(self.replace_after.as_millis()).ok()?.to_le_bytes());
        out.push(self.policy.auto_create.into());
        out.extend(self.policy.default_size.to_le_bytes());
        put_count(&mut out, self.nodes.len(), NODES_MAX)?;
        for (name, MapNode { directory, addresses, zone, is_leaving, flags }) in &self.nodes {
            out.extend(directory.to_le_bytes());
            put_node_and_addresses(&mut out, name, addresses.is_bounded().then_some(addresses)?);
            put_name(&mut out, zone.as_str())?;
            put_name(&mut out, flags.zone.as_ref().map_or("", Zone::as_str))?;
            out.extend([*is_leaving, flags.has_joined].map(u8::from));
        }
        put_count(&mut out, self.removed.len(), NODES_MAX)?;
        for (name, directory) in &self.removed {
            put_name(&mut out, name.as_str())?;
            out.extend(directory.to_le_bytes());
        }
        let lists = [&self.shards, &self.policy.preferred_leaders];
        let names: BTreeSet<_> = lists.iter().flat_map(|it| it.values().flatten()).collect();
        let names = Vec::from_iter(names);
        put_count(&mut out, names.len(), NAMES_MAX)?;
        names.iter().try_for_each(|name| put_name(&mut out, name.as_str()))?;
        lists.iter().try_for_each(|lists| put_lists(&mut out, lists, &names))?;
        let has_sections = self.access.is_some()
            || self.restart.is_some()
            || !self.records.is_empty()
            || !self.quotas.is_empty()
            || self.copy_rate.is_some();
        let has_copies = has_sections || self.replicas != 0 || !self.copies.is_empty();
        let has_keep_deleted = has_copies || !self.keep_deleted.is_zero();
        if self.next_shard != 0 || has_keep_deleted {
            out.extend(self.next_shard.to_le_bytes());
            put_count(&mut out, self.origins.len(), MAP_SHARDS_MAX)?;
            self.origins.values().for_each(|origin| origin.encode(&mut out));
        }
        if has_keep_deleted {
            out.extend(u64::try_from(self.keep_deleted.as_millis()).ok()?.to_le_bytes());
        }
        if has_copies {
            out.push(self.replicas);
            put_count(&mut out, self.copies.len(), MAP_SHARDS_MAX)?;
            for (shard, ShardCopies { voters, recovery, is_refilling }) in &self.copies {
                out.extend(shard.0.to_le_bytes());
                out.push(*voters);
                out.extend(recovery.to_le_bytes());
                out.push((*is_refilling).into());
            }
        }
        if let Some(access) = &self.access {
            put_access(&mut out, access)?;
        }
        if let Some(order) = &self.restart {
            put_restart(&mut out, order)?;
        }
        for (kind, record) in &self.records {
            out.extend([RECORD_TAG, *kind as u8]);
            out.extend(record.revision.to_le_bytes());
            put_text(&mut out, &record.text, RECORD_BYTES_MAX)?;
        }
        if !self.quotas.is_empty() {
            out.push(QUOTAS_TAG);
            put_count(&mut out, self.quotas.len(), QUOTAS_MAX)?;
            self.quotas.iter().try_for_each(|(name, quota)| put_quota(&mut out, name, *quota))?;
        }
        if let Some(rate) = self.copy_rate {
            out.push(COPY_RATE_TAG);
            out.extend(rate.get().to_le_bytes());
        }
        (out.len() <= MAP_BYTES_MAX).then_some(out)
    }

    /// Returns `None` if `bytes` are malformed. Safe for untrusted input.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = &mut Input(bytes);
        let (version, cluster) = (rest.u64()?, ClusterId::from_bytes(rest.take(16)?));
        let placement = *PLACEMENTS.get(usize::from(rest.u8()?))?;
        let replace_after = Duration::from_millis(rest.u64()?);
        let (auto_create, default_size) = (rest.u8()? != 0, rest.u64()?);
        let nodes = take_list(rest, NODES_MAX, take_node)?;
        let removed = take_list(rest, NODES_MAX, |rest| Some((take_name(rest)?, rest.u128()?)))?;
        let names: Vec<NodeName> = take_list(rest, NAMES_MAX, take_name)?;
        let (shards, preferred_leaders) = (take_lists(rest, &names)?, take_lists(rest, &names)?);
        let policy = MapPolicy { auto_create, default_size, preferred_leaders };
        let take_origin = |rest: &mut Input<'_>| {
            let origin = ShardOrigin::decode(rest)?;
            shards.contains_key(&origin.shard).then_some((origin.shard, origin))
        };
        let (next_shard, origins) = match rest.u32() {
            Some(next) => (next, take_list(rest, MAP_SHARDS_MAX, take_origin)?),
            None => Default::default(),
        };
        let keep_deleted = Duration::from_millis(rest.u64().unwrap_or(0));
        let (replicas, copies) = match rest.u8() {
            Some(replicas) => (replicas, take_list(rest, MAP_SHARDS_MAX, take_copies)?),
            None => Default::default(),
        };
        let mut map = Self {
            version,
            placement,
            replace_after,
            keep_deleted,
            replicas,
            copies,
            nodes,
            shards,
            origins,
            next_shard,
            cluster,
            policy,
            removed,
            ..Self::default()
        };
        while let Some(tag) = rest.u8() {
            match tag {
                ACCESS_TAG => map.access = Some(take_access(rest)?.into()),
                RESTART_TAG => map.restart = Some(take_restart(rest)?.into()),
                RECORD_TAG => {
                    let kind = RecordKind::from_number(rest.u8()?.into())?;
                    let record = MapRecord { revision: rest.u64()?, text: take_text(rest)? };
                    map.records.insert(kind, record.into());
                }
                QUOTAS_TAG => map.quotas = take_list(rest, QUOTAS_MAX, take_quota)?,
                COPY_RATE_TAG => map.copy_rate = Some(rest.u64()?.try_into().ok()?),
                _ => return None,
            }
        }
        // Encoding the result again detects duplicates, a wrong order and further bytes.
        (map.encode()? == bytes).then_some(map)
    }
}

fn put_count(out: &mut Vec<u8>, count: usize, max: usize) -> Option<()> {
    out.extend(u16::try_from(count).ok()?.to_le_bytes());
    (count <= max).then_some(())
}

fn put_name(out: &mut Vec<u8>, name: &str) -> Option<()> {
    out.push(name.len().try_into().ok()?);
    out.extend(name.as_bytes());
    Some(())
}

fn put_lists(out: &mut Vec<u8>, lists: &NodeLists, names: &[&NodeName]) -> Option<()> {
    put_count(out, lists.len(), MAP_SHARDS_MAX)?;
    lists.iter().try_for_each(|(shard, nodes)| {
        out.extend(shard.0.to_le_bytes());
        put_count(out, nodes.len(), REPLICAS_KNOWN_MAX)?;
        nodes.iter().try_for_each(|it| put_count(out, names.binary_search(&it).ok()?, NAMES_MAX))
    })
}

fn put_access(out: &mut Vec<u8>, access: &MapAccess) -> Option<()> {
    let texts = [&access.ca_certificates, &access.revocation_lists, &access.record];
    out.push(ACCESS_TAG);
    out.extend(access.revision.to_le_bytes());
    texts.iter().try_for_each(|text| put_text(out, text, ACCESS_BYTES_MAX))?;
    (texts.iter().map(|text| text.len()).sum::<usize>() <= ACCESS_BYTES_MAX).then_some(())
}

fn take_access(rest: &mut Input<'_>) -> Option<MapAccess> {
    Some(MapAccess {
        revision: rest.u64()?,
        ca_certificates: take_text(rest)?,
        revocation_lists: take_text(rest)?,
        record: take_text(rest)?,
    })
}

fn put_text(out: &mut Vec<u8>, text: &str, max: usize) -> Option<()> {
    out.extend(u32::try_from(text.len()).ok()?.to_le_bytes());
    out.extend(text.as_bytes());
    (text.len() <= max).then_some(())
}

fn take_text(rest: &mut Input<'_>) -> Option<String> {
    let len = rest.u32()?.try_into().ok()?;
    Some(str::from_utf8(rest.take(len)?).ok()?.to_owned())
}

fn put_restart(out: &mut Vec<u8>, order: &RestartOrder) -> Option<()> {
    out.push(RESTART_TAG);
    put_name(out, order.machine.as_str())?;
    for number in [order.node, order.balancer, order.control, order.expires_ms] {
        out.extend(number.to_le_bytes());
    }
    let (stage, reason) = match &order.stage {
        RestartStage::Ordered => (0, ""),
        RestartStage::Accepted => (1, ""),
        RestartStage::Refused(reason) => (2, reason.as_str()),
    };
    out.extend([u8::from(order.force), stage]);
    put_name(out, reason)
}

fn take_restart(rest: &mut Input<'_>) -> Option<RestartOrder> {
    let machine = take_name(rest)?;
    let (node, balancer, control) = (rest.u64()?, rest.u64()?, rest.u64()?);
    let (expires_ms, force) = (rest.u64()?, rest.u8()? != 0);
    let stage = match (rest.u8()?, take_name::<String>(rest)?) {
        (0, _) => RestartStage::Ordered,
        (1, _) => RestartStage::Accepted,
        (2, reason) => RestartStage::Refused(reason),
        _ => return None,
    };
    Some(RestartOrder { machine, node, balancer, control, expires_ms, force, stage })
}

fn put_quota(out: &mut Vec<u8>, project: &str, quota: Quota) -> Option<()> {
    put_name(out, project)?;
    for limit in [quota.bytes, quota.volumes] {
        out.push(limit.is_some().into());
        out.extend(limit.unwrap_or(0).to_le_bytes());
    }
    Some(())
}

fn take_quota(rest: &mut Input<'_>) -> Option<(String, Quota)> {
    let project = take_name(rest)?;
    let mut limit = || Some((rest.u8()? != 0).then_some(rest.u64()?));
    Some((project, Quota { bytes: limit()?, volumes: limit()? }))
}

fn take_list<T, L: FromIterator<T>>(
    rest: &mut Input<'_>,
    max: usize,
    take: impl Fn(&mut Input<'_>) -> Option<T>,
) -> Option<L> {
    let count = rest.u16().filter(|count| usize::from(*count) <= max)?;
    (0..count).map(|_| take(rest)).collect()
}

fn take_name<N: FromStr>(rest: &mut Input<'_>) -> Option<N> {
    let len = rest.u8()?;
    str::from_utf8(rest.take(len.into())?).ok()?.parse().ok()
}

fn take_node(rest: &mut Input<'_>) -> Option<(NodeName, MapNode)> {
    let directory = rest.u128()?;
    let (name, addresses) = take_node_and_addresses(rest)?;
    let (zone, flag, is_leaving) = (take_name(rest)?, take_name(rest), rest.u8()? != 0);
    let flags = NodeFlags { zone: flag, has_joined: rest.u8()? != 0 };
    Some((name, MapNode { directory, addresses, zone, is_leaving, flags }))
}

fn take_copies(rest: &mut Input<'_>) -> Option<(ShardId, ShardCopies)> {
    let (shard, voters) = (ShardId(rest.u32()?), rest.u8()?);
    let recovery = rest.u64().filter(|it| u32::try_from(*it).is_ok())?;
    Some((shard, ShardCopies { voters, recovery, is_refilling: rest.u8()? != 0 }))
}

fn take_lists(rest: &mut Input<'_>, names: &[NodeName]) -> Option<NodeLists> {
    let name = |rest: &mut Input<'_>| names.get(usize::from(rest.u16()?)).cloned();
    take_list(rest, MAP_SHARDS_MAX, |rest| {
        Some((ShardId(rest.u32()?), take_list(rest, REPLICAS_KNOWN_MAX, name)?))
    })
}
