//! Pagination across shards.
//!
//! Each shard sorts its own items, and this module merges them. The cursor holds the sort key of a
//! page's last item. That key is valid for all shards, so the server keeps no state between pages.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nbd_model::ShardId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{CallError, Cluster, Route, fan_out};

/// Maximum cursor length: the longest volume name after escaping, plus a margin.
const CURSOR_BYTES_MAX: usize = 40_000;

/// Encodes a list position as an opaque cursor.
pub fn cursor<P: Serialize>(sort_key: &P) -> String {
    // Serialization cannot fail, because positions hold only numbers and strings.
    let json = serde_json::to_vec(sort_key).unwrap_or_default();
    URL_SAFE_NO_PAD.encode(json)
}

/// Decodes a cursor. Returns `None` if it does not hold a valid `P`.
pub fn parse_cursor<P: DeserializeOwned>(cursor: &str) -> Option<P> {
    if cursor.len() > CURSOR_BYTES_MAX {
        return None;
    }
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()
}

/// One page of a merged list.
#[derive(Debug, PartialEq, Eq)]
pub struct Merged<T> {
    pub items: Vec<T>,
    /// Whether more items follow this page.
    pub more: bool,
    /// The number of shards in the list.
    pub asked: usize,
    /// Unreachable shards, whose items are missing.
    pub missing: Vec<u32>,
}

/// The items fetched from one shard that are not merged yet.
#[derive(Debug)]
struct ShardBuffer<T, P> {
    shard: ShardId,
    items: VecDeque<T>,
    /// Whether the shard has more items to fetch.
    more: bool,
    /// The key after which the next fetch starts.
    after: Option<P>,
}

/// Like `merge`, for the shard `only` or for all shards. A split makes the page of all shards
/// start over, and the cursors of earlier pages stay valid.
pub async fn merge_shards<T, P, C>(
    cluster: &Cluster,
    only: Option<ShardId>,
    limit: usize,
    after: Option<P>,
    sort_key: impl Fn(&T) -> P,
    fetch: impl Fn(Route, Option<P>, u32) -> C,
) -> Result<Merged<T>, CallError>
where
    T: Send + 'static,
    P: Ord + Clone + Send + 'static,
    C: Future<Output = Result<(Vec<T>, bool), CallError>> + Send + 'static,
{
    let fetch = &fetch;
    let page = cluster.with_all_shards(|all| {
        let shards = only.map_or_else(|| all.ids(), |shard| vec![shard]);
        merge(shards, limit, after.clone(), &sort_key, move |shard, after, limit| {
            fetch(only.map_or_else(|| all.route(shard), Route::from), after, limit)
        })
    });
    page.await
}

/// Returns the first `limit` items after the key `after`, merged from `shards` in key order.
///
/// `fetch(shard, after, limit)` returns a shard's next items in order, and whether more follow.
///
/// # Errors
/// A shard rejects the request. Unreachable shards are only listed in `missing`.
async fn merge<T, P, C>(
    shards: Vec<ShardId>,
    limit: usize,
    after: Option<P>,
    sort_key: impl Fn(&T) -> P,
    fetch: impl Fn(ShardId, Option<P>, u32) -> C,
) -> Result<Merged<T>, CallError>
where
    T: Send + 'static,
    P: Ord + Clone + Send + 'static,
    C: Future<Output = Result<(Vec<T>, bool), CallError>> + Send + 'static,
{
    // Fetch somewhat more than an even share from each shard, and fetch again if that runs out.
    let share = (limit / shards.len().max(1)) * 2 + 16;
    let share = u32::try_from(share.min(limit)).unwrap_or(u32::MAX);
    let source =
        |shard| ShardBuffer { shard, items: VecDeque::new(), more: true, after: after.clone() };
    let mut sources: Vec<ShardBuffer<T, P>> = shards.into_iter().map(source).collect();
    let mut missing = BTreeSet::new();
    let mut items = Vec::new();
    while items.len() < limit {
        let to_fetch = sources.iter().enumerate().filter(|(_, source)| source.needs_fetch());
        let to_fetch: Vec<_> =
            to_fetch.map(|(index, source)| (index, source.shard, source.after.clone())).collect();
        let fetched = fan_out(to_fetch, |(index, shard, after)| {
            let answer = fetch(shard, after, share);
            async move { (index, answer.await) }
        });
        for (index, answer) in fetched.await {
            let source = &mut sources[index];
            match answer {
                Ok((found, more)) => {
                    // Treat an empty batch as the end, to avoid an endless loop.
                    source.more = more && !found.is_empty();
                    source.after = found.last().map(&sort_key).or_else(|| source.after.take());
                    source.items = found.into();
                }
                Err(CallError::Unavailable { shard, .. }) => {
                    source.more = false;
                    missing.insert(shard.0);
                }
                Err(error) => return Err(error),
            }
        }
        while items.len() < limit && !sources.iter().any(ShardBuffer::needs_fetch) {
            let heads = sources.iter().enumerate();
            let heads =
                heads.filter_map(|(index, source)| Some((sort_key(source.items.front()?), index)));
            let Some((_, first)) = heads.min() else { break };
            items.extend(sources[first].items.pop_front());
        }
        if sources.iter().all(ShardBuffer::is_exhausted) {
            break;
        }
    }
    let more = !sources.iter().all(ShardBuffer::is_exhausted);
    Ok(Merged { items, more, asked: sources.len(), missing: missing.into_iter().collect() })
}

impl<T, P> ShardBuffer<T, P> {
    /// Whether the shard's next item must be fetched before merging can continue.
    fn needs_fetch(&self) -> bool {
        self.items.is_empty() && self.more
    }

    fn is_exhausted(&self) -> bool {
        self.items.is_empty() && !self.more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake shard with the numbers below 200 for which `number % count == shard`. Returns at most
    /// 7 per call.
    async fn numbers(shard: u32, count: u32, after: Option<u32>, limit: u32) -> (Vec<u32>, bool) {
        let from = after.map_or(0, |after| after + 1);
        let own = |number: &u32| number % count == shard;
        let all: Vec<u32> = (from..200).filter(own).collect();
        let give = all.len().min(limit.min(7) as usize);
        (all[..give].to_vec(), give < all.len())
    }

    async fn page(count: u32, limit: usize, after: Option<u32>, silent: u32) -> Merged<u32> {
        let shards = (0..count).map(ShardId).collect();
        let fetch = move |shard: ShardId, after, limit| async move {
            if shard.0 == silent {
                return Err(CallError::Unavailable { shard, reason: "silent".to_owned() });
            }
            Ok(numbers(shard.0, count, after, limit).await)
        };
        merge(shards, limit, after, |number| *number, fetch).await.unwrap()
    }

    #[tokio::test]
    async fn pages_follow_each_other_without_gap_or_repetition() {
        for (count, limit) in [(1, 10), (3, 10), (3, 1), (64, 10), (5, 1000)] {
            let (mut all, mut after) = (Vec::new(), None);
            loop {
                let page = page(count, limit, after, u32::MAX).await;
                assert!(page.items.len() <= limit);
                assert!(page.items.len() == limit || !page.more, "a page is full but for the last");
                after = page.items.last().copied();
                all.extend(page.items);
                if !page.more {
                    break;
                }
            }
            assert_eq!(all, (0..200).collect::<Vec<_>>(), "{count} shards, pages of {limit}");
        }
    }

    #[tokio::test]
    async fn a_silent_shard_is_named_and_left_out() {
        let page = page(3, 1000, None, 1).await;
        assert_eq!(page.missing, [1]);
        assert!(page.items.iter().all(|number| number % 3 != 1));
        assert_eq!(page.items.len(), 133);
    }

    #[tokio::test]
    async fn a_refusal_is_passed_on() {
        let refuse = |_, _: Option<u32>, _| async {
            Err::<(Vec<u32>, bool), _>(CallError::Invalid { message: "no".to_owned() })
        };
        let refused = merge(vec![ShardId(0)], 5, None, |number| *number, refuse).await;
        assert_eq!(refused, Err(CallError::Invalid { message: "no".to_owned() }));
    }

    #[test]
    fn cursors_are_opaque_and_checked() {
        let text = cursor(&("é/", 7));
        assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b)), "{text}");
        assert_eq!(parse_cursor::<(String, u64)>(&text), Some(("é/".to_owned(), 7)));
        for bad in ["", "!", "e30", &text[1..], &"A".repeat(CURSOR_BYTES_MAX + 1)] {
            assert_eq!(parse_cursor::<(String, u64)>(bad), None, "{bad}");
        }
    }
}
