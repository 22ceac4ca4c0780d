//! Copies a snapshot into a new volume that shares no data with it.
//!
//! The new volume's fill names the snapshot until the data is complete. A repeated command thus
//! finds its own unfinished volume from any machine, and never mixes two snapshots. Below format
//! level 7, the description names it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use nbd_api::command::Command;
use nbd_api::{
    BeginFill, CreateVolume, ENCRYPTION_LABEL, FillKind, Labels, Snapshot, UpdateVolume, Volume,
    VolumeSettings,
};
use nbd_api_client::{Reply, requests};
use nbd_model::LimitsChange;
use xxhash_rust::xxh3::xxh3_64;

use super::difference::{Comparison, Ranges};
use super::endpoint::Endpoint;
use super::engine::{self, CopyState};
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, Invalid, NotFound};
use super::fill::{self, Rival};
use super::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, ManagedCluster, export_name};
use super::progress::Call;
use super::remote::Remote;
use super::writer::{self, Writer};
use super::{import, verify};
use crate::human;
use crate::state::VolumeState;
use crate::volume_ref::VolumeRef;
use crate::without_fill::{CLONE_MARK, claim};

/// An attached snapshot.
struct Original {
    known: VolumeRef,
    content: Endpoint,
}

struct CopiedClone<'a> {
    cluster: &'a ManagedCluster,
    source: &'a str,
    request: &'a CreateVolume,
}

/// Makes the volume of `request` from the snapshot or volume `source`. Returns the finished volume.
pub fn run<'a>(
    source: &'a str,
    request: &'a CreateVolume,
    cluster: &'a ManagedCluster,
) -> Call<'a, Reply<Volume>> {
    cluster.progress.call(async move {
        let mut request = request.clone();
        if let Some(value) = encryption_of(source, cluster).await? {
            request.labels.entry(ENCRYPTION_LABEL.to_owned()).or_insert(value);
        }
        CopiedClone { cluster, source, request: &request }.run().await
    })
}

/// The only label that a copy inherits, because it describes the content.
async fn encryption_of(source: &str, cluster: &ManagedCluster) -> Result<Option<String>, Failure> {
    // The name of an old volume can contain `@`, and comes first.
    let of_snapshot = source.rsplit_once('@').map(|(volume, _)| volume);
    for name in [Some(source), of_snapshot] {
        let Some(name) = name.filter(|name| !name.is_empty()) else { continue };
        match cluster.ask(requests::volume(name)).await {
            Ok(mut volume) => return Ok(volume.labels.remove(ENCRYPTION_LABEL)),
            Err(failure) if matches!(failure.kind(), NotFound | Invalid) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(None)
}

fn is_unfinished(volume: &Volume) -> bool {
    VolumeState::of(volume) == VolumeState::Unfinished(FillKind::Copy)
}

impl CopiedClone<'_> {
    async fn run(&self) -> Result<Reply<Volume>, Failure> {
        // The cluster sees the limits only after the copy.
        let (iops, bandwidth) = (self.request.iops_limit, self.request.bandwidth_limit);
        LimitsChange { iops, bandwidth }.check().map_err(|it| Failure::invalid(it.to_string()))?;
        let begun = self.cluster.details(&self.request.name).await?.map(|details| details.volume);
        if begun.as_ref().is_some_and(|volume| !is_unfinished(volume)) {
            // A run may have died between its last two steps.
            if let Ok(Some(left)) = self.earlier_snapshot().await {
                self.cluster.discard(&left, false).await;
            }
            let message = format!("volume {:?} already exists", self.request.name);
            return Err(Failure::new(Conflict, message));
        }
        let (mut round, mut temporary) = (None, None);
        if self.cluster.find_snapshot(&export_name(self.source)?).await?.is_none() {
            let source = self.cluster.details(self.source).await?.ok_or_else(|| self.missing())?;
            round = self.cluster.whole_content(self.source, source.volume.fill.as_ref()).await?;
            if round.is_none() {
                temporary = Some(self.temporary_snapshot(begun.is_some()).await?);
            }
        }
        let export = round.as_ref().or(temporary.as_ref()).map_or(self.source, |it| &it.export);
        let copied = self.copy(export, begun).await;
        if let Some(snapshot) = &temporary
            && (copied.is_ok() || !self.may_be_unfinished().await)
        {
            self.cluster.discard(snapshot, true).await;
        }
        copied
    }

    /// The snapshot of the source volume.
    async fn temporary_snapshot(&self, is_begun: bool) -> Result<Snapshot, Failure> {
        match self.earlier_snapshot().await? {
            Some(earlier) if is_begun => return Ok(earlier),
            None if is_begun => return Err(self.cannot_continue("from another snapshot")),
            // The user has given up its copy, and expects the present content now.
            Some(earlier) => self.cluster.release(&earlier, false).await?,
            None => {}
        }
        self.cluster.take_snapshot(self.source, &self.snapshot_name(), Labels::new()).await
    }

    async fn earlier_snapshot(&self) -> Result<Option<Snapshot>, Failure> {
        let (snapshots, name) = (self.cluster.snapshots(self.source).await?, self.snapshot_name());
        Ok(snapshots.into_iter().find(|snapshot| snapshot.name == name))
    }

    /// A repeated command gets the same name.
    fn snapshot_name(&self) -> String {
        format!("clone-{:016x}", xxh3_64(self.request.name.as_bytes()))
    }

    /// Whether a repeated command may still need the temporary snapshot.
    async fn may_be_unfinished(&self) -> bool {
        let Ok(found) = self.cluster.details(&self.request.name).await else { return true };
        found.is_some_and(|details| is_unfinished(&details.volume))
    }

    async fn copy(&self, export: &str, begun: Option<Volume>) -> Result<Reply<Volume>, Failure> {
        let original = self.attach(export).await?;
        if let Some(writer) = self.hold(&original, begun.as_ref()).await? {
            return match self.write(&original, &writer, begun.is_some()).await {
                Err(failure) => Err(writer.explain(failure).await),
                finished => finished,
            };
        }
        let description = format!("{CLONE_MARK}{}", original.known.id());
        let volume = match begun {
            None => {
                let volume = self.create(original.content.size(), description).await?;
                // Attaching proves that the NBD server belongs to the same cluster.
                drop(self.cluster.attach(&volume).await?);
                self.import(&original, &volume, false).await?;
                volume
            }
            Some(volume) if volume.description == description => {
                self.resume(&original, &volume).await?;
                volume
            }
            Some(_) => return Err(self.cannot_continue("from another snapshot")),
        };
        self.finish(volume).await
    }

    /// Creates the volume with a fill, or continues its fill. Returns `None` if it can have none.
    async fn hold(
        &self,
        original: &Original,
        begun: Option<&Volume>,
    ) -> Result<Option<Writer<'_>>, Failure> {
        let (cluster, id, source) = (self.cluster, writer::new_id(), original.known.id());
        let begin = BeginFill::new(FillKind::Copy, &id, source);
        match begun {
            Some(volume) if fill::is_begun(volume, FillKind::Copy, source) => {
                cluster.fill(volume, begin, Rival::Yield).await
            }
            Some(_) => Ok(None),
            None => {
                let CreateVolume { name, labels, .. } = self.request.clone();
                let size = Some(original.content.size());
                // Scripts wait until this description is gone.
                let description = Some(format!("{CLONE_MARK}{source}"));
                let begin = BeginFill { size, description, labels, ..begin };
                match cluster.create_filled(&name, &begin, None).await? {
                    Some(volume) => cluster.attach_filler(volume, &id).await.map(Some),
                    None => Ok(None),
                }
            }
        }
    }

    /// Completes a volume with a fill. Only a resumed copy compares before it writes.
    async fn write(
        &self,
        Original { content, .. }: &Original,
        writer: &Writer<'_>,
        resumes: bool,
    ) -> Result<Reply<Volume>, Failure> {
        let (ManagedCluster { progress, options, .. }, target) = (self.cluster, &writer.endpoint);
        let started_at = Instant::now();
        progress.next_copy();
        if resumes {
            let copy_state = Arc::new(CopyState::new(target.clone(), Arc::clone(progress), false));
            Comparison::new(&copy_state, content).correct(&Ranges::up_to(target.size())).await?;
        } else {
            engine::copy_all(content, target, progress).await?;
        }
        if options.verify {
            verify::require_equal(content, target, progress).await?;
        }
        self.finish(writer.confirm().await?.volume).await?;
        let finished = writer.end_fill(None).await?;
        let [from, to] = [self.source, &self.request.name].map(human::name);
        let done = format!("imported {from} into {to}");
        progress.info(&progress.summary(&done, content.size(), 0, started_at));
        Ok(finished)
    }

    async fn attach(&self, export: &str) -> Result<Original, Failure> {
        let (cluster, export) = (self.cluster, export_name(export)?);
        let known = cluster.find_snapshot(&export).await?.ok_or_else(|| cluster.mismatch())?;
        let config = cluster.options.remote_config(&export, Some(known.clone()));
        let remote = Remote::open(config, Arc::clone(&cluster.progress)).await?;
        Ok(Original { known, content: Endpoint::Remote(Arc::new(remote)) })
    }

    /// Sends all settings but the schedule, so that the cluster refuses bad ones before the copy.
    /// A schedule would take snapshots of incomplete data.
    async fn create(&self, size: u64, description: String) -> Result<Volume, Failure> {
        let (size, request) = (Some(size), self.request.clone());
        let request = CreateVolume { size, description, snapshot_schedule: None, ..request };
        self.cluster.ask(requests::create_volume(&request, None)).await
    }

    /// Completes the data of a volume that an earlier run has begun.
    async fn resume(&self, original: &Original, volume: &Volume) -> Result<(), Failure> {
        self.require_detached().await?;
        let content = self.cluster.attach(volume).await?;
        if content.size() != original.content.size() {
            return Err(self.cannot_continue("and was resized since"));
        }
        if claim::is_present(&content).await? {
            self.import(original, volume, true).await
        } else if verify::is_equal(&original.content, &content, &self.cluster.progress).await? {
            Ok(())
        } else if verify::is_zero(&content, 0, content.size()).await? {
            self.import(original, volume, false).await
        } else {
            Err(self.cannot_continue("and another client has written to it"))
        }
    }

    /// A run that is still attached could finish, and a client write, before this one starts over.
    async fn require_detached(&self) -> Result<(), Failure> {
        let (name, started_at) = (&self.request.name, Instant::now());
        while self.cluster.details(name).await?.is_some_and(|it| it.attached.unwrap_or(0) > 0) {
            if started_at.elapsed() >= DETACH_TIMEOUT {
                let message = format!("the unfinished copy {} has clients", human::name(name));
                return Err(Failure::new(Conflict, message)
                    .hint("the command may still run elsewhere; see `nbdctl session list`"));
            }
            tokio::time::sleep(DETACH_INTERVAL).await;
        }
        Ok(())
    }

    async fn import(
        &self,
        Original { known, content }: &Original,
        volume: &Volume,
        overwrite: bool,
    ) -> Result<(), Failure> {
        let Self { cluster, source, .. } = self;
        // Limits would slow the copy.
        if volume.iops_limit.is_some() || volume.bandwidth_limit.is_some() {
            let (iops_limit, bandwidth_limit) = (Some(0), Some(0));
            let lift = UpdateVolume { iops_limit, bandwidth_limit, ..UpdateVolume::default() };
            cluster.update(&volume.name, lift).await?;
        }
        let (file, name) = (PathBuf::from(source), export_name(&volume.name)?);
        let options = import::Options::raw(file, name, overwrite);
        let source = import::Source::snapshot(content.clone(), known.id(), human::name(source));
        cluster.progress.next_copy();
        Ok(import::write(&options, source, Some(cluster.reference(volume)), cluster).await?)
    }

    /// Gives the complete volume the settings of this run. An earlier run may have had others.
    async fn finish(&self, begun: Volume) -> Result<Reply<Volume>, Failure> {
        let mut update = UpdateVolume::from(VolumeSettings::from(self.request.clone()));
        for label in begun.labels.into_keys() {
            update.labels.entry(label).or_insert(None);
        }
        self.cluster.send(requests::update_volume(&self.request.name, &update)).await
    }

    fn missing(&self) -> Failure {
        Failure::new(NotFound, format!("there is no volume or snapshot {:?}", self.source))
            .hint("`nbdctl volume list` and `nbdctl snapshot list` show all names")
    }

    fn cannot_continue(&self, how: &str) -> Failure {
        let name = &self.request.name;
        let remove = Command::new("volume rm", &[name]).line(None);
        Failure::new(Conflict, format!("{} is an unfinished copy {how}", human::name(name)))
            .hint(format!("choose another name, or delete it with `{remove}`"))
    }
}
