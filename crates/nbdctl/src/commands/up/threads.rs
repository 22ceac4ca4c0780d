//! Runs all services in this process. Each service has its own threads, which keeps its metrics and
//! log lines separate.
//!
//! If a replica fails, or any thread or task of a service panics, that service is abandoned as if
//! its process had exited. The other services keep running.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

use anyhow::Context as _;
use nbd_control::ControlApi;
use nbd_lb::LoadBalancer;
use nbd_replica::Replica;
use nbd_service::panics::{self, PanicWatch};
use nbd_service::telemetry::ThreadRecorder;
use nbd_service::{Failure, Reloader, program};
use tokio::runtime::Runtime;

use super::plan::{BALANCER_NAME, CONTROL_NAME, Plan};
use super::supervisor::{Phase, READY_POLL, ServiceEvent, ServiceHandle, Supervisor};

/// Maximum number of worker threads per service. Small, because the services may share a laptop.
const WORKERS_MAX: usize = 4;

/// A service and its configuration.
enum Service {
    Balancer(Box<nbd_lb::Config>),
    Control(Box<nbd_control::Config>),
    Replica(Box<nbd_replica::Config>),
}

/// Starts all services.
///
/// # Errors
/// A thread, runtime or metrics recorder cannot be created.
pub(super) fn start(plan: &Plan) -> Result<Supervisor, Failure> {
    let mut services = vec![
        (BALANCER_NAME.to_owned(), Service::Balancer(Box::new(plan.balancer()?))),
        (CONTROL_NAME.to_owned(), Service::Control(Box::new(plan.control()?))),
    ];
    for node in plan.cluster.nodes() {
        let config = Box::new(plan.replica(node.name.clone())?);
        services.push((node.name.to_string(), Service::Replica(config)));
    }
    panics::install();
    let (supervisor, handles) = Supervisor::new(services.len());
    for ((name, service), handle) in services.into_iter().zip(handles) {
        let recorder = ThreadRecorder::new()?;
        let panics = PanicWatch::default();
        let runtime = runtime(&name, recorder, panics.clone());
        let runtime = runtime.context("start the threads of a service")?;
        let cluster = plan.cluster.clone();
        let member = move || {
            panics.enter();
            recorder.enter();
            Reloader::register_metrics(&cluster);
            run(service, recorder, runtime, handle, &panics);
        };
        thread::Builder::new().name(name).spawn(member).context("start a thread")?;
    }
    Ok(supervisor)
}

/// Builds a runtime whose threads use the service's name, metrics recorder and panic watch.
fn runtime(name: &str, recorder: ThreadRecorder, panics: PanicWatch) -> std::io::Result<Runtime> {
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    program::runtime()
        .worker_threads(cores.min(WORKERS_MAX))
        .thread_name(name)
        .on_thread_start(move || {
            recorder.enter();
            panics.enter();
        })
        .build()
}

/// Runs a service on the current thread, and reports its exit.
fn run(
    service: Service,
    recorder: ThreadRecorder,
    runtime: Runtime,
    mut handle: ServiceHandle,
    panics: &PanicWatch,
) {
    let run_once = || {
        runtime.block_on(async {
            handle.report(ServiceEvent::Started(None)).await;
            match service {
                Service::Balancer(config) => tokio::select! {
                    result = balance(*config, recorder, &mut handle) => result,
                    reason = panics.wait() => Err(reason),
                },
                Service::Control(config) => tokio::select! {
                    result = control(*config, recorder, &mut handle) => result,
                    reason = panics.wait() => Err(reason),
                },
                // A replica handles panics itself, so that it is abandoned with its directory still
                // locked.
                Service::Replica(config) => replicate(*config, recorder, &mut handle).await,
            }
        })
    };
    let result = catch_unwind(AssertUnwindSafe(run_once));
    let result = result.unwrap_or_else(|_| Err("panicked; see the message above".to_owned()));
    // Do not wait for reads, which may hang forever on a failed disk.
    runtime.shutdown_background();
    handle.report_blocking(ServiceEvent::Exited(result));
}

async fn balance(
    config: nbd_lb::Config,
    recorder: ThreadRecorder,
    handle: &mut ServiceHandle,
) -> Result<(), String> {
    let mut stopping = handle.clone();
    let balancer = tokio::select! {
        started = LoadBalancer::start(config, recorder.handle()) => {
            started.map_err(|error| in_one_line(error.into()))?
        }
        () = stopping.wait_for_phase(Phase::Drain) => return Ok(()),
    };
    tokio::select! {
        () = report_ready(handle, || balancer.is_ready()) => {}
        () = stopping.wait_for_phase(Phase::Drain) => {}
    }
    stopping.wait_for_phase(Phase::Drain).await;
    balancer.stop().await;
    Ok(())
}

async fn control(
    config: nbd_control::Config,
    recorder: ThreadRecorder,
    handle: &mut ServiceHandle,
) -> Result<(), String> {
    let control = tokio::select! {
        started = ControlApi::start(config, recorder.handle()) => {
            started.map_err(|error| in_one_line(error.into()))?
        }
        () = handle.wait_for_phase(Phase::Drain) => return Ok(()),
    };
    handle.report(ServiceEvent::Ready).await;
    handle.wait_for_phase(Phase::Drain).await;
    control.stop().await;
    Ok(())
}

async fn replicate(
    config: nbd_replica::Config,
    recorder: ThreadRecorder,
    handle: &mut ServiceHandle,
) -> Result<(), String> {
    let mut stopping = handle.clone();
    let replica = tokio::select! {
        started = Replica::start(config, recorder.handle()) => {
            started.map_err(|error| in_one_line(error.into()))?
        }
        () = stopping.wait_for_phase(Phase::Drain) => return Ok(()),
    };
    let ready = async {
        report_ready(handle, || replica.is_ready()).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = stopping.wait_for_phase(Phase::Drain) => {}
        reason = replica.failed() => {
            replica.abandon();
            return Err(reason);
        }
        () = ready => unreachable!("the readiness future never completes"),
    }
    replica.drain().await;
    handle.report(ServiceEvent::Drained).await;
    handle.wait_for_phase(Phase::Stop).await;
    replica.finish().await
}

async fn report_ready(handle: &ServiceHandle, is_ready: impl Fn() -> bool) {
    while !is_ready() {
        tokio::time::sleep(READY_POLL).await;
    }
    handle.report(ServiceEvent::Ready).await;
}

fn in_one_line(error: anyhow::Error) -> String {
    format!("{error:#}")
}
