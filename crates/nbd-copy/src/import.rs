//! Copies an image into a volume. `target` creates or attaches that volume.

mod target;

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use nbd_proto::ExportName;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::task::spawn_blocking;

use self::target::{Image, Target};
use super::backup_image::BackupImage;
use super::difference::{Comparison, Ranges};
use super::endpoint::Endpoint;
use super::failure::Failure;
use super::failure::FailureKind::Conflict;
use super::file::{Identity, LocalFile};
use super::format::{self, HEAD};
use super::image::{self, Inspection};
use super::journal::{CopyParameters, Journal, JournalRecord};
use super::managed::{ManagedCluster, MissingVolume};
use super::progress::{Call, Progress};
use super::qemu::{self, Launcher, QemuNbd};
use super::resume::{self, ImportStart};
use super::{RAW, engine, find_image, hints, shown_name, stream, verify};
use crate::human;
use crate::volume_ref::{self, SnapshotQuery, VolumeRef};
use crate::without_fill::claim::Claim;

/// What to import, and into which volume.
#[derive(Debug, Clone)]
pub struct Options {
    /// The image. For other sources, only messages use it.
    pub file: PathBuf,
    pub volume: ExportName,
    /// A result of [`format::readable`]. `None` detects the format.
    pub format: Option<String>,
    /// If `file` is a directory, import the only disk image in it.
    pub find_image: bool,
    /// Read the files that the image names even outside its directory.
    pub allow_outside_files: bool,
    /// Create the volume, with `size` or else with the size of the image.
    pub create: bool,
    pub size: Option<u64>,
    /// Overwrite existing data in the volume.
    pub overwrite: bool,
    /// Let clients attach during the import, and do not refuse those that are attached.
    pub allow_clients: bool,
    /// The user's command. The error for a packed image shows how to change it.
    pub command_line: Vec<String>,
    pub launcher: Launcher,
}

/// The image to import.
pub(super) struct Source {
    endpoint: Endpoint,
    format: String,
    /// An import resumes only from the same origin.
    origin: String,
    /// What messages call the image.
    title: String,
    /// The file, with its identity before the first read. Backups and snapshots cannot change.
    file: Option<(PathBuf, Identity)>,
}

impl Source {
    pub(super) fn backup(image: &Arc<BackupImage>) -> Self {
        let (endpoint, format) = (Endpoint::Backup(Arc::clone(image)), RAW.to_owned());
        let (origin, title) = (image.id.to_string(), image.title.clone());
        Self { endpoint, format, origin, title, file: None }
    }

    pub(super) fn snapshot(endpoint: Endpoint, id: &str, title: String) -> Self {
        Self { endpoint, format: RAW.to_owned(), origin: id.to_owned(), title, file: None }
    }
}

impl Options {
    fn is_directory(&self) -> bool {
        self.find_image && self.file.is_dir()
    }

    /// The options for a raw import into an existing volume, in a cluster that has no fills.
    pub(super) fn raw(file: PathBuf, volume: ExportName, overwrite: bool) -> Self {
        let format = Some(RAW.to_owned());
        Self {
            file,
            volume,
            format,
            find_image: false,
            allow_outside_files: false,
            create: false,
            size: None,
            overwrite,
            allow_clients: true,
            command_line: Vec::new(),
            launcher: qemu::DIRECTLY,
        }
    }
}

/// Imports the file that `options` name.
pub fn from_file<'a>(options: &'a Options, cluster: &'a ManagedCluster) -> Call<'a, ()> {
    cluster.progress.call(async move {
        // Check the file first. With swapped arguments, the lookup would recommend `--create`.
        if !options.is_directory() {
            LocalFile::open(&options.file)?;
        }
        let known = find(options, cluster).await?;
        Ok(write_file(options, known, cluster).await?)
    })
}

/// Imports a raw image in one pass. This cannot be resumed.
pub fn from_stream<'a>(
    options: &'a Options,
    input: Box<dyn AsyncRead + Send + Unpin>,
    cluster: &'a ManagedCluster,
) -> Call<'a, ()> {
    cluster.progress.call(async move {
        if options.format.as_ref().is_some_and(|format| format != RAW) {
            let message =
                "standard input supports raw images only; import other formats from a file";
            return Err(Failure::invalid(message));
        }
        if options.create && options.size.is_none() {
            let message = "--create needs --size, because the size of standard input is unknown";
            return Err(Failure::invalid(message));
        }
        Ok(write_stream(options, input, cluster).await?)
    })
}

/// Imports a file. `known` is the volume, if a control API has reported it.
pub(super) async fn write_file(
    options: &Options,
    known: Option<VolumeRef>,
    cluster: &ManagedCluster,
) -> Result<()> {
    let mut file = options.file.clone();
    if options.is_directory() {
        let line = options.command_line.clone();
        file = spawn_blocking(move || find_image::only_image(&file, &line)).await??;
    }
    // Record the identity before the first read, to detect any change during the copy.
    let identity = Identity::of(&file)?;
    let (endpoint, format, _server) = open(options, &file, &cluster.progress).await?;
    let (origin, title) = (identity.path().to_owned(), file.display().to_string());
    let source = Source { endpoint, format, origin, title, file: Some((file, identity)) };
    write(options, source, known, cluster).await
}

/// Copies `source` into the volume that `options` name.
pub(super) async fn write(
    options: &Options,
    source: Source,
    known: Option<VolumeRef>,
    cluster: &ManagedCluster,
) -> Result<()> {
    let started_at = Instant::now();
    let (volume, ManagedCluster { options: common, progress, .. }) = (&options.volume, cluster);
    let Source { endpoint: source, format, origin, title, file } = source;
    let identity = file.as_ref().map(|(_, identity)| identity);
    let (server, name) = (common.nbd.first().to_string(), volume.as_str());
    let journal =
        Journal::of_import(common.state_directory.clone(), &origin, &server, name, progress)?;
    let record = journal.load()?;
    let previous = record.as_ref().and_then(|record| record.claim.clone());
    let image = Image { size: source.size(), identity, previous };
    let target = Target::open(options, image, known, cluster).await?;
    let subject = CopyParameters {
        what: "import".to_owned(),
        file: identity.cloned(),
        format,
        server,
        volume: name.to_owned(),
        volume_size: target.endpoint.size(),
    };
    let begun = async {
        let (id, is_continued) = (target.volume_id.as_deref(), target.is_continued());
        let (volume, restart) = (&target.endpoint, common.restart);
        let start = resume::start(restart, record, &subject, (id, is_continued), &source, volume);
        let (mut record, resumes, is_ours) = match start.await? {
            ImportStart::Resume(record) => {
                let done = human::amount(record.done);
                progress.info(&format!("resuming the interrupted import at {done}"));
                (*record, true, true)
            }
            ImportStart::Restart { why, ours } => {
                if let Some(why) = why {
                    progress.info(&format!("starting over: {why}"));
                }
                (JournalRecord::new(subject, id), false, ours)
            }
        };
        let claim = target.claim(is_ours || options.overwrite).await?;
        // Save the token before writing data, so that a later run recognises the data as its own.
        record.claim = Some(target.token.clone());
        journal.store(&record)?;
        anyhow::Ok((record, resumes, claim))
    };
    let (record, resumes, claim) = target.before_copy(begun.await).await?;
    let from = record.done;
    let (copy_state, journal) = (target.copy_state()?, Arc::new(journal));
    let copy = async {
        if resumes {
            let comparison = Comparison::new(&copy_state, &source);
            let recopied = comparison.correct(&Ranges::up_to(from)).await?;
            if recopied > 0 {
                let recopied = human::amount(recopied);
                progress.info(&format!("recopied {recopied} that had changed in the volume"));
            }
        }
        engine::run(&copy_state, &source, &journal, record).await
    };
    let copied = async {
        during(claim.as_ref(), copy).await?;
        copy_state.write_end().await?;
        if let Some((file, identity)) = &file
            && Identity::of(file)? != *identity
        {
            bail!("{title} was modified during the import; repeat the command");
        }
        if common.verify {
            progress.info("verifying");
            verify::run(&copy_state, Some(&source)).await?;
        }
        Ok(())
    };
    target.finish(copied.await).await?;
    finish(journal)?;
    let done = format!("imported {title} into {}", shown_name(volume));
    progress.info(&progress.summary(&done, source.size(), from, started_at));
    Ok(())
}

/// Runs `work`, and aborts it if another import takes over the claim.
async fn during<T>(claim: Option<&Claim>, work: impl Future<Output = Result<T>>) -> Result<T> {
    match claim {
        Some(claim) => claim.during(work).await,
        None => work.await,
    }
}

async fn write_stream(
    options: &Options,
    mut input: impl AsyncRead + Unpin,
    cluster: &ManagedCluster,
) -> Result<()> {
    let (started_at, progress) = (Instant::now(), &cluster.progress);
    let name = &shown_name(&options.volume);
    let known = find(options, cluster).await?;
    let mut head = Vec::new();
    (&mut input).take(HEAD as u64).read_to_end(&mut head).await.context("read standard input")?;
    let has_format = options.format.is_some();
    if head.is_empty() && !has_format {
        return Err(hints::refuse_empty("standard input").into());
    }
    if let Some(kind) = format::recognise(&head, &[]).filter(|_| !has_format) {
        return Err(hints::refuse_stream(&options.command_line, kind).into());
    }
    let image = Image { size: 0, identity: None, previous: None };
    let target = Target::open(options, image, known, cluster).await?;
    let claim = target.before_copy(target.claim(options.overwrite).await).await?;
    let copy_state = target.copy_state()?;
    let copied = async {
        let (input, line) = (Cursor::new(&head).chain(input), &options.command_line);
        let copy = stream::import(&copy_state, input, name, has_format, line);
        let size = during(claim.as_ref(), copy).await?;
        image::warn_if_short("standard input", &head, size, progress);
        copy_state.write_end().await?;
        if cluster.options.verify {
            progress.info("verifying");
            verify::run(&copy_state, None).await?;
        }
        Ok(size)
    };
    let size = target.finish(copied.await).await?;
    let done = format!("imported standard input into {}", shown_name(&options.volume));
    progress.info(&progress.summary(&done, size, 0, started_at));
    Ok(())
}

/// Looks up the volume in the control API, unless `--create` is set. Refuses a snapshot.
async fn find(options: &Options, cluster: &ManagedCluster) -> Result<Option<VolumeRef>, Failure> {
    let (volume, common) = (&options.volume, &cluster.options);
    if options.create {
        // The new volume would hide the snapshot. Creating it reports an unreachable server.
        if let Some(query) = SnapshotQuery::new(&common.nbd, common.certificates.as_ref(), volume)
            && let Ok(Some(_)) = query.find(common.retry_for).await
        {
            return Err(refuse_snapshot(volume));
        }
        return Ok(None);
    }
    match cluster.find(volume).await {
        Ok(Some(known)) if known.is_snapshot() => Err(refuse_snapshot(volume)),
        Ok(known) => Ok(known),
        Err(MissingVolume::Confirmed(failure)) => Err(volume_ref::suggest_create(failure, volume)),
        // Without a control API, only attaching creates volumes.
        Err(MissingVolume::Unlisted(_)) => Ok(None),
    }
}

fn refuse_snapshot(name: &ExportName) -> Failure {
    Failure::new(Conflict, format!("cannot import into {name}: a snapshot is read-only"))
        .hint("import into a volume, and take a snapshot with `nbdctl snapshot create`")
}

/// Opens the image. Also returns its format, from `--format` or from the content.
async fn open(
    options: &Options,
    file: &Path,
    progress: &Arc<Progress>,
) -> Result<(Endpoint, String, Option<QemuNbd>)> {
    let (options, image, shared) = (options.clone(), file.to_owned(), Arc::clone(progress));
    let launcher = options.launcher;
    let inspect = move || {
        let Options { command_line, file: argument, allow_outside_files, .. } = &options;
        let (allow_outside_files, progress) = (*allow_outside_files, &*shared);
        Inspection { command_line, argument, image: &image, allow_outside_files, progress }
            .chain(options.format.clone())
    };
    let chain = spawn_blocking(inspect).await??;
    let format = chain[0].format.clone();
    if format == RAW {
        return Ok((Endpoint::File(Arc::new(LocalFile::open(file)?)), format, None));
    }
    let (server, source) = qemu::open(&chain, true, launcher, Arc::clone(progress)).await?;
    Ok((source, format, Some(server)))
}

fn finish(journal: Arc<Journal>) -> Result<()> {
    match Arc::try_unwrap(journal) {
        Ok(journal) => journal.remove(),
        Err(_) => bail!("the journal is still being written"),
    }
}
