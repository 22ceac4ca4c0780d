//! Shards and their replicas.

use nbd_api::{AddMember, GiveUpShard, Operation, ReplaceMember, Shard, TransferLeadership};

use super::{Deleted, List};
use crate::{Request, Url};

pub fn shards() -> List<Shard> {
    Request::get(Url::new("/shards"))
}

pub fn shard(shard: u32) -> Request<Shard> {
    Request::get(url(shard))
}

pub fn transfer_leadership(shard: u32, body: &TransferLeadership) -> Request<Shard> {
    Request::post(url(shard).then("transfer"), body)
}

pub fn add_member(shard: u32, body: &AddMember) -> Request<Operation> {
    Request::post(url(shard).then("members"), body)
}

pub fn remove_member(shard: u32, replica: u64) -> Request<Deleted> {
    Request::delete(url(shard).then("members").then(replica))
}

pub fn replace_member(shard: u32, replica: u64, body: &ReplaceMember) -> Request<Operation> {
    Request::post(url(shard).then("members").then(replica).then("replace"), body)
}

/// The reply is the new shard.
pub fn split_shard(shard: u32) -> Request<Shard> {
    Request::post_empty(url(shard).then("split"))
}

pub fn give_up_shard(shard: u32, body: &GiveUpShard) -> Request<Shard> {
    Request::post(url(shard).then("give-up"), body)
}

fn url(shard: u32) -> Url {
    Url::new("/shards").then(shard)
}
