//! `nbdctl import`: copies an image into a volume.

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use nbd_api::{CreateVolume, Labels};
use nbd_proto::ExportName;
use nbd_service::ByteSize;
use tokio::io::AsyncReadExt as _;
use tokio::task::spawn_blocking;
use xxhash_rust::xxh3::xxh3_128;

use super::backup_image::BackupImage;
use super::endpoint::Endpoint;
use super::engine::{self, CopyState};
use super::file::{Identity, LocalFile};
use super::format::{self, HEAD};
use super::image::{self, Inspection};
use super::journal::{CopyParameters, Journal, JournalRecord};
use super::progress::{Progress, bytes};
use super::qemu::QemuNbd;
use super::remote::Remote;
use super::resume::{self, ImportStart};
use super::{
    CopyFlags, MissingVolume, RAW, claim, find_image, hints, is_stream, open_with_qemu, shown_name,
    stream, summary, verify,
};
use crate::api::ApiFlags;
use crate::failure::{CONFLICT, Failure};
use crate::human;
use crate::volume_ref::{self, SnapshotQuery, VolumeRef};

/// Flags of `nbdctl import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Repeat the command to resume an interrupted import. nbdctl compares the copied part with the image,
and recopies any differences. If the volume may have been replaced, the import starts over, and
needs --overwrite if the volume holds data. An import from standard input cannot be resumed.

Images in the formats of qemu-img are converted. For a packed image (gzip, xz, zip, ...), nbdctl
prints the command that unpacks it.

Examples:
  nbdctl import disk.img vol1 --create
  nbdctl import disk.vmdk vol1 --verify
  zstd -dc disk.img.zst | nbdctl import - vol1")]
pub(crate) struct Args {
    /// The image file, or - to read a raw image from standard input.
    pub(super) file: PathBuf,

    /// The name of the volume. If the volume is larger than the image, the rest is zeroed.
    volume: ExportName,

    /// The image format: raw, or any format that qemu-img can read. With raw, the file is copied
    /// unchanged. Default: detected from the content.
    #[arg(long, value_parser = format::readable)]
    format: Option<String>,

    /// If FILE is a directory, such as an unpacked archive, import the only disk image in it.
    #[arg(long)]
    find_image: bool,

    /// Read the backing files and data files of the image even outside its directory. An image
    /// can name any file of this machine, so use this only for images that you trust.
    #[arg(long)]
    allow_outside_files: bool,

    /// Create the volume through the control API, with the size of the image.
    #[arg(long)]
    create: bool,

    /// The size of the new volume. Default: the size of the image.
    #[arg(long, requires = "create", value_name = "SIZE")]
    #[arg(value_parser = crate::size::parse_and_warn)]
    size: Option<ByteSize>,

    /// Overwrite existing data in the volume.
    #[arg(long)]
    overwrite: bool,

    #[command(flatten)]
    pub(super) common: CopyFlags,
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

impl Args {
    fn is_directory(&self) -> bool {
        self.find_image && self.file.is_dir()
    }

    /// The flags for a raw import into an existing volume.
    pub(super) fn raw(
        file: PathBuf,
        volume: ExportName,
        overwrite: bool,
        common: CopyFlags,
    ) -> Self {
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
            common,
        }
    }
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: Arc<Progress>,
) -> Result<(), Failure> {
    if is_stream(&args.file) {
        if args.format.as_ref().is_some_and(|format| format != RAW) {
            let message =
                "standard input supports raw images only; import other formats from a file";
            return Err(Failure::usage(message));
        }
        if args.create && args.size.is_none() {
            let message = "--create needs --size, because the size of standard input is unknown";
            return Err(Failure::usage(message));
        }
        return Ok(from_stream(args, api_flags, progress).await?);
    }
    // Check the file first. With swapped arguments, the lookup would recommend `--create`.
    if !args.is_directory() {
        LocalFile::open(&args.file)?;
    }
    let known = find(args, api_flags, &progress).await?;
    Ok(from_file(args, known, api_flags, progress).await?)
}

/// Imports a file. `known` is the volume, if a control API has reported it.
pub(super) async fn from_file(
    args: &Args,
    known: Option<VolumeRef>,
    api_flags: &ApiFlags,
    progress: Arc<Progress>,
) -> Result<()> {
    let mut file = args.file.clone();
    if args.is_directory() {
        file = spawn_blocking(move || find_image::only_image(&file)).await??;
    }
    // Record the identity before the first read, to detect any change during the copy.
    let identity = Identity::of(&file)?;
    let (endpoint, format, _server) = open(args, &file, &progress).await?;
    let (origin, title) = (identity.path().to_owned(), file.display().to_string());
    let source = Source { endpoint, format, origin, title, file: Some((file, identity)) };
    write(args, source, known, api_flags, progress).await
}

/// Copies `source` into the volume that `args` name.
pub(super) async fn write(
    args: &Args,
    source: Source,
    known: Option<VolumeRef>,
    api_flags: &ApiFlags,
    progress: Arc<Progress>,
) -> Result<()> {
    let started_at = Instant::now();
    let Args { volume, common, .. } = args;
    let Source { endpoint: source, format, origin, title, file } = source;
    let identity = file.as_ref().map(|(_, identity)| identity);
    let (server, name) = (common.nbd.to_string(), volume.as_str());
    let journal = Journal::of_import(&origin, &server, name, &progress)?;
    let known = match args.create {
        true => Some(create(args, source.size(), api_flags, identity).await?),
        false => known,
    };
    let volume_id = known.as_ref().map(|known| known.id().to_owned());
    let target = target(args, source.size(), known, &progress).await?;

    let subject = CopyParameters {
        what: "import".to_owned(),
        file: identity.cloned(),
        format,
        server,
        volume: name.to_owned(),
        volume_size: target.size(),
    };
    let id = volume_id.as_deref();
    let record = journal.load()?;
    let previous = record.as_ref().and_then(|record| record.claim.clone());
    let start = resume::start(common.restart, record, &subject, id, &source, &target).await?;
    let (mut record, resumes, is_ours) = match start {
        ImportStart::Resume(record) => {
            let done = bytes(record.done);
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
    let (token, may_overwrite) = (claim::new_token(), is_ours || args.overwrite);
    let name = &shown_name(volume);
    let claim = resume::claim(&target, name, &token, previous.as_deref(), may_overwrite).await?;
    // Save the token before writing data, so that a later run recognises the data as its own.
    record.claim = Some(token);
    journal.store(&record)?;
    let from = record.done;
    let (copy_state, journal) = (copy_state(target, args, &progress)?, Arc::new(journal));
    let copied = claim.during(async {
        if resumes {
            let recopied = verify::recopy_changed(&copy_state, &source, from).await?;
            if recopied > 0 {
                let recopied = bytes(recopied);
                progress.info(&format!("recopied {recopied} that had changed in the volume"));
            }
        }
        engine::run(&copy_state, &source, &journal, record).await
    });
    copied.await?;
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
    confirm(&copy_state.target).await?;
    finish(journal)?;
    let done = format!("imported {title} into {}", shown_name(volume));
    progress.info(&summary(&done, source.size(), from, &progress, started_at));
    Ok(())
}

async fn from_stream(args: &Args, api_flags: &ApiFlags, progress: Arc<Progress>) -> Result<()> {
    let started_at = Instant::now();
    let name = &shown_name(&args.volume);
    let known = find(args, api_flags, &progress).await?;
    let mut input = tokio::io::stdin();
    let mut head = Vec::new();
    (&mut input).take(HEAD as u64).read_to_end(&mut head).await.context("read standard input")?;
    let has_format = args.format.is_some();
    if head.is_empty() && !has_format {
        return Err(hints::refuse_empty("standard input").into());
    }
    if let Some(kind) = format::recognise(&head, &[]).filter(|_| !has_format) {
        return Err(hints::refuse_stream(kind).into());
    }
    let known = match args.create {
        // A stream has no identity, so an existing volume cannot be matched to an earlier run.
        true => Some(create(args, 0, api_flags, None).await?),
        false => known,
    };
    let target = target(args, 0, known, &progress).await?;
    let claim = resume::claim(&target, name, &claim::new_token(), None, args.overwrite).await?;
    let copy_state = copy_state(target, args, &progress)?;
    let copied = claim.during(stream::import(
        &copy_state,
        Cursor::new(&head).chain(input),
        name,
        has_format,
    ));
    let size = copied.await?;
    image::warn_if_short("standard input", &head, size, &progress);
    copy_state.write_end().await?;
    if args.common.verify {
        progress.info("verifying");
        verify::run(&copy_state, None).await?;
    }
    confirm(&copy_state.target).await?;
    let done = format!("imported standard input into {}", shown_name(&args.volume));
    progress.info(&summary(&done, size, 0, &progress, started_at));
    Ok(())
}

/// Looks up the volume in the control API, unless `--create` is set. Refuses a snapshot.
async fn find(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &Progress,
) -> Result<Option<VolumeRef>, Failure> {
    let Args { volume, common, .. } = args;
    if args.create {
        // The new volume would hide the snapshot. Creating it reports an unreachable server.
        if let Some(query) = SnapshotQuery::new(&common.nbd, common.certificates.as_ref(), volume)
            && let Ok(Some(_)) = query.find(common.retry_for.get()).await
        {
            return Err(refuse_snapshot(volume));
        }
        return Ok(None);
    }
    match common.find(volume, api_flags, progress).await {
        Ok(Some(known)) if known.is_snapshot() => Err(refuse_snapshot(volume)),
        Ok(known) => Ok(known),
        Err(MissingVolume::Confirmed(failure)) => Err(volume_ref::suggest_create(failure, volume)),
        // Without a control API, only attaching creates volumes.
        Err(MissingVolume::Unlisted(_)) => Ok(None),
    }
}

fn refuse_snapshot(name: &ExportName) -> Failure {
    Failure::new(CONFLICT, format!("cannot import into {name}: a snapshot is read-only"))
        .hint("import into a volume, and take a snapshot with `nbdctl snapshot create`")
}

/// Opens the image. Also returns its format, from `--format` or from the content.
async fn open(
    args: &Args,
    file: &Path,
    progress: &Arc<Progress>,
) -> Result<(Endpoint, String, Option<QemuNbd>)> {
    let (argument, image, format) = (args.file.clone(), file.to_owned(), args.format.clone());
    let (allow_outside_files, shared) = (args.allow_outside_files, Arc::clone(progress));
    let inspect = move || {
        Inspection { argument: &argument, image: &image, allow_outside_files, progress: &shared }
            .chain(format)
    };
    let chain = spawn_blocking(inspect).await??;
    let format = chain[0].format.clone();
    if format == RAW {
        return Ok((Endpoint::File(Arc::new(LocalFile::open(file)?)), format, None));
    }
    let (server, source) = open_with_qemu(&chain, true, Arc::clone(progress)).await?;
    Ok((source, format, Some(server)))
}

/// Creates the volume. An earlier run may have created it for the same image.
async fn create(
    args: &Args,
    image_size: u64,
    api_flags: &ApiFlags,
    image: Option<&Identity>,
) -> Result<VolumeRef> {
    let size = args.size.map_or(image_size, ByteSize::bytes);
    if size < image_size {
        return Err(too_small(args, image_size, size));
    }
    // A volume consists of whole sectors and has at least 4 KiB.
    let size = size.next_multiple_of(512).max(4096);
    let name = volume_ref::volume_name(&args.volume).to_owned();
    // The key includes the volume, because one image may be imported into several volumes.
    let key = image.map(|image| {
        let input = format!("{image:?}\0{name}\0{size}");
        format!("nbdctl-import-{:032x}", xxh3_128(input.as_bytes()))
    });
    let volume = CreateVolume {
        name,
        size: Some(size),
        description: String::new(),
        labels: Labels::default(),
        source: None,
        snapshot_schedule: None,
        iops_limit: None,
        bandwidth_limit: None,
    };
    Ok(VolumeRef::create(api_flags, &args.common.nbd, args.common.retry_for.get(), volume, key)
        .await?)
}

fn too_small(args: &Args, image_size: u64, size: u64) -> anyhow::Error {
    let (file, volume) = (&args.file, shown_name(&args.volume));
    let (image_size, size) = (human::exact_size(image_size), human::exact_size(size));
    let message = format!(
        "{} has {image_size}, but volume {volume} has only {size}; use --create without \
         --size for a new volume that fits",
        file.display()
    );
    Failure::new(CONFLICT, message).into()
}

/// Creates the state of the copy. The end of the volume holds the claim, so it is written last.
fn copy_state(target: Endpoint, args: &Args, progress: &Arc<Progress>) -> Result<Arc<CopyState>> {
    let end = claim::offset(target.size());
    let copy_state = CopyState::new(target, Arc::clone(progress), args.common.verify);
    Ok(Arc::new(copy_state.hold_back(end)?))
}

/// Fails if the volume was replaced by another meanwhile.
async fn confirm(target: &Endpoint) -> Result<()> {
    match target {
        Endpoint::Remote(remote) => remote.confirm().await,
        Endpoint::File(_) | Endpoint::Stored(_) | Endpoint::Backup(_) => Ok(()),
    }
}

/// Attaches the volume, and checks that it is writable and large enough.
async fn target(
    args: &Args,
    size: u64,
    known: Option<VolumeRef>,
    progress: &Arc<Progress>,
) -> Result<Endpoint> {
    let Args { volume, common, .. } = args;
    let remote = Remote::open(common.remote_config(volume, known), Arc::clone(progress)).await?;
    if remote.is_read_only() {
        bail!("volume {} is read-only", shown_name(volume));
    }
    if size > remote.size() {
        return Err(too_small(args, size, remote.size()));
    }
    Ok(Endpoint::Remote(Arc::new(remote)))
}

fn finish(journal: Arc<Journal>) -> Result<()> {
    match Arc::try_unwrap(journal) {
        Ok(journal) => journal.remove(),
        Err(_) => bail!("the journal is still being written"),
    }
}
