//! Redirects, which give a clone a name that hashes to another shard.
//!
//! A clone lives in the shard of its parent. The shard to which a name hashes is the name's *home
//! shard*. If the two differ, the home shard stores a redirect from the name to the clone's id.
//! A split or a rename can separate any volume from its name, which then gets a redirect too.
//! Every id in this module is a [`crate::VolumeInfo::name_id`].
//!
//! [`protocol`] keeps the two shards consistent.

pub mod protocol;

use std::sync::Arc;

use crate::ids::{ShardId, VolumeId};
use crate::lineage::{Lineage, ShardOrigin};

/// A name, and the clone in another shard that has it or wants it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// The name of the clone.
    pub name: Arc<str>,
    /// The id of the clone.
    pub volume: VolumeId,
    /// The last known shard of the clone. After a split, that shard sends the caller on.
    pub shard: ShardId,
}

impl Redirect {
    /// The redirect to a clone in the shard that has created it.
    #[must_use]
    pub fn new(name: impl Into<Arc<str>>, volume: VolumeId) -> Self {
        Self { name: name.into(), volume, shard: volume.creator() }
    }
}

/// What a name means in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameHolder {
    /// The shard does not know the name.
    Nobody,
    /// A volume of this shard.
    Volume(VolumeId),
    /// A clone or a rename in this shard waits for its redirect. Look-ups and lists lack the name.
    Pending(VolumeId),
    /// A redirect to a clone in another shard. The clone may be pending, or deleted already.
    Redirect(VolumeId),
}

/// One of the two shards of a [`Redirect`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The shard that owns the name.
    Home,
    /// The shard that owns the id.
    Volume,
}

/// What a shard says when it is asked as one [`Side`] of a redirect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The shard is that side.
    Holder(NameHolder),
    /// A split has made another shard that side.
    Moved(ShardOrigin),
}

impl Side {
    /// The shard to which a split has given this side of `redirect`.
    #[must_use]
    pub fn moved(self, lineage: &Lineage, redirect: &Redirect) -> Option<ShardOrigin> {
        match self {
            Self::Home => lineage.moved_name(&redirect.name),
            Self::Volume => lineage.moved_id(redirect.volume),
        }
    }

    /// The answer of `shard`, which has read `holder` first and its `lineage` afterwards. Returns
    /// `None` if the shard has never been this side, so that its `holder` proves nothing.
    #[must_use]
    pub fn answer(
        self,
        shard: ShardId,
        lineage: &Lineage,
        redirect: &Redirect,
        holder: NameHolder,
    ) -> Option<Answer> {
        let is_owner = match self {
            Self::Home => {
                let owns = |roots| lineage.hashes(shard).contains(&redirect.name, roots);
                lineage.roots().is_none_or(owns)
            }
            Self::Volume => lineage.owns_id(shard, redirect.volume),
        };
        let moved = || self.moved(lineage, redirect).map(Answer::Moved);
        is_owner.then_some(Answer::Holder(holder)).or_else(moved)
    }
}

/// A command about a [`Redirect`]. Each can be repeated, and yields the name's new [`NameHolder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectStep {
    /// In the home shard: stores the redirect, unless the name is taken.
    Set,
    /// In the home shard: removes the redirect, if it still leads to this clone.
    Remove,
    /// In the clone's shard: makes the name visible, if it is still pending.
    Confirm,
    /// In the clone's shard: deletes a pending clone, or cancels a pending rename.
    Discard,
}

impl RedirectStep {
    /// Whether the home shard applies this step. The clone's shard applies the others.
    #[must_use]
    pub const fn is_for_home_shard(self) -> bool {
        matches!(self, Self::Set | Self::Remove)
    }

    /// The shard that applies this step.
    #[must_use]
    pub const fn side(self) -> Side {
        if self.is_for_home_shard() { Side::Home } else { Side::Volume }
    }
}
