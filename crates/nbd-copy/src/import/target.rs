//! Creates or attaches the volume of an import, and keeps others out of it.
//!
//! With a fill, the cluster does that. Otherwise a [`Claim`] keeps at least other imports out.

use std::sync::Arc;

use anyhow::{Result, bail};
use nbd_api::{BeginFill, CreateVolume, FillKind, Volume, VolumeDetails};
use nbd_api_client::requests;
use xxhash_rust::xxh3::xxh3_128;

use super::Options;
use crate::endpoint::Endpoint;
use crate::engine::CopyState;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotAllowed, NotFound};
use crate::file::Identity;
use crate::fill::{self, Rival};
use crate::managed::ManagedCluster;
use crate::remote::Remote;
use crate::volume_ref::{self, VolumeRef};
use crate::without_fill::claim::{self, Claim};
use crate::writer::{self, Writer};
use crate::{CopyOptions, human, resume, shown_name, standby};

/// The attached volume of an import.
pub(super) struct Target<'a> {
    options: &'a Options,
    cluster: &'a ManagedCluster,
    pub(super) endpoint: Endpoint,
    /// The id of the volume, if a control API has reported it.
    pub(super) volume_id: Option<String>,
    /// Identifies this import in the fill or the claim.
    pub(super) token: String,
    /// The token of the interrupted run.
    previous: Option<String>,
    writer: Option<Writer<'a>>,
    /// Whether the volume had neither a fill, nor was created for this run.
    was_whole: bool,
}

/// What an import knows before it attaches.
pub(super) struct Image<'a> {
    /// 0 if it is unknown.
    pub(super) size: u64,
    /// A stream has none, so an existing volume cannot be matched to an earlier run.
    pub(super) identity: Option<&'a Identity>,
    /// The token of the interrupted run.
    pub(super) previous: Option<String>,
}

impl<'a> Target<'a> {
    /// `known` is the volume, if a control API has reported it.
    pub(super) async fn open(
        options: &'a Options,
        image: Image<'_>,
        mut known: Option<VolumeRef>,
        cluster: &'a ManagedCluster,
    ) -> Result<Self> {
        let (mut token, id) = (claim::new_token(), writer::new_id());
        let (mut filler, mut was_whole) = (None, false);
        if options.create {
            let volume =
                create(options, &image, BeginFill::new(FillKind::Import, &id, &token), cluster);
            let volume = volume.await?;
            known = Some(cluster.reference(&volume));
            if volume.fill.as_ref().is_some_and(|fill| fill.writer == id) {
                filler = Some(cluster.attach_filler(volume, &id).await);
            }
        }
        let config = cluster.options.remote_config(&options.volume, known.clone());
        config.check_cluster().await?;
        if let (None, Some(known), false) = (&filler, &known, options.allow_clients) {
            let now = cluster.ask(requests::volume_details(known.name())).await?;
            require_fit(options, image.size, now.volume.size)?;
            let is_ours = |it: &&String| fill::is_begun(&now.volume, FillKind::Import, it);
            match image.previous.as_ref().filter(is_ours) {
                Some(previous) => token.clone_from(previous),
                None => refuse_other_copy(options, &now)?,
            }
            was_whole = now.volume.fill.is_none();
            if was_whole && !options.overwrite {
                require_empty(options, &now.volume, image.previous.as_deref(), cluster).await?;
            }
            let begin = BeginFill::new(FillKind::Import, &id, &token);
            filler = hold(options, &now.volume, begin, cluster).await.transpose();
        }
        let writer = filler.transpose()?;
        let endpoint = match &writer {
            Some(writer) => writer.endpoint.clone(),
            None => {
                let remote = Remote::open(config, Arc::clone(&cluster.progress)).await?;
                if remote.is_read_only() {
                    bail!("volume {} is read-only", shown_name(&options.volume));
                }
                require_fit(options, image.size, remote.size())?;
                Endpoint::Remote(Arc::new(remote))
            }
        };
        let (volume_id, previous) = (known.map(|known| known.id().to_owned()), image.previous);
        Ok(Self { options, cluster, endpoint, volume_id, token, previous, writer, was_whole })
    }

    /// Whether the fill proves that only the interrupted run has written to the volume since.
    pub(super) fn is_continued(&self) -> bool {
        self.previous.as_ref() == Some(&self.token)
    }

    /// Passes on the result of a step before the first write. A failure frees the volume again.
    pub(super) async fn before_copy<T>(&self, result: Result<T>) -> Result<T> {
        if let (Err(_), Some(writer), true) = (&result, &self.writer, self.was_whole) {
            self.cluster.give_back(&writer.volume, &writer.id).await;
        }
        result
    }

    /// Unless `may_overwrite` is set, the volume must be empty. A fill needs no claim.
    pub(super) async fn claim(&self, may_overwrite: bool) -> Result<Option<Claim>> {
        let (name, previous) = (&shown_name(&self.options.volume), self.previous.as_deref());
        if self.writer.is_none() {
            let claim = resume::claim(&self.endpoint, name, &self.token, previous, may_overwrite);
            return claim.await.map(Some);
        }
        if !may_overwrite {
            resume::ensure_empty(&self.endpoint, name, previous).await?;
        }
        Ok(None)
    }

    /// Creates the state of the copy. The end of the volume holds a claim, so it is written last.
    pub(super) fn copy_state(&self) -> Result<Arc<CopyState>> {
        let ManagedCluster { progress, options, .. } = self.cluster;
        let copy_state =
            CopyState::new(self.endpoint.clone(), Arc::clone(progress), options.verify);
        Ok(Arc::new(match self.writer {
            Some(_) => copy_state,
            None => copy_state.hold_back(claim::offset(self.endpoint.size()))?,
        }))
    }

    /// Takes the result of the copy, and opens the volume to clients if it has succeeded.
    pub(super) async fn finish<T>(&self, copied: Result<T>) -> Result<T> {
        let ended = async {
            let value = copied?;
            if let Endpoint::Remote(remote) = &self.endpoint {
                // The volume may have been replaced by another meanwhile.
                remote.confirm().await?;
            }
            if let Some(writer) = &self.writer {
                writer.clear_unfinished_description().await?;
                writer.end_fill(None).await?;
            }
            anyhow::Ok(value)
        };
        let (writer, failure) = match (&self.writer, ended.await) {
            (Some(writer), Err(error)) => (writer, Failure::from(error)),
            (_, ended) => return ended,
        };
        let name = &writer.volume.name;
        let failure = match writer::has_lost_right(&failure) {
            true => {
                let name = human::name(name);
                Failure::new(
                    Conflict,
                    format!("aborted: another import or an operator has taken {name}"),
                )
            }
            false => failure,
        };
        bail!(writer.explain(failure).await)
    }
}

/// Only `--overwrite` replaces the work of another copy.
fn refuse_other_copy(options: &Options, now: &VolumeDetails) -> Result<(), Failure> {
    let name = shown_name(&options.volume);
    if standby::source_of(&now.volume).is_some() {
        return Err(Failure::new(Conflict, format!("volume {name} is a standby"))
            .hint("run `nbdctl volume promote` first"));
    }
    let Some(kind) = fill::unfinished_by(&now.volume) else { return Ok(()) };
    // A run that was killed at once has left no record.
    let is_empty = kind == FillKind::Import && now.allocated == 0 && now.parent.is_none();
    if is_empty || options.overwrite {
        return Ok(());
    }
    let message = format!(
        "volume {name} holds data of an unfinished {}; use --overwrite to replace it",
        kind.as_str()
    );
    Err(Failure::new(Conflict, message))
}

/// A fill would close the volume, and end the right of a silent writer. So an import that cannot
/// have the volume must fail before it. `previous` is the token of an interrupted run.
async fn require_empty(
    options: &Options,
    volume: &Volume,
    previous: Option<&str>,
    cluster: &ManagedCluster,
) -> Result<()> {
    let content = cluster.attach_to_read(volume).await?;
    match previous {
        Some(token) if claim::is_held_by(&content, token).await? => Ok(()),
        _ => resume::ensure_empty(&content, &shown_name(&options.volume), None).await,
    }
}

/// Returns `None` if the cluster or the token allows no fill.
async fn hold<'a>(
    options: &Options,
    volume: &Volume,
    begin: BeginFill,
    cluster: &'a ManagedCluster,
) -> Result<Option<Writer<'a>>, Failure> {
    let rival = if options.overwrite { Rival::Replace } else { Rival::Yield };
    let failure = match cluster.fill(volume, begin, rival).await {
        Err(failure) if volume.fill.is_none() && !cluster.is_mismatched() => failure,
        held => return held,
    };
    match failure.kind() {
        NotAllowed => {
            let (name, why) = (shown_name(&options.volume), failure.without_notes());
            cluster.progress.warn(&format!("warning: cannot keep clients out of {name}: {why}"));
            Ok(None)
        }
        Conflict => Err(failure.hint("--allow-clients imports beside readers and shared writers")),
        _ => Err(failure),
    }
}

/// Creates the volume. An earlier run may have created it for the same image.
async fn create(
    options: &Options,
    image: &Image<'_>,
    begin: BeginFill,
    cluster: &ManagedCluster,
) -> Result<Volume> {
    let size = options.size.unwrap_or(image.size);
    require_fit(options, image.size, size)?;
    // A volume consists of whole sectors and has at least 4 KiB.
    let size = size.next_multiple_of(512).max(4096);
    let name = volume_ref::volume_name(&options.volume);
    // The key includes the volume, because one image may be imported into several volumes.
    let key = image.identity.map(|image| {
        let input = format!("{image:?}\0{name}\0{size}");
        format!("nbdctl-import-{:032x}", xxh3_128(input.as_bytes()))
    });
    let CopyOptions { nbd, retry_for, .. } = &cluster.options;
    nbd.require(*retry_for).await?;
    let (size, key) = (Some(size), key.as_deref());
    if !options.allow_clients {
        // A wrong address must fail at once, and not after the time for an outage.
        match cluster.ask(requests::volume(name).once()).await {
            Err(failure) if failure.kind() != NotFound => bail!(failure),
            _ => {}
        }
        if let Some(volume) = cluster.create_filled(name, &BeginFill { size, ..begin }, key).await?
        {
            return Ok(volume);
        }
    }
    let request = CreateVolume { size, ..CreateVolume::named(name) };
    Ok(cluster.ask(requests::create_volume(&request, key).once()).await?)
}

fn require_fit(options: &Options, image_size: u64, size: u64) -> Result<(), Failure> {
    if image_size <= size {
        return Ok(());
    }
    let (file, volume) = (&options.file, shown_name(&options.volume));
    let (image_size, size) = (human::exact_size(image_size), human::exact_size(size));
    let message = format!(
        "{} has {image_size}, but volume {volume} has only {size}; use --create without \
         --size for a new volume that fits",
        file.display()
    );
    Err(Failure::new(Conflict, message))
}
