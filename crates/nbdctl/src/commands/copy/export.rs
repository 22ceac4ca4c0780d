//! `nbdctl export`: copies a volume or snapshot into an image.

use std::fs::{self, File, Permissions};
use std::io::IsTerminal as _;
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

use super::endpoint::Endpoint;
use super::engine::{self, CopyState, Planner};
use super::file::{Identity, LocalFile};
use super::format::{HEAD, ImageKind, TAIL};
use super::image::Layer;
use super::journal::{self, CopyParameters, Journal, JournalRecord, with_suffix};
use super::offline::{self, StoredVolume};
use super::progress::{Progress, bytes};
use super::qemu::{self, QemuNbd};
use super::remote::{KnownData, Remote};
use super::{
    CopyFlags, MissingVolume, RAW, format, is_stream, open_with_qemu, shown_name, stream, summary,
    verify,
};
use crate::api::ApiFlags;
use crate::data_dir::DataDirFlags;
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::human;
use crate::volume_ref::volume_name;

/// Flags of `nbdctl export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The image is written to FILE.part, and renamed when it is complete. While clients write to a
volume, export a snapshot of it. Otherwise the image may mix old and new data.

Repeat the command to resume an interrupted export. Resuming compares only samples (up to 64 pieces
of 1 MiB), so it can miss changes to the volume. Use --verify to compare all data, or --restart to
start over. An export to standard output cannot be resumed.

With --data-dir, nbdctl reads the volume from the directory of one stopped node, and needs no
cluster. The image lacks the writes that only other replicas have stored.

Examples:
  nbdctl export vol1 disk.img
  nbdctl export vol1@monday disk.img
  nbdctl export vol1 disk.qcow2 --format qcow2
  nbdctl export vol1 - | zstd > disk.img.zst
  nbdctl export --data-dir /var/lib/cinderblock/nbd-1-1 vol1 disk.img")]
pub(crate) struct Args {
    /// The name of the volume, or VOLUME@SNAPSHOT.
    volume: ExportName,

    /// The image file, or - to write a raw image to standard output.
    pub(super) file: PathBuf,

    /// The image format: raw, or any format that qemu-img can write, such as qcow2.
    #[arg(long, default_value = RAW, value_parser = format::writable)]
    format: String,

    /// Replace an existing file.
    #[arg(long)]
    pub(super) overwrite: bool,

    #[command(flatten)]
    pub(super) common: CopyFlags,

    #[command(flatten)]
    pub(super) stored: DataDirFlags,

    /// With --data-dir: export damaged blocks as zeroes, and list them, instead of failing.
    #[arg(long, requires = "data_dir")]
    pub(super) zero_damaged: bool,
}

/// The volume to export.
pub(super) struct Source {
    pub(super) endpoint: Endpoint,
    /// The id of the snapshot, or of the volume if a control API reports it.
    pub(super) id: Option<String>,
    /// The server or data directory. An export resumes only from the same origin.
    pub(super) origin: String,
}

impl Args {
    /// The flags for a raw export that replaces `file`.
    pub(super) fn raw(volume: ExportName, file: PathBuf, common: CopyFlags) -> Self {
        let (format, stored) = (RAW.to_owned(), DataDirFlags::default());
        Self { volume, file, format, overwrite: true, common, stored, zero_damaged: false }
    }
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: Arc<Progress>,
) -> Result<(), Failure> {
    check_target(args, &progress)?;
    let Some(dir) = &args.stored.data_dir else {
        let source = attach(args, api_flags, &progress).await?;
        return Ok(write_and_warn(args, source, &progress).await?);
    };
    let volume = open_stored(args, dir, api_flags, &progress).await?;
    let (endpoint, origin) = (Endpoint::Stored(Arc::clone(&volume)), volume.origin().to_owned());
    let exported = write_and_warn(args, Source { endpoint, id: None, origin }, &progress).await;
    Ok(volume.report_damage(exported, &progress).await?)
}

/// Like [`write()`], but warns of a raw image that programs would take for another format. A backup
/// needs no warning, because a restore detects no formats.
pub(super) async fn write_and_warn(
    args: &Args,
    source: Source,
    progress: &Arc<Progress>,
) -> Result<()> {
    let volume = source.endpoint.clone();
    write(args, source, progress).await?;
    if args.format == RAW
        && let Ok(head) = volume.read(0, vec![0; HEAD]).await
        && let Ok(tail) = volume.read(volume.size() - TAIL as u64, vec![0; TAIL]).await
        && let Some(ImageKind::Disk(format)) = format::recognise(&head, &tail)
    {
        progress.warn(&format!(
            "warning: the content of {} looks like a {format} image; read the export only with \
             `nbdctl import --format raw` or `qemu-img -f raw`",
            shown_name(&args.volume)
        ));
    }
    Ok(())
}

/// Copies `source` to the file or stream that `args` name.
pub(super) async fn write(args: &Args, source: Source, progress: &Arc<Progress>) -> Result<()> {
    if is_stream(&args.file) {
        to_stream(args, source.endpoint, Arc::clone(progress)).await
    } else {
        to_file(args, source, Arc::clone(progress)).await
    }
}

/// Fails if the image cannot be written as `args` say.
pub(super) fn check_target(args: &Args, progress: &Progress) -> Result<(), Failure> {
    if is_stream(&args.file) { check_stream(args) } else { Ok(check_file(args, progress)?) }
}

fn check_stream(args: &Args) -> Result<(), Failure> {
    if args.format != RAW {
        let message = "standard output supports raw images only; export other formats to a file";
        return Err(Failure::usage(message));
    }
    if args.common.verify {
        let message = "--verify needs a file, because standard output cannot be read back";
        return Err(Failure::usage(message));
    }
    // A terminal changes line ends, so an image that passes through `ssh -t` would be damaged.
    if std::io::stdout().is_terminal() {
        let hint = "name a file or redirect the output; with ssh or docker, request no terminal";
        return Err(Failure::usage("cannot write an image to a terminal").hint(hint));
    }
    Ok(())
}

fn check_file(args: &Args, progress: &Progress) -> Result<()> {
    let Args { file, format, overwrite, .. } = args;
    if let Some(dir) = &args.stored.data_dir {
        offline::refuse_target_within(dir, directory_of(file))?;
    }
    match file.symlink_metadata() {
        Ok(data) if !data.is_file() => {
            let message = format!("{} exists and is not a regular file", file.display());
            bail!(Failure::new(FAILED, message).hint("name a file, or - for standard output"));
        }
        Err(_) if file.as_os_str().as_encoded_bytes().ends_with(b"/") => {
            bail!("{} names a directory; name the image file", file.display());
        }
        Ok(_) if !overwrite => {
            return Err(already_exists(file));
        }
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

async fn to_file(args: &Args, source: Source, progress: Arc<Progress>) -> Result<()> {
    let started_at = Instant::now();
    let Args { volume, file, format, overwrite, common, .. } = args;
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
    let (record, why) = start(args, &journal, &subject, volume_id, &source, &part).await?;
    let keep = record.as_ref().map_or(0, |record| record.done);
    if let Some(why) = why {
        progress.info(&format!("starting over: {why}"));
    }
    if keep > 0 {
        let done = bytes(keep);
        progress.info(&format!("resuming the interrupted export at {done}"));
    }
    let (target, server) = open(&part, file, format, source.size(), keep, &progress).await?;
    // The inode is known only after the file is created.
    let record = match record {
        Some(record) => record,
        None => JournalRecord::new(subject(Some(Identity::of(&part)?)), volume_id),
    };
    journal.store(&record)?;
    let copy_state = Arc::new(CopyState::new(target, Arc::clone(&progress), common.verify));
    let journal = Arc::new(journal);
    let copied = engine::run(&copy_state, &source, &journal, record).await;
    copied.map_err(|error| disk_full(error, &part))?;
    if common.verify {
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
    progress.info(&summary(&done, source.size(), keep, &progress, started_at));
    Ok(())
}

async fn to_stream(args: &Args, source: Endpoint, progress: Arc<Progress>) -> Result<()> {
    let started_at = Instant::now();
    // A stream is not an endpoint, so the source stands in for the unused target.
    let copy_state = Arc::new(CopyState::new(source.clone(), Arc::clone(&progress), false));
    stream::export(&copy_state, &source, tokio::io::stdout()).await?;
    let done = format!("exported {}", shown_name(&args.volume));
    progress.info(&summary(&done, source.size(), 0, &progress, started_at));
    Ok(())
}

/// Opens the volume in the data directory `dir`. Reading the log takes time, so this uses a thread.
async fn open_stored(
    args: &Args,
    dir: &Path,
    api_flags: &ApiFlags,
    progress: &Arc<Progress>,
) -> Result<Arc<StoredVolume>> {
    let (dir, flags, api_flags) = (dir.to_owned(), args.stored.clone(), api_flags.clone());
    let (name, zero_damaged) = (volume_name(&args.volume).to_owned(), args.zero_damaged);
    let progress = Arc::clone(progress);
    let open = move || {
        let store = flags.open(&dir, &api_flags)?;
        StoredVolume::new(store, &dir, &flags, &name, zero_damaged, &progress).map(Arc::new)
    };
    tokio::task::spawn_blocking(open).await?
}

/// Attaches the volume.
async fn attach(args: &Args, api_flags: &ApiFlags, progress: &Arc<Progress>) -> Result<Source> {
    let Args { volume, common, .. } = args;
    let known = match common.find(volume, api_flags, progress).await {
        Ok(known) => known,
        Err(MissingVolume::Confirmed(failure) | MissingVolume::Unlisted(failure)) => {
            return Err(failure.into());
        }
    };
    let id = known.as_ref().map(|known| known.id().to_owned());
    let config = common.remote_config(volume, known).prefer_read_only().await;
    let remote = Remote::open(config, Arc::clone(progress)).await?;
    let remote = Arc::new(remote);
    let source = Endpoint::Remote(Arc::clone(&remote));
    if id.is_none() {
        remote.expect_data(first_data(&source).await?);
    }
    Ok(Source { endpoint: source, id, origin: common.nbd.to_string() })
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

pub(super) fn directory_of(file: &Path) -> &Path {
    match file.parent() {
        Some(directory) if directory != Path::new("") => directory,
        _ => Path::new("."),
    }
}

/// Returns the record to resume from, or the reason for discarding an existing record.
async fn start(
    args: &Args,
    journal: &Journal,
    subject: &impl Fn(Option<Identity>) -> CopyParameters,
    volume_id: Option<&str>,
    source: &Endpoint,
    part: &Path,
) -> Result<(Option<JournalRecord>, Option<&'static str>)> {
    let Some(record) = journal.load()? else { return Ok((None, None)) };
    if args.common.restart {
        return Ok((None, Some("--restart is set")));
    }
    if args.zero_damaged {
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
    file: &Path,
    format: &str,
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
    let (server, target) = open_with_qemu(&[image], false, Arc::clone(progress)).await?;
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
    Failure::new(CONFLICT, message).into()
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
        assert_eq!(failure.code(), CONFLICT, "{failure}");
        assert_eq!(fs::read(&file).unwrap(), b"theirs");
        assert!(part.exists(), "the partial image must be kept");
        complete(&part, &file, true).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        fs::rename(&file, &part).unwrap();
        complete(&part, &file, false).unwrap();
        assert!(!part.exists() && file.exists());
    }
}
