//! Admits the commands that can grow a project. docs/internals/QUOTAS.md explains the steps.
//!
//! **Invariant.** Other leaders see a growth from before its check until it is applied, or until
//! the term of its check has ended. So of two concurrent commands, at least one counts the other.

mod locks;
mod survey;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nbd_front::{GroupStopped, RunError};
use nbd_model::quota::{Amount, Excess, Quota, project_of, projects_of};
use nbd_model::{Command, Outcome, Rejection, ShardId, Term, VolumeId, decode_all};
use nbd_service::tasks;
use tokio::time::sleep;

pub(super) use self::locks::Locks;
use self::locks::{Held, Key};
pub use self::survey::{OtherShards, ProjectPart};
use super::HostedShard;
use crate::disk::space::fence::CountsHeld;

/// About the time in which another shard commits its command.
const CONTENTION_PAUSE: Duration = Duration::from_millis(10);

/// NBD clients do not repeat an attach, so it must outlast an election in another shard.
const ATTACH_ATTEMPTS: usize = 4;

/// Why a command was not proposed.
#[derive(Debug)]
pub enum NotAdmitted {
    OverQuota {
        project: String,
        excess: Excess,
    },
    /// `shard` does not say what the project has there.
    Unchecked {
        project: String,
        shard: ShardId,
    },
    Leader(RunError),
}

impl From<RunError> for NotAdmitted {
    fn from(error: RunError) -> Self {
        Self::Leader(error)
    }
}

/// A command that the quotas allow. Dropping it frees its part of them.
#[derive(Debug)]
pub struct Admitted<'a> {
    shard: &'a HostedShard,
    command: Bytes,
    /// Set if the command would change nothing. It is then not proposed.
    outcome: Option<Outcome>,
    /// The term of the check. Another leader knows nothing of the locks.
    term: Option<Term>,
    locks: Vec<Held>,
}

impl<'a> Admitted<'a> {
    pub(super) const fn unchecked(shard: &'a HostedShard, command: Bytes) -> Self {
        Self { shard, command, outcome: None, term: None, locks: Vec::new() }
    }

    /// Proposes the command. Dropping the future is safe, but the command may still take effect.
    pub async fn run(self) -> Result<Outcome, RunError> {
        self.propose(None).await
    }

    /// As [`HostedShard::run_snapshot_command`].
    pub async fn run_with_snapshots(self, volumes: &[VolumeId]) -> Result<Outcome, RunError> {
        let counts = self.shard.admit_snapshot(volumes).await?;
        self.propose(Some(counts)).await
    }

    pub(super) async fn propose(self, counts: Option<CountsHeld>) -> Result<Outcome, RunError> {
        let Self { shard, command, outcome, term, locks } = self;
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
        if locks.is_empty() && counts.is_none() {
            return shard.group.run_in(term, command).await;
        }
        let group = shard.group.clone();
        // The locks and the counts must wait for the outcome, even if the caller does not.
        let proposal = tasks::spawn(async move {
            let _held = (locks, counts);
            group.run_in(term, command).await
        });
        proposal.await.map_err(|_| GroupStopped)?
    }
}

/// The volume whose size or name a command reads or changes, and the name that it gives.
fn subjects<'a>(command: &Command<'a>) -> (Option<VolumeId>, Option<&'a str>) {
    match command {
        Command::CreateVolume { body, .. } | Command::CreateFilledVolume { body, .. } => {
            (None, Some(body.name))
        }
        Command::CloneVolume { source, body, .. } => (Some(*source), Some(body.name)),
        Command::NameVolume(naming) => (Some(naming.volume.id), Some(naming.name)),
        Command::ResizeVolume(resize) => (Some(resize.volume), None),
        Command::RollbackVolume(rollback) => (Some(rollback.volume), None),
        // It chooses the snapshot whose size the clone of a standby gets.
        Command::BeginFill(begin) => (Some(begin.volume), None),
        Command::EndFill(end) => (Some(end.volume), None),
        _ => (None, None),
    }
}

impl HostedShard {
    /// Checks a command against the quotas. Only the growth of a project with a quota needs other
    /// shards. Waits for other commands without a timeout, so take no other lock before this call.
    pub async fn admit(&self, command: Bytes) -> Result<Admitted<'_>, NotAdmitted> {
        let mut admitted = Admitted::unchecked(self, command.clone());
        let Some(map) = self.hosting.settings.live.map().filter(|map| !map.quotas.is_empty())
        else {
            return Ok(admitted);
        };
        let Some(parsed) = decode_all(&command).next().and_then(|it| it.ok()?.parse(&command))
        else {
            return Ok(admitted);
        };
        let quota_of = |project: &str| Some((project.to_owned(), *map.quotas.get(project)?));
        let (volume, name) = subjects(&parsed);
        // The order of the names is the order of the locks.
        let mut quotas = BTreeMap::from_iter(name.and_then(project_of).and_then(quota_of));
        if quotas.is_empty() && (name.is_some() || volume.is_none()) {
            return Ok(admitted);
        }

        let (locks, reader) = (&self.hosting.quota_locks, self.group.reader());
        if let Some(id) = volume {
            admitted.locks.push(locks.lock(Key::Volume(id)).await);
        }
        admitted.term = Some(self.group.status().term);
        self.group.barrier().await?;
        if let Some(changed) =
            volume.filter(|_| name.is_none()).and_then(|id| reader.stored_volume(id))
        {
            quotas.extend(projects_of(&changed).filter_map(quota_of));
        }
        for (project, quota) in quotas {
            let lock = locks.lock(Key::Project(self.group.shard(), project.clone())).await;
            match reader.growth(&parsed) {
                Ok(Amount::ZERO) => {}
                Ok(growth) => self.reserve_growth(&lock, project, quota, growth).await?,
                Err(outcome) => admitted.outcome = Some(outcome),
            }
            admitted.locks.push(lock);
        }
        Ok(admitted)
    }

    /// Returns once `growth` is pending, and fits together with that of all other shards.
    async fn reserve_growth(
        &self,
        lock: &Held,
        project: String,
        quota: Quota,
        growth: Amount,
    ) -> Result<(), NotAdmitted> {
        let mut is_pending = true;
        loop {
            lock.set_pending(if is_pending { growth } else { Amount::ZERO });
            let parts = self.survey(&project).await?;
            let applied: Amount = parts.values().map(|part| part.applied).sum();
            if let Err(excess) = quota.check(applied, growth) {
                return Err(NotAdmitted::OverQuota { project, excess });
            }
            let pending: Amount = parts.values().map(|part| part.pending).sum();
            let fits = quota.check(applied + pending, growth).is_ok();
            if fits && is_pending {
                return Ok(());
            }
            // The lowest shard goes first. Otherwise all could wait for each other.
            is_pending = fits
                || parts.range(..self.group.shard()).all(|(_, part)| part.pending == Amount::ZERO);
            sleep(CONTENTION_PAUSE).await;
        }
    }

    /// A refusal is an outcome, because front ends retry after an error.
    pub(super) async fn create_for_attach(&self, command: Bytes) -> Result<Outcome, RunError> {
        for _ in 0..ATTACH_ATTEMPTS {
            match self.admit(command.clone()).await {
                Ok(admitted) => return admitted.run().await,
                Err(NotAdmitted::OverQuota { .. }) => {
                    return Ok(Outcome::Rejected(Rejection::OverQuota));
                }
                Err(NotAdmitted::Unchecked { .. }) => {}
                Err(NotAdmitted::Leader(error)) => return Err(error),
            }
        }
        Ok(Outcome::Rejected(Rejection::QuotaUnchecked))
    }
}
