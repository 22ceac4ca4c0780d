//! Finds the source and its standby, and decides whether a round may run between them.

use std::sync::atomic::{AtomicBool, Ordering};

use nbd_api::command::Command;
use nbd_api::{
    BeginFill, CreateVolume, FillKind, STANDBY_OF_LABEL, Timestamp, Volume, VolumeDetails,
};
use nbd_api_client::requests;
use nbd_model::limits::CHAIN_BRANCHES_MAX;

use super::site::Site;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound, Unavailable};
use crate::managed::ManagedCluster;
use crate::state::VolumeState;
use crate::{fill, human, standby, writer};

/// A volume and the two clusters of its mirror.
#[derive(Debug)]
pub struct Mirror<'a> {
    pub name: &'a str,
    pub from: ManagedCluster,
    pub to: ManagedCluster,
    /// Whether a volume that is no standby may be replaced. The first opened round clears this.
    pub may_overwrite: &'a AtomicBool,
    /// Limits `may_overwrite`.
    pub overwrite: Overwrite<'a>,
    /// Replaces the usual hints if the standby's cluster fails. They are about another cluster.
    pub standby_hint: String,
}

/// Which volume a mirror may replace. A service repeats its flags after a promotion.
#[derive(Debug, Clone, Copy)]
pub enum Overwrite<'a> {
    Any,
    /// Any volume that cannot be a promoted standby.
    NeverPromoted,
    /// Only the volume with this branch. Each promotion changes the branch.
    Branch(&'a str),
}

impl Overwrite<'_> {
    fn covers(self, volume: &Volume) -> bool {
        match self {
            Self::Any => true,
            Self::NeverPromoted => volume.branch.is_none() || standby::source_of(volume).is_some(),
            Self::Branch(branch) => branch == standby::branch(volume),
        }
    }
}

/// The two volumes of a round.
pub(super) struct Pair<'a> {
    pub(super) source: Site<'a>,
    pub(super) standby: Site<'a>,
    /// Identifies the source in the label of the standby.
    pub(super) identity: String,
}

/// Why a round has not completed.
#[derive(Debug)]
pub enum RoundError {
    /// The user must decide how to go on.
    Refused(Failure),
    /// A later round may succeed.
    Failed(Failure),
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Mirror<'_> {
    /// Finds both volumes, and creates a missing standby.
    pub(super) async fn pair(&self) -> Result<Pair<'_>, RoundError> {
        // The standby comes first, so that a promotion ends the mirror while the source is down.
        let found = look_up(&self.to, self.name).await;
        let (to_id, existing) = found.map_err(|failure| self.blame_standby(failure))?;
        if let Some(details) = &existing {
            self.check_standby(&details.volume, None)?;
            self.check_ancestors(details)?;
        }
        let (from_id, source) = look_up(&self.from, self.name).await?;
        if from_id == to_id {
            let failure = Failure::invalid(format!("both clusters have the ID {to_id}"));
            return Err(RoundError::Refused(failure.hint("--to must name another cluster")));
        }
        let source = source.map(|details| details.volume).ok_or_else(|| {
            let message = format!("there is no volume {:?}", self.name);
            RoundError::Refused(Failure::new(NotFound, message))
        })?;
        check_source(&source)?;
        // A rebuilt cluster repeats the ids of volumes, and may have been given its old ID.
        let created = source.created.map_or(0, Timestamp::as_millisecond);
        let identity = format!("{from_id}-{}-{created}", source.id);
        let standby = match existing {
            Some(details) => details.volume,
            None => self.create_standby(&source, &identity).await?,
        };
        self.check_standby(&standby, Some(&identity))?;
        // A writer would disturb a volume of this name if the NBD address led to another cluster.
        // The writer of a fill only resumes, so it cannot.
        if standby.fill.is_none()
            && let Err(failure) = self.to.attach_to_read(&standby).await
        {
            // A promotion ends the session, which then seems to be in another cluster.
            if let Ok(Some(now)) = self.to.details(self.name).await {
                self.check_standby(&now.volume, None)?;
            }
            return Err(self.blame_standby(failure).into());
        }
        Ok(Pair {
            source: Site { cluster: &self.from, volume: source, peer: to_id },
            standby: Site { cluster: &self.to, volume: standby, peer: from_id },
            identity,
        })
    }

    /// Refuses a volume that is no standby, or that of another source than `identity`.
    pub(super) fn check_standby(
        &self,
        volume: &Volume,
        identity: Option<&str>,
    ) -> Result<(), RoundError> {
        if !self.overwrite.covers(volume) {
            self.may_overwrite.store(false, Ordering::Relaxed);
        }
        let what = match standby::source_of(volume) {
            _ if self.may_overwrite() => return Ok(()),
            None => "is no standby: it was promoted, or never was one",
            Some(source) if identity.is_none_or(|it| it == source) => return Ok(()),
            Some(_) => "is the standby of another volume: the source may have been recreated",
        };
        Err(RoundError::Refused(self.conflict(what).hint(overwrite_hint(volume))))
    }

    /// Refuses a volume that no rollback could promote. Each earlier promotion adds an ancestor.
    fn check_ancestors(&self, standby: &VolumeDetails) -> Result<(), RoundError> {
        let ancestors = standby.parent.as_ref().and_then(|it| it.ancestors).unwrap_or(0);
        if (ancestors as usize) < CHAIN_BRANCHES_MAX - 1 {
            return Ok(());
        }
        let flatten = Command::new("volume flatten", &[self.name]).line(None);
        let failure =
            self.conflict(&format!("has {ancestors} ancestors, too many for a promotion"));
        Err(RoundError::Refused(failure.hint(format!("run `{flatten}` in that cluster first"))))
    }

    /// A conflict whose message begins with the standby.
    pub(super) fn conflict(&self, what: &str) -> Failure {
        let server = self.to.api.server();
        Failure::new(Conflict, format!("{} at {server} {what}", human::name(self.name)))
    }

    /// Copies no labels, because they can grant access to the projects of the other cluster.
    async fn create_standby(&self, source: &Volume, identity: &str) -> Result<Volume, Failure> {
        let request = CreateVolume {
            size: Some(source.size),
            description: source.description.clone(),
            labels: [(STANDBY_OF_LABEL.to_owned(), standby::label(identity, None))].into(),
            ..CreateVolume::named(&source.name)
        };
        let CreateVolume { size, description, labels, .. } = request.clone();
        let begin = BeginFill::new(FillKind::Standby, &writer::new_id(), identity);
        let begin = BeginFill { size, description: Some(description), labels, ..begin };
        match self.to.create_filled(self.name, &begin, None).await? {
            Some(standby) => Ok(standby),
            None => self.to.ask(requests::create_volume(&request, None)).await,
        }
    }

    pub(super) fn may_overwrite(&self) -> bool {
        self.may_overwrite.load(Ordering::Relaxed)
    }

    fn blame_standby(&self, failure: Failure) -> Failure {
        failure.without_notes().hint(&self.standby_hint)
    }
}

pub(super) fn overwrite_hint(volume: &Volume) -> String {
    let state = standby::branch(volume);
    format!("--overwrite={state} keeps its content in a snapshot, and then replaces it")
}

/// Refuses a source whose content must not replace a good copy.
pub(super) fn check_source(volume: &Volume) -> Result<(), RoundError> {
    // The CSI driver empties such a volume, and keeps it only for its snapshots.
    if volume.is_deleted_claim() {
        let message = format!("the claim of volume {:?} was deleted", volume.name);
        return Err(RoundError::Refused(Failure::new(NotFound, message)));
    }
    match VolumeState::of(volume) {
        VolumeState::Whole => return Ok(()),
        VolumeState::Unfinished(kind) => return Err(fill::not_finished(kind, &volume.name).into()),
        VolumeState::Standby => {}
    }
    let message = format!("the source {} is itself a standby", human::name(&volume.name));
    let promote = Command::new("volume promote", &[&volume.name]).line(None);
    let hint = format!("mirror the original volume, or run `{promote}` first");
    Err(RoundError::Refused(Failure::new(Conflict, message).hint(hint)))
}

/// The ID of a cluster, and its volume with this name.
async fn look_up(
    cluster: &ManagedCluster,
    name: &str,
) -> Result<(String, Option<VolumeDetails>), Failure> {
    let volume = cluster.details(name).await?;
    let id = cluster.retry(cluster.options.retry_for, || async {
        cluster.api.ask(&requests::cluster()).await?.id.ok_or_else(|| {
            let message = format!("the cluster at {} reports no ID", cluster.api.server());
            Failure::new(Unavailable, message).hint("`nbdctl cluster upgrade` gives it one")
        })
    });
    Ok((id.await?, volume))
}
