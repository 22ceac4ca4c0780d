//! Begins and ends the fill of a volume. Meanwhile the shard admits only the writer of the copy.
//!
//! A call returns `None` if the cluster is below format level 7. The copy then marks the volume in
//! a way that only other copies respect: by a label, a description or a
//! [claim](crate::without_fill::claim).

use std::time::Instant;

use nbd_api::command::Command;
use nbd_api::{BeginFill, EndFill, Fill, FillKind, ProblemType, Snapshot, UpdateVolume, Volume};
use nbd_api_client::{Reply, requests};
use nbd_proto::limits::STRING_BYTES_MAX;

use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound};
use crate::human;
use crate::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, ManagedCluster};
use crate::snapshots::unique_name;
use crate::standby::{branch, content_time};
use crate::writer::{Writer, has_lost_right};

/// The bytes that `@single:ID,resume` adds to the name of a volume.
const SUFFIX_BYTES: usize = 47;

/// What a copy does if the writer of an earlier one is still attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rival {
    Yield,
    Replace,
}

/// Whether a copy of this kind and source has begun `volume`.
pub(super) fn is_begun(volume: &Volume, kind: FillKind, source: &str) -> bool {
    volume.fill.as_ref().is_some_and(|fill| fill.kind == kind && fill.source == source)
}

/// Whether a restore or a copied clone has set this description for the time of its work.
pub fn says_unfinished(description: &str) -> bool {
    crate::without_fill::marked_by(description).is_some()
}

/// The kind of the copy whose fill keeps clients out of `volume`.
pub(super) fn unfinished_by(volume: &Volume) -> Option<FillKind> {
    volume.fill.as_ref().map(|fill| fill.kind).filter(|kind| *kind != FillKind::Standby)
}

pub(super) fn not_finished(kind: FillKind, volume: &str) -> Failure {
    let (article, what) = (if kind == FillKind::Import { "an" } else { "a" }, kind.as_str());
    let message = format!("{article} {what} into {} has not finished", human::name(volume));
    Failure::new(Conflict, message).hint(format!("finish the {what} first"))
}

/// Tells the user that `failure` leaves the volume closed to clients.
fn stays_unfinished(failure: Failure, volume: &str) -> Failure {
    let release = Command::new("volume release", &[volume]).line(None);
    failure.note(format!(
        "{} stays unfinished, and admits no client: repeat the command, or accept its present \
         content with `{release}`",
        human::name(volume)
    ))
}

impl ManagedCluster {
    /// The snapshot that a copy must read in place of a volume with this fill: the last complete
    /// round of a standby. Fails if there is none, or if the volume is unfinished.
    pub(super) async fn whole_content(
        &self,
        volume: &str,
        fill: Option<&Fill>,
    ) -> Result<Option<Snapshot>, Failure> {
        let Some(fill) = fill else { return Ok(None) };
        if fill.kind != FillKind::Standby {
            return Err(not_finished(fill.kind, volume));
        }
        // A round may have completed since the fill was read.
        let snapshots = self.snapshots(volume).await?;
        let round = snapshots.into_iter().rfind(|snapshot| {
            let is_as_new = fill.snapshot.as_ref().is_some_and(|id| snapshot.id >= *id);
            is_as_new && content_time(snapshot).is_some()
        });
        round.map(Some).ok_or_else(|| {
            let message = format!("the standby {} has no complete round", human::name(volume));
            Failure::new(Conflict, message).hint("let `nbdctl mirror` finish a round")
        })
    }

    /// Creates a volume with a fill. The `key` of an earlier run gets that run's volume.
    pub(super) async fn create_filled(
        &self,
        name: &str,
        begin: &BeginFill,
        key: Option<&str>,
    ) -> Result<Option<Volume>, Failure> {
        self.request_fill(name, begin, Some(key.unwrap_or(&unique_name("nbdctl")))).await
    }

    /// Gives `volume` to the writer of `begin`, and attaches that writer. Fails with a conflict if
    /// the volume has clients, or if its fill has changed since the caller has seen it.
    pub(super) async fn fill(
        &self,
        volume: &Volume,
        begin: BeginFill,
        rival: Rival,
    ) -> Result<Option<Writer<'_>>, Failure> {
        let writer_of = |volume: &Volume| volume.fill.as_ref().map(|fill| fill.writer.clone());
        let (replaces, started_at) = (writer_of(volume), Instant::now());
        let begin = BeginFill { replaces, ..begin };
        let taken = || {
            let name = human::name(&volume.name);
            Failure::new(Conflict, format!("another copy is the only writer of {name}"))
                .hint("the command may still run elsewhere; see `nbdctl session list`")
        };
        let filled = loop {
            let now = self.same_branch(volume).await?;
            if writer_of(&now.volume) != begin.replaces {
                return Err(taken());
            }
            let has_rival = begin.replaces.is_some() && now.attached.is_some_and(|it| it > 0);
            let attempt = match has_rival && rival == Rival::Yield {
                true => Err(taken()),
                false => self.begin_fill(volume, begin.clone()).await,
            };
            match attempt {
                // A client or a killed run may be about to leave.
                Err(it) if it.kind() == Conflict && started_at.elapsed() < DETACH_TIMEOUT => {}
                attempt => break attempt?,
            }
            tokio::time::sleep(DETACH_INTERVAL).await;
        };
        let Some(filled) = filled else { return Ok(None) };
        let attached = self.attach_filler(filled.clone(), &begin.writer).await;
        if attached.is_err() && volume.fill.is_none() {
            self.give_back(&filled, &begin.writer).await;
        }
        attached.map(Some)
    }

    /// Sends `begin` for an existing volume.
    pub(super) async fn begin_fill(
        &self,
        volume: &Volume,
        begin: BeginFill,
    ) -> Result<Option<Volume>, Failure> {
        let begin = BeginFill { branch: Some(branch(volume).to_owned()), ..begin };
        let filled = self.request_fill(&volume.name, &begin, None).await?;
        if filled.is_none() && volume.fill.is_some() {
            let message = format!("{} or its snapshot was deleted", human::name(&volume.name));
            return Err(Failure::new(Conflict, message));
        }
        Ok(filled)
    }

    /// Attaches the writer of a fill. That also proves that the NBD server is of the same cluster.
    pub(super) async fn attach_filler(
        &self,
        volume: Volume,
        id: &str,
    ) -> Result<Writer<'_>, Failure> {
        let failure = match Writer::resume(self, volume.clone(), id).await {
            Err(failure) if failure.kind() == NotFound || has_lost_right(&failure) => failure,
            attached => return attached,
        };
        let now = self.details(&volume.name).await?.and_then(|now| now.volume.fill);
        Err(if now.is_some_and(|fill| fill.writer == id) { self.mismatch() } else { failure })
    }

    /// Ends the fill of a volume that had none before, and to which nothing was written. A failure
    /// only causes a warning, because the caller has one of its own.
    pub(super) async fn give_back(&self, filled: &Volume, writer: &str) {
        let end = EndFill { writer: writer.to_owned(), force: true, snapshot: None };
        if let Err(failure) = self.send(requests::end_fill(&filled.name, &end)).await {
            let failure = stays_unfinished(failure.without_notes(), &filled.name);
            return self.progress.warn(&format!("warning: {failure}"));
        }
        let Some(id) = filled.fill.as_ref().and_then(|fill| fill.snapshot.as_ref()) else { return };
        let snapshots = self.snapshots(&filled.name).await.unwrap_or_default();
        if let Some(needless) = snapshots.iter().find(|snapshot| snapshot.id == *id) {
            self.discard(needless, false).await;
        }
    }

    async fn request_fill(
        &self,
        name: &str,
        begin: &BeginFill,
        key: Option<&str>,
    ) -> Result<Option<Volume>, Failure> {
        // NBD could not carry the name under which the writer attaches.
        if name.len() + SUFFIX_BYTES > STRING_BYTES_MAX {
            return Ok(None);
        }
        let request = requests::begin_fill(name, begin, key);
        self.retry(self.options.retry_for, || async {
            match self.api.value(&request).await {
                Ok(volume) => Ok(Some(volume)),
                Err(error) if error.problem_type() == Some(ProblemType::UpgradeRequired) => {
                    Ok(None)
                }
                // The control API of an earlier release lacks the route.
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(self.api.failure(&error, request.url().subject())),
            }
        })
        .await
    }
}

impl Writer<'_> {
    /// Adds a note to the failure of a copy, unless another command has taken or opened its volume.
    pub(super) async fn explain(&self, failure: Failure) -> Failure {
        let now = self.cluster.ask(requests::volume(&self.volume.name).once()).await;
        let is_closed = match now {
            Ok(now) => now.fill.is_some_and(|fill| fill.writer == self.id),
            Err(unknown) => unknown.kind() != NotFound,
        };
        if is_closed { stays_unfinished(failure, &self.volume.name) } else { failure }
    }

    /// Removes the description of an abandoned restore or copy, whose data this writer has
    /// replaced. Backups and mirrors would otherwise refuse the volume for good.
    pub(super) async fn clear_unfinished_description(&self) -> Result<(), Failure> {
        if says_unfinished(&self.volume.description) {
            self.confirm().await?;
            let update =
                UpdateVolume { description: Some(String::new()), ..UpdateVolume::default() };
            self.cluster.update(&self.volume.name, update).await?;
        }
        Ok(())
    }

    /// Opens the volume to clients. With `snapshot`, the volume gets that content in the same step.
    pub(super) async fn end_fill(&self, snapshot: Option<&str>) -> Result<Reply<Volume>, Failure> {
        let snapshot = snapshot.map(str::to_owned);
        let end = EndFill { writer: self.id.clone(), force: false, snapshot };
        self.cluster.send(requests::end_fill(&self.volume.name, &end)).await
    }
}
