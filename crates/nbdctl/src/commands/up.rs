//! `nbdctl up`: runs a whole cluster on this machine, for evaluation, development and small
//! set-ups. The load balancer, the control API and the nodes run in one process, or in one process
//! each.
//!
//! - `shape`: the number of shards and replicas, and the names and ports of the nodes.
//! - `directory`: stores the cluster's configuration and data.
//! - `ports`: checks that ports are free.
//! - `plan`: the validated configuration of all services.
//! - `tls`: the CA and the load balancer's certificate, for clients that want TLS.
//! - `threads`, `processes`: the two ways to run the services.
//! - `supervisor`: tracks the services and stops them in order.
//! - `machine`: runs the services of `nbdctl init --dir` and `nbdctl join --dir` likewise.
//! - `welcome`: the message that is printed once the cluster is up.

mod directory;
mod log_size;
pub(crate) mod machine;
mod plan;
mod ports;
mod processes;
mod shape;
mod supervisor;
mod threads;
mod tls;
mod welcome;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use nbd_replica::Tuning;
use nbd_service::{Failure, HostPort, LogFormat, shutdown, telemetry};
use tokio::time::{Instant, sleep_until};

pub(crate) use self::directory::LOCK_FILE;
pub(crate) use self::plan::BALANCER_NAME;
use self::plan::Plan;
pub(crate) use self::ports::check as check_ports;
pub(crate) use self::processes::is_ready;
use self::shape::ShapeFlags;
use self::supervisor::{BALANCER, CONTROL, ServiceEvent, ServiceState, Supervisor};

/// The default log filter. Quiet, because the output usually goes to a terminal.
const LOG_FILTER: &str = "warn";

/// Once volumes are usable, the welcome message waits this long for the remaining services.
const READY_GRACE: Duration = Duration::from_secs(3);

/// After this time, the services that are still starting are printed.
const WAITING_AFTER: Duration = Duration::from_secs(10);

pub(crate) const HELP: &str = "\
Examples:
  nbdctl up
  nbdctl up --data-dir /srv/trial --shards 2 --size 10GiB
  nbdctl up --processes                          # to try failover

The tuning flags of `nbdctl service nbd-replica --help`, such as --log-bytes-max, also work here.
For a cluster on several machines, use `nbdctl init`.";

/// Flags of `nbdctl up`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory for cluster.toml and for the data of each node. Created if missing.
    #[arg(long, default_value = "./data", value_name = "DIR")]
    data_dir: PathBuf,

    /// The NBD address of the load balancer, to which clients attach.
    #[arg(long, default_value = "127.0.0.1:10809", value_name = "ADDR")]
    #[arg(value_parser = crate::nbd_address::parse)]
    nbd: HostPort,

    /// The HTTP address of the load balancer, for health and metrics.
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "ADDR")]
    http: HostPort,

    /// The address of the control API, which commands such as `nbdctl volume` use. There is no
    /// authentication: anyone who can reach the address has full access.
    #[arg(long, default_value = "127.0.0.1:8090", value_name = "ADDR")]
    api: HostPort,

    #[command(flatten)]
    shape_flags: ShapeFlags,

    /// Run each service in its own process and print the process ids, for example to test failover.
    #[arg(long)]
    processes: bool,

    /// Restart a process when it exits. By default, nbdctl only prints the command to restart it.
    #[arg(long, requires = "processes")]
    restart: bool,

    /// The log format. Logs go to standard error, and RUST_LOG sets the level.
    #[arg(long, default_value = "text", value_name = "text|json", hide_possible_values = true)]
    log_format: LogFormat,

    #[command(flatten)]
    tuning: Tuning,
}

/// Runs the cluster until a signal arrives or the cluster fails.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let is_set = std::env::var_os("RUST_LOG").is_some_and(|filter| !filter.is_empty());
    let filter = (!is_set).then_some(LOG_FILTER);
    shutdown::ignore_file_size_signal()?;
    telemetry::init_logging_by_thread(args.log_format, filter)?;
    nbd_service::open_files::raise_limit();
    // Must run before any other thread or process starts.
    nbd_service::io_flusher::enable();
    nbd_sys::heap::trim_when_idle()?;
    nbd_backup::store::refuse_remote(&args.data_dir)?;
    let (processes, restart) = (args.processes, args.restart);
    let (plan, _directory) = plan::make(args)?;
    // One thread is enough, because this runtime only supervises the services.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let signal = async { shutdown::wait_for_signal().await.context("watch for signals") };
        tokio::pin!(signal);
        let mut hangup = shutdown::Hangup::install().context("watch for signals")?;
        let mut supervisor = match processes {
            true => processes::start(&plan, restart)?,
            false => threads::start(&plan)?,
        };
        let result = tokio::select! {
            signal = signal => signal.map(|_| ()).map_err(Failure::from),
            () = hangup.wait() => Ok(()),
            failure = watch(&mut supervisor, &plan, processes, restart) => Err(failure),
        };
        if result.is_ok() {
            print_out("\nStopping.\n");
        }
        tokio::select! {
            reasons = supervisor.stop() => result.and_then(|()| stopped(&plan, &reasons)),
            // A second signal exits immediately. No acknowledged write is lost. SIGHUP does not
            // count, because both the shell and the kernel send it when a terminal is closed.
            again = shutdown::wait_for_signal() => {
                again.context("watch for signals")?;
                result
            }
        }
    })
}

/// Reports the events of the services. Returns only when the cluster cannot continue.
async fn watch(
    supervisor: &mut Supervisor,
    plan: &Plan,
    processes: bool,
    restart: bool,
) -> Failure {
    let started_at = Instant::now();
    let (mut welcomed, mut reported_waiting, mut usable) = (false, false, None);
    loop {
        if !welcomed && is_up(supervisor, usable) {
            welcomed = true;
            if plan.is_new {
                welcome::wait_until_whole(plan).await;
            }
            let volumes = if plan.is_new { None } else { welcome::volumes(plan).await };
            print_out(&welcome::text(plan, supervisor, volumes));
        }
        let wake_at = if welcomed {
            None
        } else {
            let waiting = (!reported_waiting).then_some(started_at + WAITING_AFTER);
            usable.map(|at: Instant| at + READY_GRACE).into_iter().chain(waiting).min()
        };
        let (index, event) = tokio::select! {
            event = supervisor.next() => event,
            () = sleep_until(wake_at.unwrap_or(started_at)), if wake_at.is_some() => {
                if !reported_waiting && started_at.elapsed() >= WAITING_AFTER {
                    reported_waiting = true;
                    print_out(&format!("{}\n{}", waiting(supervisor, plan), plan.joined_note()));
                }
                continue;
            }
        };
        let name = plan.name_of(index);
        match event {
            ServiceEvent::Ready if index == BALANCER => usable = Some(Instant::now()),
            ServiceEvent::Started(Some(pid)) if welcomed => {
                print_out(&format!("{name} runs as process {pid}.\n"));
            }
            ServiceEvent::Exited(result) => {
                let reason = result.err().unwrap_or_else(|| "exited unexpectedly".to_owned());
                // A process can be restarted, automatically or by hand. Manual restarts are
                // invisible here, so exits do not prove that the cluster is down.
                let may_restart = welcomed && (processes || restart);
                if !may_restart && !can_continue(supervisor, plan, index, welcomed) {
                    return anyhow::anyhow!("{name}: {reason}").into();
                }
                print_err(&format!("{name}: {reason}"));
            }
            ServiceEvent::Started(_) | ServiceEvent::Ready | ServiceEvent::Drained => {}
        }
    }
}

/// Prints to standard output and ignores errors. The cluster must keep running, and stop cleanly,
/// even if Ctrl-C has killed the reader of a pipe.
pub(crate) fn print_out(text: &str) {
    let mut stdout = std::io::stdout();
    let _ = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
}

/// Prints a line to standard error and ignores errors.
pub(crate) fn print_err(line: &str) {
    nbd_service::stderr::print_line(&nbd_rpc::strip_os_error_codes(line));
}

/// Whether volumes are usable, and either no service is still starting or the grace period is over.
fn is_up(supervisor: &Supervisor, usable: Option<Instant>) -> bool {
    let mut others = supervisor.replicas().chain([CONTROL]);
    let all = others.all(|index| supervisor.state(index) != ServiceState::Starting);
    usable.is_some_and(|since| all || since.elapsed() >= READY_GRACE)
}

/// Whether the cluster can continue after the service at `index` has exited.
fn can_continue(supervisor: &Supervisor, plan: &Plan, index: usize, welcomed: bool) -> bool {
    if welcomed {
        return supervisor.replicas().any(|index| supervisor.state(index) != ServiceState::Exited);
    }
    if index == BALANCER || index == CONTROL || plan.is_new {
        return false;
    }
    let lives = |node: &&nbd_model::NodeName| {
        plan.index_of(node).is_none_or(|index| supervisor.state(index) != ServiceState::Exited)
    };
    let has_majority =
        |nodes: &[nbd_model::NodeName]| nodes.iter().filter(lives).count() * 2 > nodes.len();
    plan.placed.shard_map().shards().all(|(_, nodes)| has_majority(nodes))
}

fn waiting(supervisor: &Supervisor, plan: &Plan) -> String {
    let indices = [BALANCER, CONTROL].into_iter().chain(supervisor.replicas());
    let starting = indices.filter(|index| supervisor.state(*index) == ServiceState::Starting);
    let starting: Vec<&str> = starting.map(|index| plan.name_of(index)).collect();
    let (starting, http) = (starting.join(", "), &plan.http);
    format!("Still waiting for {starting}. To see why: curl http://{http}/health")
}

/// Combines the errors that services reported during the shutdown.
fn stopped(plan: &Plan, reasons: &[(usize, String)]) -> Result<(), Failure> {
    match reasons {
        [] => Ok(()),
        reasons => {
            let reasons = reasons.iter().map(|(at, why)| format!("{}: {why}", plan.name_of(*at)));
            Err(anyhow::anyhow!(reasons.collect::<Vec<_>>().join("; ")).into())
        }
    }
}
