//! `nbdctl import`, `export`, `backup` and `restore`: copy images into and out of volumes.
//!
//! - `import`, `export`: the commands, with their checks before and after the copy.
//! - `backup`, `restore`: copy many volumes with their settings.
//! - `clone`: copies a snapshot into a new volume.
//! - `repo`: the commands that need only a repository.
//! - `repository` opens one with its `key_file`; `backup_choice` finds a `backup_image` in it.
//! - `manifest`: the files of a directory of images.
//! - `managed`: the control API and the NBD server of a backup or restore.
//! - `snapshots`: takes, attaches and deletes the snapshots that are copied.
//! - `rate`: limits how fast a copy reads.
//! - `endpoint`: a source or target, either a raw image (`file`) or an NBD export (`remote`).
//! - `offline`: a source in the data directory of a stopped node.
//! - `mirror`: keeps a standby copy in another cluster.
//! - `qemu`: serves images of other formats through a private `qemu-nbd`.
//! - `format`: detects the format of an image.
//! - `image`: checks all files of an image before an import; `layout` reads their metadata.
//! - `hints`: the commands that unpack an image; `find_image` picks it from an archive's files.
//! - `engine`: copies pieces concurrently.
//! - `stream`: copies from and to pipes.
//! - `verify`: compares the target with the source.
//! - `claim`: keeps concurrent imports out of a volume.
//! - `journal`: saves the progress for the next run.
//! - `resume`: decides whether an import resumes or starts over.
//! - `progress`: shows the progress to the user.
//! - `interrupt`: lets a copy clean up after a signal.

mod backup;
mod backup_choice;
mod backup_image;
mod claim;
mod clone;
mod endpoint;
mod engine;
mod export;
mod file;
mod find_image;
mod format;
mod hints;
mod image;
mod import;
mod interrupt;
mod journal;
mod key_file;
mod layout;
mod managed;
mod manifest;
mod mirror;
mod offline;
mod progress;
mod qemu;
mod rate;
mod remote;
pub(crate) mod repo;
mod repository;
mod restore;
mod resume;
mod snapshots;
mod stream;
mod verify;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nbd_client::Address;
use nbd_proto::ExportName;
use nbd_service::{HumanDuration, shutdown};
use nbd_tls::Tls;
use serde_json::Value;

use self::endpoint::Endpoint;
use self::image::Layer;
use self::progress::{Progress, bytes, time};
use self::qemu::QemuNbd;
use self::rate::RateLimit;
use self::remote::{Remote, RemoteConfig};

use crate::api::{ApiFlags, Settings};
use crate::failure::{FAILED, Failure};
use crate::human;
use crate::nbd_address::{self, NbdServer};
use crate::output::CommandContext;
use crate::volume_ref::{self, Existence, VolumeRef};

pub(crate) use self::backup::Args as BackupArgs;
pub(crate) use self::clone::{CloneFlags, run as clone};
pub(crate) use self::export::Args as ExportArgs;
pub(crate) use self::import::Args as ImportArgs;
pub(crate) use self::mirror::{Args as MirrorArgs, run as mirror};
pub(crate) use self::restore::Args as RestoreArgs;

/// The only format that does not need qemu.
const RAW: &str = "raw";

/// The message for an interrupted copy that can be resumed.
const RESUME_MESSAGE: &str = "interrupted; repeat the command to resume";

/// Number of worker threads. The kernel does most of the work, so more threads would only wait.
const THREADS: usize = 4;

/// How long an interrupted copy may clean up. Kubernetes kills a process 30 s after its signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(25);

/// Flags that all copies share.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CopyFlags {
    /// The NBD address of the load balancer or of any replica. With nbds://HOST or --tls, the copy
    /// uses TLS. Default: the first `nbd` of the configuration file, else 127.0.0.1:10809.
    #[arg(long = "nbd", env = "NBDCTL_NBD", value_name = "ADDR")]
    #[arg(value_parser = NbdServer::parse)]
    chosen_nbd: Option<NbdServer>,

    /// Set by [`Self::load_tls`].
    #[arg(skip)]
    nbd: NbdServer,

    /// Set by [`Self::load_tls`].
    #[arg(skip)]
    certificates: Option<Tls>,

    /// Set by the commands that have `--limit-rate`.
    #[arg(skip)]
    read_limit: Option<RateLimit>,

    /// Read all data back after the copy, and compare it.
    #[arg(long)]
    verify: bool,

    /// Start over instead of resuming an interrupted copy.
    #[arg(long)]
    restart: bool,

    /// How long to keep reconnecting after the connection is lost.
    #[arg(long, default_value = "60s", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Print only warnings and errors.
    #[arg(long, short)]
    quiet: bool,
}

/// Why there is no volume to copy.
enum MissingVolume {
    /// The volume does not exist, or the lookup failed.
    Confirmed(Failure),
    /// The NBD server does not list the volume, and no control API confirms this. Attaching may
    /// create the volume.
    Unlisted(Failure),
}

/// Copies an image into a volume.
pub(crate) fn import(mut args: ImportArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    let api_flags = &args.common.load_tls(api_flags)?;
    let progress = Arc::new(Progress::new(args.common.quiet));
    let interrupted = if is_stream(&args.file) {
        "interrupted; the volume holds a partial image. An import from standard input cannot be \
         resumed: repeat the command with --overwrite and the whole image"
    } else {
        RESUME_MESSAGE
    };
    run(&progress, interrupted, import::run(&args, api_flags, Arc::clone(&progress)))
}

/// Copies a volume into an image.
pub(crate) fn export(mut args: ExportArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    let is_offline = args.stored.data_dir.is_some();
    let api_flags =
        &if is_offline { api_flags.clone() } else { args.common.load_tls(api_flags)? };
    let progress = Arc::new(Progress::new(args.common.quiet));
    let interrupted = export_interrupted(&args.file);
    run(&progress, interrupted, export::run(&args, api_flags, Arc::clone(&progress)))
}

/// The message for an interrupted export to `file`.
fn export_interrupted(file: &Path) -> &'static str {
    if is_stream(file) {
        "interrupted; the image on standard output is incomplete, and the export cannot be resumed"
    } else {
        RESUME_MESSAGE
    }
}

/// Copies volumes into a repository or a directory.
pub(crate) fn backup(mut args: BackupArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    args.confirm_directory()?;
    args.common.read_limit = args.limit_rate.take();
    let api_flags = &args.common.load_tls(api_flags)?;
    let progress = Arc::new(Progress::new(args.common.quiet));
    let interrupted = match args.starts_over() {
        true => "interrupted; to resume, repeat the command without --full and --restart",
        false => RESUME_MESSAGE,
    };
    run(&progress, interrupted, backup::run(&args, api_flags, &progress))
}

/// Creates the volumes of a backup.
pub(crate) fn restore(mut args: RestoreArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    let api_flags = &args.common.load_tls(api_flags)?;
    let progress = Arc::new(Progress::new(args.common.quiet));
    run(&progress, RESUME_MESSAGE, restore::run(&args, api_flags, &progress))
}

/// Runs a copy and shows its progress, until the copy finishes or a signal arrives.
fn run<T>(
    progress: &Arc<Progress>,
    interrupted: &str,
    copy: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(THREADS).enable_all().build().context("start threads")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = copy => result,
            () = progress.show() => unreachable!("the progress display never returns"),
            signal = wait_for_interrupt(progress) => {
                signal.context("watch for signals")?;
                Err(Failure::new(FAILED, interrupted))
            }
        }
    });
    progress.clear();
    // A read of standard input may never return.
    runtime.shutdown_background();
    result
}

/// Waits for a signal, and then for the copy to clean up. A second signal ends that wait.
async fn wait_for_interrupt(progress: &Progress) -> std::io::Result<()> {
    shutdown::wait_for_signal().await?;
    tokio::select! {
        _ = tokio::time::timeout(CLEANUP_TIMEOUT, progress.interrupt.raise()) => Ok(()),
        signal = shutdown::wait_for_signal() => signal.map(drop),
    }
}

/// Prints the result of a command, if the user asks for JSON.
fn print_json(api_flags: &ApiFlags, progress: &Progress, result: &Value) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    progress.clear();
    if out.is_json() { out.print(&format!("{result:#}\n")) } else { Ok(()) }
}

impl CopyFlags {
    /// The flags of a copy that uses no NBD server.
    fn without_server(quiet: bool) -> Self {
        Self {
            chosen_nbd: None,
            nbd: NbdServer::default(),
            certificates: None,
            read_limit: None,
            verify: false,
            restart: false,
            retry_for: Duration::ZERO.into(),
            quiet,
        }
    }

    /// Finds the server and its certificates. Returns the flags that the rest of the command uses.
    fn load_tls(&mut self, api_flags: &ApiFlags) -> Result<ApiFlags, Failure> {
        self.nbd = match self.chosen_nbd.clone() {
            Some(chosen) => chosen,
            None => NbdServer::configured(api_flags)?.remove(0),
        };
        let api_flags = self.nbd.complete(api_flags)?;
        self.certificates = nbd_address::certificates(&Settings::load(&api_flags)?)?;
        Ok(api_flags)
    }

    fn remote_config(&self, volume: &ExportName, known: Option<VolumeRef>) -> RemoteConfig {
        RemoteConfig {
            address: Address::Tcp(self.nbd.to_string()),
            tls: self.certificates.clone(),
            export: volume.clone(),
            name: volume_ref::volume_name(volume).to_owned(),
            retry_for: self.retry_for.get(),
            known,
            read_limit: self.read_limit.clone(),
        }
    }

    /// Looks up the volume without attaching. Returns `None` if its existence cannot be checked.
    async fn find(
        &self,
        volume: &ExportName,
        api_flags: &ApiFlags,
        progress: &Progress,
    ) -> Result<Option<VolumeRef>, MissingVolume> {
        let found = volume_ref::find(api_flags, &self.nbd, volume, self.retry_for.get()).await;
        let (why, missing) = match found.map_err(MissingVolume::Confirmed)? {
            Existence::Exists(known) => return Ok(Some(known)),
            Existence::Missing(missing) => return Err(MissingVolume::Confirmed(missing)),
            Existence::Unlisted(why, missing) => (why, Some(missing)),
            Existence::Unknown(why) => (why, None),
        };
        let name = shown_name(volume);
        progress.info(&format!(
            "cannot check that volume {name} exists and stays the same during the copy: {why}"
        ));
        missing.map_or(Ok(None), |missing| Err(MissingVolume::Unlisted(missing)))
    }
}

/// Opens the first image of `chain` through a private `qemu-nbd`.
async fn open_with_qemu(
    chain: &[Layer],
    read_only: bool,
    progress: Arc<Progress>,
) -> Result<(QemuNbd, Endpoint)> {
    let server = QemuNbd::start(chain, read_only).await?;
    let config = RemoteConfig {
        address: Address::Unix(server.socket().to_owned()),
        tls: None,
        export: ExportName::default(),
        name: chain[0].path.display().to_string(),
        // `qemu-nbd` is never restarted, so retries are pointless.
        retry_for: Duration::ZERO,
        known: None,
        read_limit: None,
    };
    let remote = Remote::open(config, progress).await?;
    Ok((server, Endpoint::Remote(Arc::new(remote))))
}

/// The line that is printed after a successful copy.
fn summary(done: &str, size: u64, from: u64, progress: &Progress, started_at: Instant) -> String {
    let (transferred, passed) = (progress.transferred(), started_at.elapsed());
    let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX).max(1);
    let rate = transferred.saturating_mul(1000) / millis;
    let resumed = match from {
        0 => String::new(),
        from => format!(" (resumed at {})", bytes(from)),
    };
    format!(
        "{done}: {}, {} of data transferred{resumed} in {}, {}/s",
        human::size(size),
        bytes(transferred),
        time(passed.as_secs()),
        bytes(rate)
    )
}

/// The name of a volume in a message.
fn shown_name(volume: &ExportName) -> String {
    human::name(volume_ref::volume_name(volume))
}

/// Whether a path stands for standard input or output.
fn is_stream(path: &Path) -> bool {
    path == "-"
}
