//! The handler that lists `/volumes`, with its filters and orders.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use axum::Json;
use nbd_access::Principal;
use nbd_api::{HealthStatus, ListedVolume, Page};
use nbd_health::paging::{cursor, merge_shards};
use nbd_model::ShardId;
use nbd_model::labels::is_label_name;
use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_rpc::v1;
use serde::{Deserialize, Serialize};

use super::input::Params;
use crate::limits::OVERVIEW_DEADLINE;
use crate::service::problem::{ErrorResponse, require_any_shard};
use crate::service::scope::Scope;
use crate::service::views::{self, parent_view, usage, volume_view};

/// A listed volume, with its usage if the shard reports it.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) shard: ShardId,
    pub(super) volume: v1::Volume,
    pub(super) used: Option<v1::VolumeUse>,
    recent_ms: u64,
}

/// Pairs each volume in a reply with its usage. Also says whether more follow.
pub(super) fn listed(shard: ShardId, reply: v1::ListVolumesReply) -> (Vec<Listed>, bool) {
    let v1::ListVolumesReply { volumes, uses, more, recent_ms, .. } = reply;
    let uses = uses.into_iter().map(Some).chain(std::iter::repeat(None));
    let pair = |(volume, used)| Listed { shard, volume, used, recent_ms };
    (volumes.into_iter().zip(uses).map(pair).collect(), more)
}

fn listed_view(caller: &Principal, listed: Listed, health: Option<HealthStatus>) -> ListedVolume {
    let Listed { shard, volume, used, recent_ms } = listed;
    let recent = used.as_ref().and_then(|used| used.recent.as_ref());
    ListedVolume {
        recent: recent.and_then(|recent| views::recent(recent_ms, Some(recent))),
        volume: volume_view(shard, volume),
        allocated: used.as_ref().and_then(|used| used.allocated),
        attached: used.as_ref().map(|used| used.attached),
        snapshots: usage(used.as_ref().and_then(|used| used.snapshots)),
        parent: used.and_then(|used| used.parent).map(|it| parent_view(caller, it)),
        health,
    }
}

/// Converts listed volumes. The cost of their health depends only on the number of their shards.
async fn with_health(api: &Scope, volumes: Vec<Listed>) -> Vec<ListedVolume> {
    let shards = BTreeSet::from_iter(volumes.iter().map(|listed| listed.shard));
    let health = api.health.of(&api.cluster, shards, OVERVIEW_DEADLINE).await;
    let convert = |listed: Listed| {
        let health = health.get(&listed.shard).map(|it| it.health);
        listed_view(&api.caller, listed, health)
    };
    volumes.into_iter().map(convert).collect()
}

/// The sort order of a volume list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sort {
    order: v1::VolumeOrder,
    descending: bool,
}

/// A volume's position in a sorted list. The name breaks ties.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SortKey {
    value: u64,
    name: String,
}

/// The content of a cursor: the sort order and the last key of the previous page.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cursor {
    sort: String,
    after: SortKey,
}

/// The cursor of the page that follows this name in the default order. No volume need have it.
pub(super) fn cursor_after(name: String) -> String {
    cursor(&Cursor { sort: "name".to_owned(), after: SortKey { value: 0, name } })
}

impl Sort {
    fn parse(text: &str) -> Option<Self> {
        let (name, descending) = match text.strip_prefix('-') {
            Some(name) => (name, true),
            None => (text, false),
        };
        let order = match name {
            "name" => v1::VolumeOrder::Name,
            "size" => v1::VolumeOrder::Size,
            "created" => v1::VolumeOrder::Created,
            "modified" => v1::VolumeOrder::Modified,
            "allocated" => v1::VolumeOrder::Allocated,
            _ => return None,
        };
        Some(Self { order, descending })
    }

    fn sort_key(self, Listed { volume, used, .. }: &Listed) -> SortKey {
        let value = match self.order {
            v1::VolumeOrder::Name | v1::VolumeOrder::Unspecified => 0,
            v1::VolumeOrder::Size => volume.size,
            v1::VolumeOrder::Created => volume.created_ms,
            v1::VolumeOrder::Modified => volume.modified_ms,
            v1::VolumeOrder::Allocated => used.as_ref().map_or(0, |used| used.checkpointed),
        };
        SortKey { value, name: volume.name.clone() }
    }
}

/// A sort key that compares in ascending or descending order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DirectedKey {
    Ascending(SortKey),
    Descending(Reverse<SortKey>),
}

impl DirectedKey {
    fn new(sort_key: SortKey, descending: bool) -> Self {
        if descending { Self::Descending(Reverse(sort_key)) } else { Self::Ascending(sort_key) }
    }

    fn position(self) -> v1::VolumePosition {
        let (Self::Ascending(sort_key) | Self::Descending(Reverse(sort_key))) = self;
        v1::VolumePosition { name: sort_key.name, value: sort_key.value }
    }
}

/// Parses the label filters. Returns `None` if they contradict each other.
pub(super) fn labels_of(params: &Params) -> Result<Option<HashMap<String, String>>, ErrorResponse> {
    let mut labels = HashMap::<String, String>::new();
    let mut possible = true;
    for text in params.all("label") {
        let pair = text.split_once('=').filter(|(name, _)| is_label_name(name));
        let Some((name, value)) = pair else {
            return Err(ErrorResponse::malformed("label", format!("{text:?} is not NAME=VALUE")));
        };
        let before = labels.insert(name.to_owned(), value.to_owned());
        possible &= before.is_none_or(|before| before == value);
    }
    Ok(possible.then_some(labels))
}

fn name_part<'a>(params: &'a Params, name: &str) -> Result<&'a str, ErrorResponse> {
    let part = Some(params.one(name).unwrap_or_default());
    let detail = || format!("a name has at most {VOLUME_NAME_BYTES_MAX} bytes");
    let fitting = part.filter(|part| part.len() <= VOLUME_NAME_BYTES_MAX);
    fitting.ok_or_else(|| ErrorResponse::malformed(name, detail()))
}

/// Narrows the parameter `prefix` to the caller's project. Returns `None` if it lies outside.
pub(super) fn own_prefix(api: &Scope, params: &Params) -> Result<Option<String>, ErrorResponse> {
    let (prefix, own) = (name_part(params, "prefix")?, api.prefix());
    let prefix = if own.starts_with(prefix) { own } else { prefix.to_owned() };
    Ok(Some(prefix).filter(|prefix| api.caller.manages(prefix)))
}

/// List volumes
///
/// Lists the volumes of all shards in pages, with their disk usage and number of attached clients.
/// Ties in the sort order are broken by name.
#[utoipa::path(
    get, path = "/volumes", tag = "volumes", operation_id = "listVolumes",
    params(
        ("prefix" = Option<String>, Query, description = "Only names that begin with this."),
        ("contains" = Option<String>, Query, description =
            "Only names that contain this, in any case of its ASCII letters."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only volumes with this label, as `name=value`. Repeat to require several labels."),
        ("sort" = Option<String>, Query, description =
            "`name` (the default), `size`, `created`, `modified` or `allocated`, which lacks the \
             writes of the last 30 s. Prefix `-` for descending order."),
        ("limit" = Option<u32>, Query, description = "Maximum volumes per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description =
            "`next` of the previous page, for the same `sort`."),
    ),
    responses((status = 200, description = "A page of volumes.", body = Page<ListedVolume>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<ListedVolume>>, ErrorResponse> {
    params.only(&["prefix", "contains", "sort", "limit", "cursor"], &["label"])?;
    let text = params.one("sort").unwrap_or("name");
    let allowed = "must be name, size, created, modified or allocated; prefix - to descend";
    let sort = Sort::parse(text).ok_or_else(|| ErrorResponse::malformed("sort", allowed))?;
    let after = params.cursor::<Cursor>()?;
    if after.as_ref().is_some_and(|cursor| cursor.sort != text) {
        return Err(ErrorResponse::malformed("cursor", "belongs to a different sort order"));
    }
    let limit = params.limit()?;
    let contains = name_part(&params, "contains")?.to_owned();
    let Some((prefix, labels)) = own_prefix(&api, &params)?.zip(labels_of(&params)?) else {
        return Ok(Json(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }));
    };
    let request = v1::ListVolumesRequest {
        prefix,
        contains,
        labels,
        order: sort.order.into(),
        descending: sort.descending,
        ..v1::ListVolumesRequest::default()
    };
    let page = merge_shards(
        &api.cluster,
        None,
        limit as usize,
        after.map(|cursor| DirectedKey::new(cursor.after, sort.descending)),
        |listed| DirectedKey::new(sort.sort_key(listed), sort.descending),
        |route, after: Option<DirectedKey>, limit| {
            let (cluster, time) = (api.cluster.clone(), api.list_deadline());
            let after = after.map(DirectedKey::position);
            let request = v1::ListVolumesRequest { after, limit, ..request.clone() };
            async move {
                let shard = route.shard;
                Ok(listed(shard, cluster.list_volumes(route, time, request).await?))
            }
        },
    )
    .await?;
    require_any_shard(page.asked, &page.missing)?;
    let last = page.items.last().filter(|_| page.more);
    let next =
        last.map(|last| cursor(&Cursor { sort: text.to_owned(), after: sort.sort_key(last) }));
    let items = with_health(&api, page.items).await;
    Ok(Json(Page { items, next, missing_shards: page.missing }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_leaders_report_no_usage() {
        let volumes = vec![v1::Volume::default(); 2];
        let used = v1::VolumeUse { allocated: Some(65536), attached: 3, ..Default::default() };
        for (uses, expected) in [(vec![], None), (vec![used; 2], Some((65536, 3)))] {
            let reply =
                v1::ListVolumesReply { volumes: volumes.clone(), uses, ..Default::default() };
            let listed: Vec<_> = listed(ShardId(0), reply)
                .0
                .into_iter()
                .map(|it| listed_view(&Principal::default(), it, None))
                .collect();
            assert_eq!(listed.len(), 2);
            assert_eq!(listed[1].allocated.zip(listed[1].attached), expected);
        }
    }

    #[test]
    fn orders_are_named_as_in_the_query() {
        let size = Sort { order: v1::VolumeOrder::Size, descending: true };
        assert_eq!(Sort::parse("-size"), Some(size));
        assert!(!Sort::parse("modified").unwrap().descending);
        for bad in ["", "-", "Name", "--name", "color"] {
            assert_eq!(Sort::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn descending_order_reverses_keys() {
        let sort_key = |value, name: &str| SortKey { value, name: name.to_owned() };
        let up = |value, name| DirectedKey::new(sort_key(value, name), false);
        let down = |value, name| DirectedKey::new(sort_key(value, name), true);
        assert!(up(1, "b") < up(2, "a") && up(2, "a") < up(2, "b"));
        assert!(down(2, "b") < down(2, "a") && down(2, "a") < down(1, "b"));
    }
}
