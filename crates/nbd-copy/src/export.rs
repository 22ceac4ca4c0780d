//! Copies a volume or snapshot into an image.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use nbd_client::content::is_zero;
use nbd_proto::{ExportName, NbdError};
use nbd_sys::attributes;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use tokio::io::AsyncWrite;

use super::backup_image::BackupImage;
use super::endpoint::{Endpoint, LocalSource};
use super::engine::{self, CopyState, Planner};
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, Other};
use super::file::{Identity, LocalFile};
use super::format::{HEAD, ImageKind, TAIL};
use super::image::Layer;
use super::journal::{self, CopyParameters, Journal, JournalRecord, with_suffix};
use super::managed::{ManagedCluster, MissingVolume};
use super::progress::{Call, Progress};
use super::qemu::{self, Launcher, QemuNbd};
use super::remote::{KnownData, Remote};
use super::{RAW, format, shown_name, stream, verify};
use crate::human;

/// Which image to write.
#[derive(Debug, Clone)]
pub struct Options {
    /// The name of the source, for messages and the journal.
    pub volume: ExportName,
    pub file: PathBuf,
    /// A result of [`format::writable`].
    pub format: String,
    /// Replace an existing file.
    pub overwrite: bool,
    /// Read the file back after the copy, and compare it.
    pub verify: bool,
    /// Start over instead of resuming an interrupted export.
    pub restart: bool,
    /// Whether the source reads damaged data as zeroes. Such an export always starts over.
    pub zero_damaged: bool,
    pub launcher: Launcher,
}

/// The volume to export.
#[derive(Debug)]
pub struct Source {
    pub(super) endpoint: Endpoint,
    /// The id of the snapshot, or of the volume if a control API reports it.
    pub(super) id: Option<String>,
    /// The server or data directory. An export resumes only from the same origin.
    pub(super) origin: String,
}

impl Options {
    /// The options for a raw export that replaces `file`.
    pub fn raw(volume: ExportName, file: PathBuf) -> Self {
        let (format, launcher) = (RAW.to_owned(), qemu::DIRECTLY);
        let (verify, restart, zero_damaged) = Default::default();
        Self { volume, file, format, overwrite: true, verify, restart, zero_damaged, launcher }
    }
}

impl Source {
    /// Attaches a volume or snapshot.
    pub fn attach<'a>(volume: &'a ExportName, cluster: &'a ManagedCluster) -> Call<'a, Self> {
        cluster.progress.call(async move {
            let known = match cluster.find(volume).await {
                Ok(known) => known,
                Err(MissingVolume::Confirmed(failure) | MissingVolume::Unlisted(failure)) => {
                    return Err(failure);
                }
            };
            let origin = cluster.options.nbd.first().to_string();
            // Another connection to a standby, or another run, could get a later round.
            if let Some(known) = &known
                && let Some(round) = cluster.whole_content(known.name(), known.fill()).await?
            {
                let endpoint = cluster.attach_snapshot(&round).await?;
                return Ok(Self { endpoint, id: Some(round.id), origin });
            }
            let id = known.as_ref().map(|known| known.id().to_owned());
            let config = cluster.options.remote_config(volume, known).prefer_read_only().await;
            let remote = Arc::new(Remote::open(config, Arc::clone(&cluster.progress)).await?);
            let source = Endpoint::Remote(Arc::clone(&remote));
            if id.is_none() {
                remote.expect_data(first_data(&source).await?);
            }
            Ok(Self { endpoint: source, id, origin })
        })
    }

    /// `origin` must identify the content.
    pub fn local(source: Arc<dyn LocalSource>, origin: String) -> Self {
        Self { endpoint: Endpoint::Local(source), id: None, origin }
    }

    pub fn backup(image: &Arc<BackupImage>) -> Self {
        // A strict export must not continue an image that has zeroes in place of damage.
        let origin = format!("backup {}, zeroes {}", image.id, image.zeroes_damage());
        Self { endpoint: Endpoint::Backup(Arc::clone(image)), id: None, origin }
    }
}

/// Copies `source` to the file that `options` name. Call [`check_file`] first.
pub fn to_file<'a>(
    options: &'a Options,
    source: Source,
    progress: &'a Arc<Progress>,
) -> Call<'a, ()> {
    progress.call(async move {
        let volume = source.endpoint.clone();
        write_file(options, source, progress).await.map_err(|it| too_large(it, options))?;
        warn_of_format(options, &volume, progress).await;
        Ok(())
    })
}

/// Writes `source` to `output` as a raw image. This cannot be resumed.
pub fn to_stream<'a>(
    options: &'a Options,
    Source { endpoint: source, .. }: Source,
    output: Box<dyn AsyncWrite + Send + Unpin>,
    progress: &'a Arc<Progress>,
) -> Call<'a, ()> {
    progress.call(async move {
        let started_at = Instant::now();
        // A stream is not an endpoint, so the source stands in for the unused target.
        let copy_state = Arc::new(CopyState::new(source.clone(), Arc::clone(progress), false));
        stream::export(&copy_state, &source, output).await?;
        let done = format!("exported {}", shown_name(&options.volume));
        progress.info(&progress.summary(&done, source.size(), 0, started_at));
        warn_of_format(options, &source, progress).await;
        Ok(())
    })
}

/// Warns of a raw image that programs would take for another format. A backup needs no warning,
/// because a restore detects no formats.
async fn warn_of_format(options: &Options, volume: &Endpoint, progress: &Progress) {
    if options.format == RAW
        && let Ok(head) = volume.read(0, vec![0; HEAD]).await
        && let Ok(tail) = volume.read(volume.size() - TAIL as u64, vec![0; TAIL]).await
        && let Some(ImageKind::Disk(format)) = format::recognise(&head, &tail)
    {
        progress.warn(&format!(
            "warning: the content of {} looks like a {format} image; read the export only with \
             `nbdctl import --format raw` or `qemu-img -f raw`",
            shown_name(&options.volume)
        ));
    }
}

/// Fails if the image cannot be written as `options` say.
pub fn check_file(options: &Options, progress: &Progress) -> Result<(), Failure> {
    let Options { file, format, overwrite, .. } = options;
    nbd_backup::store::refuse_remote(file)?;
    match file.symlink_metadata() {
        Ok(data) if !data.is_file() => {
            let message = format!("{} exists and is not a regular file", file.display());
            return Err(Failure::new(Other, message).hint("name a file, or - for standard output"));
        }
        Err(_) if file.as_os_str().as_encoded_bytes().ends_with(b"/") => {
            let message = format!("{} names a directory; name the image file", file.display());
            return Err(Failure::new(Other, message));
        }
        Ok(_) if !overwrite => return Err(already_exists(file).into()),
        _ => {}
    }
    // Never create the directory: it may be missing because a disk is not mounted.
    let directory = directory_of(file);
    directory.metadata().with_context(|| format!("open the directory {}", directory.display()))?;
    if let Some(warning) = format::extension_warning(file, format) {
        progress.warn(&warning);
    }
    Ok(())
}

pub(super) async fn write_file(
    options: &Options,
    source: Source,
    progress: &Arc<Progress>,
) -> Result<()> {
    let started_at = Instant::now();
    let Options { volume, file, format, overwrite, .. } = options;
    let Source { endpoint: source, id: volume_id, origin } = source;
    let volume_id = volume_id.as_deref();
    let part = with_suffix(file, ".part");
    let journal = Journal::open(journal::of_export(&part))?;
    let subject = |file| CopyParameters {
        what: "export".to_owned(),
        file,
        format: format.clone(),
        server: origin.clone(),
        volume: volume.as_str().to_owned(),
        volume_size: source.size(),
    };
    let (record, why) = start(options, &journal, &subject, volume_id, &source, &part).await?;
    let keep = record.as_ref().map_or(0, |record| record.done);
    if let Some(why) = why {
        progress.info(&format!("starting over: {why}"));
    }
    if keep > 0 {
        let done = human::amount(keep);
        progress.info(&format!("resuming the interrupted export at {done}"));
    }
    let (target, server) = open(&part, options, source.size(), keep, progress).await?;
    // The inode is known only after the file is created.
    let record = match record {
        Some(record) => record,
        None => JournalRecord::new(subject(Some(Identity::of(&part)?)), volume_id),
    };
    journal.store(&record)?;
    let copy_state = Arc::new(CopyState::new(target, Arc::clone(progress), options.verify));
    let journal = Arc::new(journal);
    let copied = engine::run(&copy_state, &source, &journal, record).await;
    copied.map_err(|error| disk_full(error, &part))?;
    if options.verify {
        progress.info("verifying");
        if let Endpoint::File(file) = &copy_state.target {
            file.sync().await?;
            file.drop_page_cache().await?;
        }
        verify::run(&copy_state, Some(&source)).await?;
    }
    drop(copy_state);
    if let Some(server) = server {
        server.stop().await?;
        if keep > 0 {
            qemu::repair_leaks(&part, format)?;
        }
    }
    complete(&part, file, *overwrite)?;
    match Arc::try_unwrap(journal) {
        Ok(journal) => journal.remove()?,
        Err(_) => bail!("the journal is still being written"),
    }
    let done = format!("exported {} to {}", shown_name(volume), file.display());
    progress.info(&progress.summary(&done, source.size(), keep, started_at));
    Ok(())
}

/// The first sector that is not all zeroes, if the first pieces of data have one.
async fn first_data(source: &Endpoint) -> Result<Option<KnownData>> {
    const SECTOR: usize = 512;
    /// Without a limit, a volume full of written zeroes would be read twice.
    const READS_MAX: usize = 64;
    let mut planner = Planner::new(source.clone(), 0, source.size());
    let mut reads = 0;
    while reads < READS_MAX
        && let Some(piece) = planner.next().await?
    {
        if piece.zero {
            continue;
        }
        reads += 1;
        let data = source.read(piece.offset, vec![0; usize::try_from(piece.len)?]).await?;
        let mut sectors = (piece.offset..).step_by(SECTOR).zip(data.chunks(SECTOR));
        if let Some((offset, data)) = sectors.find(|(_, data)| !is_zero(data)) {
            return Ok(Some(KnownData { offset, data: data.to_vec().into() }));
        }
    }
    Ok(None)
}

/// The directory that holds `file`, which is never the empty path.
pub fn directory_of(file: &Path) -> &Path {
    match file.parent() {
        Some(directory) if directory != Path::new("") => directory,
        _ => Path::new("."),
    }
}

/// Returns the record to resume from, or the reason for discarding an existing record.
async fn start(
    options: &Options,
    journal: &Journal,
    subject: &impl Fn(Option<Identity>) -> CopyParameters,
    volume_id: Option<&str>,
    source: &Endpoint,
    part: &Path,
) -> Result<(Option<JournalRecord>, Option<&'static str>)> {
    let Some(record) = journal.load()? else { return Ok((None, None)) };
    if options.restart {
        return Ok((None, Some("--restart is set")));
    }
    if options.zero_damaged {
        return Ok((None, Some("--zero-damaged must list all damaged ranges")));
    }
    let Some(found) = part.exists().then(|| Identity::of(part)).transpose()? else {
        return Ok((None, Some("the partial image is missing")));
    };
    if record.subject.file.as_ref().map(Identity::inode) != Some(found.inode()) {
        return Ok((None, Some("the partial image was replaced")));
    }
    let is_other =
        record.volume_id.as_deref().zip(volume_id).is_some_and(|(then, now)| then != now);
    if is_other || record.subject != subject(record.subject.file.clone()) {
        return Ok((None, Some("the interrupted run used a different volume or format")));
    }
    if record.done > source.size() || !verify::samples_match(source, &record.samples).await? {
        return Ok((None, Some("the volume has changed since the interrupted run")));
    }
    Ok((Some(record), None))
}

/// Opens the partial image `part`, which later gets the name `file`.
async fn open(
    part: &Path,
    Options { file, format, launcher, .. }: &Options,
    size: u64,
    keep: u64,
    progress: &Arc<Progress>,
) -> Result<(Endpoint, Option<QemuNbd>)> {
    if file.exists() {
        create_private(part)?;
    }
    if format == RAW {
        return Ok((Endpoint::File(Arc::new(LocalFile::create(part, size, keep)?)), None));
    }
    if keep == 0 && format == "vmdk" {
        create_vmdk(part, file, size)?;
    } else if keep == 0 {
        qemu::create(part, format, size)?;
    }
    let image = Layer { path: part.to_owned(), format: format.to_owned(), data_file: None };
    let (server, target) = qemu::open(&[image], false, *launcher, Arc::clone(progress)).await?;
    if target.size() < size {
        let (held, size) = (human::exact_size(target.size()), human::exact_size(size));
        bail!("the {format} image holds only {held}, but the volume has {size}");
    }
    Ok((target, Some(server)))
}

/// Keeps other users out of `part` until it gets the rights of the file that it replaces. It cannot
/// get them at once, because they may forbid writing.
fn create_private(part: &Path) -> Result<()> {
    let file = File::options().append(true).create(true).mode(0o600).open(part);
    let file = file.with_context(|| format!("write to {}", part.display()))?;
    // An earlier run may have left the file. Some file systems store no mode.
    let _ = file.set_permissions(Permissions::from_mode(0o600));
    Ok(())
}

/// Makes an empty VMDK image at `part`. The image records the name under which it is created, so
/// it is created with the name of `file` in a temporary directory.
fn create_vmdk(part: &Path, file: &Path, size: u64) -> Result<()> {
    let about = || format!("create the image {}", part.display());
    let directory = tempfile::tempdir_in(directory_of(part)).with_context(about)?;
    let created = directory.path().join(file.file_name().with_context(about)?);
    qemu::create(&created, "vmdk", size)?;
    attributes::inherit(&created, part).with_context(about)?;
    fs::rename(&created, part).with_context(about)
}

fn already_exists(file: &Path) -> anyhow::Error {
    let message = format!("{} already exists; use --overwrite to replace it", file.display());
    Failure::new(Conflict, message).into()
}

/// Gives the image its final name. Without `overwrite`, a file created in the meantime is kept.
fn rename(part: &Path, file: &Path, overwrite: bool) -> Result<()> {
    let about = || format!("rename {} to {}", part.display(), file.display());
    if !overwrite {
        match renameat_with(CWD, part, CWD, file, RenameFlags::NOREPLACE) {
            Ok(()) => return Ok(()),
            Err(Errno::EXIST) => return Err(already_exists(file)),
            // Some file systems do not support `RENAME_NOREPLACE`.
            Err(Errno::INVAL | Errno::NOSYS) if file.symlink_metadata().is_ok() => {
                return Err(already_exists(file));
            }
            Err(Errno::INVAL | Errno::NOSYS) => {}
            Err(error) => return Err(error).with_context(about),
        }
    }
    attributes::inherit(part, file).with_context(about)?;
    fs::rename(part, file).with_context(about)
}

/// Makes the image durable under its name.
pub(super) fn complete(part: &Path, file: &Path, overwrite: bool) -> Result<()> {
    let about = || format!("sync {}", part.display());
    File::open(part).and_then(|part| part.sync_all()).with_context(about)?;
    rename(part, file, overwrite)?;
    let directory = directory_of(file);
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.with_context(|| format!("sync {}", directory.display()))
}

/// Adds advice if the file system allows no raw image of this size, however few data it has.
fn too_large(error: anyhow::Error, options: &Options) -> Failure {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_too_large = causes.any(|cause| cause.kind() == std::io::ErrorKind::FileTooLarge);
    let failure = Failure::from(error);
    match is_too_large && options.format == RAW {
        true => failure.hint("with --format qcow2, the file is only as large as the data"),
        false => failure,
    }
}

/// Adds advice to an error that a full disk caused.
fn disk_full(error: anyhow::Error, part: &Path) -> anyhow::Error {
    use std::io::ErrorKind;
    let full = error.chain().any(|cause| {
        let io = cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
        let nbd = cause.downcast_ref::<nbd_client::Error>().and_then(nbd_client::Error::nbd_error);
        matches!(io, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
            || nbd == Some(NbdError::NoSpc)
    });
    if !full {
        return error;
    }
    error.context(format!(
        "the disk is full; free some space and repeat the command to resume {}",
        part.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concurrently_created_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let (part, file) = (directory.path().join("image.part"), directory.path().join("image"));
        fs::write(&part, "new").unwrap();
        fs::write(&file, "theirs").unwrap();
        let failure = Failure::from(complete(&part, &file, false).unwrap_err());
        assert_eq!(failure.kind(), Conflict, "{failure}");
        assert_eq!(fs::read(&file).unwrap(), b"theirs");
        assert!(part.exists(), "the partial image must be kept");
        complete(&part, &file, true).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        fs::rename(&file, &part).unwrap();
        complete(&part, &file, false).unwrap();
        assert!(!part.exists() && file.exists());
    }
}
