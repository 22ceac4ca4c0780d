//! `nbdctl mirror`: keeps a standby copy of a volume in another cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nbd_copy::mirror::{Mirror, Overwrite, Report, RoundError};
use nbd_copy::{Progress, RateLimit};
use nbd_service::HumanDuration;
use nbd_service::exit::USAGE;
use serde_json::json;

use crate::api::{ApiFlags, Settings, is_enrolled};
use crate::copying::{self, CopyFlags, ProgressDisplay};
use crate::failure::{FAILED, Failure, NOT_ALLOWED};
use crate::human;
use crate::nbd_address::NbdServer;
use crate::output::{CommandContext, Output};

const HELP: &str = "\
Examples:
  nbdctl mirror db --to site-b.toml
  nbdctl mirror db --to site-b.toml --every 60s --limit-rate 20MiB
  nbdctl mirror db --config site-b.toml --to site-a.toml --overwrite     # failback

The first round creates the standby. Later rounds copy only what has changed. To use the standby,
run `nbdctl volume promote` in its cluster.

The exit code is 3 if the other volume is no standby of this one, was promoted, or was changed by
another client. Without --every, it is also 3 while that volume has a writer, and 4 in an outage.";

const INTERRUPTED: &str = "interrupted; the standby keeps its last complete round";

/// Each round takes three snapshots, so a shorter interval would only load the clusters.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The longest pause after a failed round, so that the standby catches up soon after an outage.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// Flags of `nbdctl mirror`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
#[command(mut_arg("verify", |arg| arg.hide(true)), mut_arg("restart", |arg| arg.hide(true)))]
pub(crate) struct Args {
    /// The volume. Its standby has the same name.
    volume: String,

    /// A configuration file of nbdctl for the standby's cluster, with `server` and `nbd`. No flag
    /// or variable changes its settings.
    #[arg(long, value_name = "CONFIG")]
    to: PathBuf,

    /// Start a round at this interval, and continue after outages. Default: one round.
    #[arg(long, value_name = "TIME")]
    every: Option<HumanDuration>,

    /// Replace a volume that is no standby of this one, or was changed. A snapshot keeps its
    /// content. This applies only to the first round. With the STATE that the refusal names, the
    /// flag has no effect after the next promotion.
    #[arg(long, value_name = "STATE", require_equals = true)]
    overwrite: Option<Option<String>>,

    /// Read at most this many bytes a second, for example 50MiB.
    #[arg(long, value_name = "RATE", value_parser = RateLimit::parse)]
    limit_rate: Option<RateLimit>,

    #[command(flatten)]
    common: CopyFlags,
}

/// Runs one round, or rounds until a signal arrives.
pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    args.check()?;
    api_flags.refuse_overrides(&["NBDCTL_NBD"])?;
    let progress = ProgressDisplay::new(args.common.quiet);
    if args.every.is_some() && args.overwrite == Some(None) {
        progress.warn(
            "warning: after a restart, a plain --overwrite can replace a promoted volume; omit it, \
             and use the --overwrite=STATE that a refusal names",
        );
    }
    let rounds = rounds(args, api_flags, &progress);
    // The rounds show the progress themselves, so that the pauses between them are silent.
    let result = copying::run(&ProgressDisplay::new(true), INTERRUPTED, rounds);
    progress.clear();
    match result {
        Err(it) if args.every.is_some() && it == Failure::new(FAILED, INTERRUPTED) => Ok(()),
        result => result,
    }
}

impl Args {
    fn check(&self) -> Result<(), Failure> {
        if self.common.verify || self.common.restart {
            return Err(Failure::usage("mirror takes neither --verify nor --restart"));
        }
        if self.every.is_some_and(|every| every.get() < INTERVAL_MIN) {
            return Err(Failure::usage("--every must be at least 1s"));
        }
        Ok(())
    }

    /// The settings for the standby's cluster. A default could belong to the source's cluster.
    fn standby_settings(&self) -> Result<(ApiFlags, Settings), Failure> {
        let api_flags = ApiFlags::only_file(self.to.clone());
        let settings = Settings::load(&api_flags)?;
        let lacks = |key: &str| Failure::usage(format!("{} lacks `{key}`", self.to.display()));
        if !settings.is_explicit {
            return Err(lacks("server").hint("add the control API: server = \"http://HOST:8090\""));
        }
        if settings.nbd.is_none() {
            return Err(lacks("nbd").hint("add the load balancer: nbd = \"HOST:10809\""));
        }
        let requires_tls = NbdServer::configured(&api_flags)?.iter().any(NbdServer::requires_tls);
        if requires_tls && settings.tls.is_none() {
            return Err(lacks("tls").hint("nbds:// needs a TLS directory: tls = \"DIR\""));
        }
        Ok((api_flags, settings))
    }
}

/// Runs a round with freshly read settings, because tokens and certificates change over time.
/// `choices` selects the first NBD address of each cluster. The inner error is a refusal.
async fn next_round(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &Arc<Progress>,
    may_overwrite: &AtomicBool,
    choices: [u8; 2],
) -> Result<Result<Report, Failure>, Failure> {
    let load = |mut flags: CopyFlags, api_flags: &ApiFlags, read_limit, choice: u8| {
        let mut list = flags.servers(api_flags)?;
        let first = usize::from(choice) % list.len();
        list.rotate_left(first);
        flags.chosen_nbd = Some(list);
        flags.cluster(api_flags, read_limit, progress)
    };
    let (to_api, Settings { config, tls, .. }) = args.standby_settings()?;
    let mut to = args.common.clone();
    to.chosen_nbd = None;
    let mirror = Mirror {
        name: &args.volume,
        to: load(to, &to_api, None, choices[0])?,
        from: load(args.common.clone(), api_flags, args.limit_rate.clone(), choices[1])?,
        may_overwrite,
        overwrite: match &args.overwrite {
            Some(Some(state)) => Overwrite::Branch(state),
            // The scripts of older setups may rely on the plain flag.
            _ if args.every.is_some() && tls.as_deref().is_some_and(is_enrolled) => {
                Overwrite::NeverPromoted
            }
            _ => Overwrite::Any,
        },
        standby_hint: format!("check the standby's cluster, and its file {}", config.display()),
    };
    match mirror.round().await {
        Ok(report) => Ok(Ok(report)),
        Err(RoundError::Refused(failure)) => Ok(Err(failure.into())),
        Err(RoundError::Failed(failure)) => Err(failure.into()),
    }
}

async fn rounds(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let (may_overwrite, mut choices) = (AtomicBool::new(args.overwrite.is_some()), [0; 2]);
    let mut has_succeeded = false;
    loop {
        let started_at = Instant::now();
        progress.next_copy();
        let result = tokio::select! {
            result = next_round(args, api_flags, progress, &may_overwrite, choices) => result,
            () = progress.show() => unreachable!("the progress display never returns"),
        };
        progress.clear();
        let every = args.every.map(HumanDuration::get);
        let pause = match result {
            Ok(Ok(report)) => {
                has_succeeded = true;
                print(&report, progress, started_at, &mut out)?;
                let Some(every) = every else { return Ok(()) };
                every.saturating_sub(started_at.elapsed())
            }
            Ok(Err(refusal)) => return Err(refusal),
            Err(failure) => {
                let is_misconfigured = matches!(failure.code(), USAGE | NOT_ALLOWED);
                // An --overwrite that waited could replace a volume that was promoted meanwhile.
                let ends =
                    may_overwrite.load(Ordering::Relaxed) || (is_misconfigured && !has_succeeded);
                let Some(every) = every.filter(|_| !ends) else { return Err(failure) };
                let (pause, failure) = (every.min(RETRY_DELAY_MAX), failure.without_notes());
                progress.warn(&format!("warning: {failure}; the next round starts in {pause:?}"));
                choices = rand::random();
                pause
            }
        };
        tokio::time::sleep(pause).await;
    }
}

fn print(
    report: &Report,
    progress: &Progress,
    started_at: Instant,
    out: &mut Output,
) -> Result<(), Failure> {
    let Report { snapshot, time, base, saved_as } = report;
    if !out.is_json() {
        let done = format!("mirrored {} as of {time:.0}", human::name(&snapshot.volume));
        progress.info(&progress.summary(&done, snapshot.size, 0, started_at));
        return Ok(());
    }
    let line = json!({
        "volume": snapshot.volume,
        "snapshot": snapshot.name,
        "time": time,
        "size": snapshot.size,
        "base": base,
        "saved_as": saved_as,
        "transferred": progress.transferred(),
        "seconds": started_at.elapsed().as_secs_f64(),
    });
    out.print(&format!("{line}\n"))
}
