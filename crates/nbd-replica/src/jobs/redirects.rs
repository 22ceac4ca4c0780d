//! The leader's task that cleans up after a process that stopped while it created or deleted a
//! clone. It concerns only volumes whose names belong to another shard. After a split or a rename,
//! any volume can be such a "clone".
//!
//! Each round checks one page of the shard's volumes, and one page of its redirects. A shard
//! without such clones and redirects calls no other shard. [`protocol`] has the decisions, and
//! [`leaders`] makes the calls. [`lost_name`] renames a clone whose name has another volume.

mod leaders;
mod lost_name;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use nbd_model::redirect::Side;
use nbd_model::redirect::protocol::{self, CloneState, Settlement, Shards as _};
use nbd_model::{FormatLevel, NameHolder, Redirect, ShardId, VolumeId};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::KnownCluster;
use nbd_rpc::redirect::NAMES_MAX;
use nbd_store::ShardReader;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use self::leaders::{CallFailed, Leaders};
use crate::history::History;

/// The pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// How long a pending clone may wait for its redirect. A slower creator gets an error.
const PENDING_MAX: Duration = Duration::from_secs(10);

/// The pause between attempts to rename a clone that is in use. Each one takes a log entry.
const RENAME_PAUSE: Duration = Duration::from_secs(5);

/// Checks the clones and redirects of one shard while this node leads it.
#[derive(Debug)]
pub(crate) struct RedirectKeeper {
    shard: HostedShard,
    history: History,
    leaders: Leaders,
    /// The next page of volumes starts after this id.
    last_volume: VolumeId,
    /// The next page of redirects starts after this name.
    last_name: Arc<str>,
    /// Each pending name by its id, and when this task first saw it.
    pending_since: HashMap<VolumeId, (Arc<str>, Instant)>,
    /// The clones that have lost their name, and the last attempt to give them another.
    nameless: HashMap<VolumeId, (Arc<str>, Instant)>,
}

impl RedirectKeeper {
    pub(crate) fn new(
        shard: HostedShard,
        history: History,
        cluster: KnownCluster,
        addresses: Addresses,
    ) -> Self {
        Self {
            leaders: Leaders::new(shard.clone(), cluster, addresses),
            shard,
            history,
            last_volume: VolumeId(0),
            last_name: Arc::default(),
            pending_since: HashMap::new(),
            nameless: HashMap::new(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            sleep(ROUND_PAUSE).await;
            let leads = self.shard.group.route().borrow().serving;
            if leads && self.may_have_work() {
                self.round().await;
            } else {
                self.pending_since.clear();
            }
        }
    }

    fn may_have_work(&self) -> bool {
        let reader = self.reader();
        let is_alone =
            self.shard.hosting.settings.shard_count.get() == 1 && reader.lineage().is_empty();
        !is_alone && reader.format_level() >= FormatLevel::SNAPSHOTS && !self.shard.lacks_split()
    }

    fn reader(&self) -> &ShardReader {
        self.shard.group.reader()
    }

    async fn round(&mut self) {
        let (shard, reader) = (self.shard.group.shard(), self.shard.group.reader());
        self.pending_since
            .retain(|id, (name, _)| reader.name_holder(name) == NameHolder::Pending(*id));
        self.nameless.retain(|id, (name, _)| reader.name_holder(name) == NameHolder::Volume(*id));
        for (other, clones) in self.next_clones() {
            // During its rename, a volume has two names.
            for clones in clones.chunks(NAMES_MAX) {
                if let Err(error) = self.settle(other, clones.to_vec()).await {
                    debug!(%shard, %other, %error, "cannot check the names of clones");
                }
            }
        }
        for (other, redirects) in self.next_redirects() {
            match protocol::release_all(&self.leaders, other, &redirects).await {
                Ok(0) => {}
                Ok(count) => {
                    info!(%shard, %other, count, "removed the redirects of deleted clones")
                }
                Err(error) => debug!(%shard, %other, %error, "cannot check redirects"),
            }
        }
    }

    /// The volumes on the next page whose names belong to other shards, by that shard.
    fn next_clones(&mut self) -> BTreeMap<ShardId, Vec<Redirect>> {
        let (mut page, next) = self.reader().names_after(self.last_volume, NAMES_MAX);
        self.last_volume = next;
        let own = self.reader().lineage().hashes(self.shard.group.shard());
        page.retain(|volume| !own.contains(&volume.name, self.shard.hosting.settings.shard_count));
        by_shard(page, |volume| self.leaders.home_of(&volume.name))
    }

    /// The next page of redirects, by the shard to which they lead.
    fn next_redirects(&mut self) -> BTreeMap<ShardId, Vec<Redirect>> {
        let page = self.reader().redirects_after(&self.last_name, NAMES_MAX);
        self.last_name = page.get(NAMES_MAX - 1).map(|last| last.name.clone()).unwrap_or_default();
        by_shard(page, |redirect| redirect.shard)
    }

    /// Compares clones with what their home shard knows.
    async fn settle(&mut self, home: ShardId, clones: Vec<Redirect>) -> Result<(), CallFailed> {
        let with_state = |clone| Some((self.state_of(&clone)?, clone));
        let (states, clones): (Vec<_>, Vec<_>) = clones.into_iter().filter_map(with_state).unzip();
        let holders = protocol::holders(&self.leaders, home, Side::Home, &clones).await?;
        for ((clone, state), at_home) in clones.iter().zip(states).zip(holders) {
            let (volume, name) = (clone.volume.0, &*clone.name);
            match protocol::settle(&self.leaders, clone, state, at_home).await? {
                Settlement::Completed => info!(volume, name, "gave a clone its name"),
                Settlement::Discarded => info!(volume, name, "discarded an unfinished clone"),
                Settlement::NameLost => self.replace_name(clone).await?,
                Settlement::Unchanged => {}
            }
        }
        Ok(())
    }

    async fn replace_name(&mut self, clone: &Redirect) -> Result<(), CallFailed> {
        let last = self.nameless.get(&clone.volume).map(|(_, at)| at.elapsed());
        if last.is_some_and(|elapsed| elapsed < RENAME_PAUSE) {
            return Ok(());
        }
        self.nameless.insert(clone.volume, (Arc::clone(&clone.name), Instant::now()));
        if !lost_name::replace(&self.shard, &self.history, &self.leaders, clone).await?
            && last.is_none()
        {
            lost_name::report_wait(&self.shard, &self.history, clone);
        }
        Ok(())
    }

    /// Returns `None` if the clone is gone.
    fn state_of(&mut self, clone: &Redirect) -> Option<CloneState> {
        match self.reader().name_holder(&clone.name) {
            NameHolder::Volume(id) if id == clone.volume => Some(CloneState::Confirmed),
            NameHolder::Pending(id) if id == clone.volume => {
                let first = || (Arc::clone(&clone.name), Instant::now());
                let (_, since) = self.pending_since.entry(id).or_insert_with(first);
                let is_overdue = since.elapsed() >= PENDING_MAX;
                Some(if is_overdue { CloneState::Overdue } else { CloneState::Pending })
            }
            _ => None,
        }
    }
}

fn by_shard(
    redirects: Vec<Redirect>,
    shard_of: impl Fn(&Redirect) -> ShardId,
) -> BTreeMap<ShardId, Vec<Redirect>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for redirect in redirects {
        groups.entry(shard_of(&redirect)).or_default().push(redirect);
    }
    groups
}
