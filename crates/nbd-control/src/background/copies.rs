//! Lets this process run backups and restores with `nbd-copy`.
//!
//! ```text
//!  a copy, on threads of its own ─┬─ calls ─▶ the handlers of this process
//!                                 └─ NBD ───▶ servers: a load balancer or node
//! ```

mod servers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nbd_access::Principal;
use nbd_api::ProblemType;
use nbd_copy::{
    ControlApi, CopyOptions, Failure, FailureKind, ManagedCluster, Progress, RateLimit, Reporter,
};
use nbd_service::HostPort;
use nbd_service::workers::Threads;
use tokio::runtime::Handle;

use tracing::{debug, warn};

use crate::background::Background;
use crate::config::Config;
use crate::service::problem::ErrorResponse;
use crate::service::scope::OwnCaller;

/// How long a copy waits out an outage. Several elections fit into this time.
const RETRY_FOR: Duration = Duration::from_secs(60);

/// The process often shares its machine with a node, which needs the other cores.
const WORKER_THREADS: usize = 2;

/// Gives a copy the handlers of this process, with the rights of a caller.
pub(crate) type OpenApi = fn(&Arc<Background>, OwnCaller) -> Arc<dyn ControlApi>;

/// What all copies of this process share.
#[derive(Debug)]
pub(crate) struct Copies {
    /// A repository that hangs thus takes no thread from the API.
    pub(super) threads: Threads,
    /// The runtime of the requests, to which the connections to the nodes belong.
    runtime: Handle,
    open_api: OpenApi,
    /// The load balancers that copies try first.
    nbd_servers: Vec<HostPort>,
    state_dir: Option<PathBuf>,
}

impl Copies {
    /// Call this on the runtime of the requests.
    pub(crate) fn new(config: &Config, open_api: OpenApi) -> Self {
        Self {
            threads: Threads::new("nbd-control:copies", WORKER_THREADS),
            runtime: Handle::current(),
            open_api,
            nbd_servers: config.nbd.clone(),
            state_dir: config.state_dir.clone(),
        }
    }
}

impl Background {
    /// Where a copy must run all work that calls the nodes through gRPC.
    pub(crate) const fn request_runtime(&self) -> &Handle {
        &self.copies.runtime
    }
}

/// The access of copies to the cluster. It also works during a shutdown.
#[derive(Debug)]
pub(crate) struct Connection {
    api: Arc<dyn ControlApi>,
    options: CopyOptions,
}

/// Opens the cluster with the rights of `caller`. Without `records_events`, the changes of the
/// copies appear neither in the events nor in the audit log.
pub(crate) async fn connect(
    api: &Arc<Background>,
    caller: Principal,
    records_events: bool,
) -> Result<Connection, ErrorResponse> {
    let (nbd, certificates) = servers::find(api).await?;
    let state_directory = api.copies.state_dir.as_ref().map(|directory| directory.join("copies"));
    let options = CopyOptions {
        nbd,
        certificates,
        read_limit: None,
        verify: false,
        restart: false,
        retry_for: RETRY_FOR,
        state_directory: state_directory
            .ok_or_else(|| "the control API has no --state-dir".to_owned()),
    };
    let caller = OwnCaller { principal: caller, is_recorded: records_events };
    Ok(Connection { api: (api.copies.open_api)(api, caller), options })
}

impl Connection {
    /// With `restart`, copies build on no earlier work. With `verify`, they compare their result.
    pub(crate) fn thorough(self, restart: bool, verify: bool) -> Self {
        Self { options: CopyOptions { restart, verify, ..self.options }, ..self }
    }

    /// The cluster for one call of `nbd-copy`.
    pub(crate) fn cluster(
        &self,
        progress: Arc<Progress>,
        read_limit: Option<RateLimit>,
    ) -> ManagedCluster {
        let options = CopyOptions { read_limit, ..self.options.clone() };
        ManagedCluster::new(Arc::clone(&self.api), options, progress)
    }
}

/// The progress of a copy whose messages go to the log.
pub(crate) fn progress(subject: String) -> Arc<Progress> {
    Progress::new(Arc::new(Log { subject }))
}

#[derive(Debug)]
struct Log {
    subject: String,
}

/// The texts are fields, so that the log escapes the names in them.
impl Reporter for Log {
    fn info(&self, text: &str) {
        debug!(subject = self.subject.as_str(), text, "a copy advances");
    }

    fn warn(&self, text: &str) {
        warn!(subject = self.subject.as_str(), text, "a copy has a problem");
    }

    fn volume_failed(&self, volume: &str, failure: &Failure) {
        warn!(subject = self.subject.as_str(), volume, %failure, "a copy has failed");
    }
}

impl From<Failure> for ErrorResponse {
    fn from(failure: Failure) -> Self {
        let kind = match failure.kind() {
            FailureKind::NotFound => ProblemType::NotFound,
            FailureKind::Conflict | FailureKind::Cancelled => ProblemType::Conflict,
            FailureKind::Unavailable => ProblemType::Unavailable,
            FailureKind::NotAllowed => ProblemType::Forbidden,
            FailureKind::Invalid => ProblemType::Invalid,
            FailureKind::Other => ProblemType::Internal,
        };
        Self::new(kind, failure.to_string())
    }
}
