//! The table `redirects`. It is created with its first row, so only format level 4 has it.
//!
//! The key is (shard u32, name). See [`crate::tables::redirects`] for the value.

use std::ops::{Bound, RangeInclusive};

use nbd_model::{Redirect, ShardId};
use redb::{ReadTransaction, Table, TableDefinition, TableHandle as _, WriteTransaction};

use super::MetadataError;
use super::snapshots::open_if_present;
use crate::chunk::record::{seal, unseal};
use crate::tables::redirects::{RedirectChanges, Redirects, decode_redirect, encode_redirect};

/// The name is stored as bytes, because redb panics at a damaged key that is not UTF-8.
type RedirectKey = (u32, &'static [u8]);

const REDIRECTS: TableDefinition<RedirectKey, &[u8]> = TableDefinition::new("redirects");

/// The keys of all redirects in these shards.
fn keys_of(shards: &RangeInclusive<u32>) -> (Bound<RedirectKey>, Bound<RedirectKey>) {
    let first_key = |shard| (shard, &[][..]);
    let end = shards.end().checked_add(1).map(first_key);
    (Bound::Included(first_key(*shards.start())), end.map_or(Bound::Unbounded, Bound::Excluded))
}

fn sealed_key(shard: ShardId, name: &[u8]) -> Vec<u8> {
    [&shard.0.to_le_bytes(), name].concat()
}

/// The redirects in these shards.
pub(super) fn read_redirects(
    txn: &ReadTransaction,
    shards: &RangeInclusive<u32>,
) -> Result<Vec<(ShardId, Redirect)>, MetadataError> {
    let mut found = Vec::new();
    let Some(table) = open_if_present(txn, REDIRECTS)? else { return Ok(found) };
    for row in table.range::<RedirectKey>(keys_of(shards))? {
        let (key, value) = row?;
        let (shard, name) = key.value();
        let redirect = unseal(&sealed_key(ShardId(shard), name), value.value())
            .and_then(|body| decode_redirect(name, body))
            .ok_or(MetadataError::Damaged { table: "redirects" })?;
        found.push((ShardId(shard), redirect));
    }
    Ok(found)
}

/// Stores the changed redirects of `shard`, and deletes the removed ones.
pub(crate) fn put_redirects(
    txn: &WriteTransaction,
    shard: ShardId,
    changes: &RedirectChanges,
) -> Result<(), MetadataError> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut table = txn.open_table(REDIRECTS)?;
    for (name, redirect) in changes {
        match redirect {
            Some(redirect) => put_redirect(&mut table, shard, redirect)?,
            None => _ = table.remove((shard.0, name.as_bytes()))?,
        }
    }
    Ok(())
}

/// Replaces all redirects of `shard`.
pub(crate) fn replace_redirects(
    txn: &WriteTransaction,
    shard: ShardId,
    redirects: &Redirects,
) -> Result<(), MetadataError> {
    if redirects.is_empty() && !txn.list_tables()?.any(|table| table.name() == REDIRECTS.name()) {
        return Ok(());
    }
    let mut table = txn.open_table(REDIRECTS)?;
    table.retain_in::<RedirectKey, _>(keys_of(&(shard.0..=shard.0)), |_, _| false)?;
    redirects.after("").try_for_each(|it| put_redirect(&mut table, shard, &it))
}

fn put_redirect(
    table: &mut Table<'_, RedirectKey, &'static [u8]>,
    shard: ShardId,
    redirect: &Redirect,
) -> Result<(), MetadataError> {
    let name = &redirect.name;
    let value = seal(&sealed_key(shard, name.as_bytes()), encode_redirect(redirect));
    table.insert((shard.0, name.as_bytes()), &*value)?;
    Ok(())
}
