//! Who may call what on a node port.
//!
//! The certificate decides who a peer is. The server checks [`RULES`] before it dispatches a call,
//! and services compare the names in messages with the [`Credentials`].
//!
//! A plain connection has no certificate and may do everything. The policy `require` ends that.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use nbd_planted::{Fault, is_planted};
use nbd_tls::Identity;
use nbd_tls::Role::{self, Admin, Balancer, Control, Node};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;
use tonic::{Request, Status};
use tracing::warn;

use crate::server::{HttpReply, HttpRequest};
use crate::{CallRefusal, RecentWarnings};

/// The roles that may call a method, or all methods of a service. The first match counts. Only
/// nodes may call what is not listed.
pub const RULES: [(&str, &[Role]); 28] = [
    ("RaftTransport", &[Node]),
    ("Chunks", &[Node]),
    ("Session", FRONT_ENDS),
    ("TlsReports", FRONT_ENDS),
    // Load balancers learn the cluster ID and the number of shards from this call.
    ("Control/GetNode", &[Node, Balancer, Control, Admin]),
    ("Control/StepCut", &[Node]),
    ("Control", MANAGERS),
    // A node makes these calls about itself, or as the leader.
    ("Admin/Formation", &[Node]),
    ("Admin/Host", &[Node]),
    ("Admin/Join", &[Node]),
    ("Admin/Promote", &[Node]),
    ("Admin/MayRestart", &[Node]),
    ("Admin/PrepareFormatLevel", &[Node]),
    ("Admin/PrepareSplit", &[Node]),
    // Only the planner has a number for the new shard.
    ("Admin/Split", &[Node]),
    ("Admin", MANAGERS),
    ("Map/GetMap", &[Node, Balancer, Control, Admin]),
    ("Map/AnswerRestart", &[Node]),
    ("Map/Register", &[Node]),
    ("Map/ReserveRecovery", &[Node]),
    ("Map/SetAccess", &[Node, Control]),
    ("Map/SetRecord", &[Node, Control]),
    ("Map/ReportControl", &[Node, Control]),
    ("Map", MANAGERS),
    ("Planner/Report", &[Node]),
    ("Planner", MANAGERS),
    ("History/CopyRecords", &[Node]),
    ("History", MANAGERS),
];

/// The roles that serve NBD clients. Only they may open relays.
const FRONT_ENDS: &[Role] = &[Node, Balancer];

const MANAGERS: &[Role] = &[Node, Control, Admin];

/// What a caller has proved about itself. A caller without TLS has proved nothing.
#[derive(Debug, Clone, Default)]
pub struct Credentials(Option<Arc<Identity>>);

impl Credentials {
    /// `identity` is the owner of a verified certificate.
    #[must_use]
    pub fn new(identity: Option<Identity>) -> Self {
        Self(identity.map(Arc::new))
    }

    /// The credentials of the connection on which `request` arrived.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }

    /// Whether the caller has a certificate.
    #[must_use]
    pub const fn is_verified(&self) -> bool {
        self.0.is_some()
    }

    /// The caller's name, if it has the certificate of a node.
    #[must_use]
    pub fn node(&self) -> Option<&str> {
        self.0.as_deref().filter(|caller| caller.role == Node).map(|caller| caller.name.as_str())
    }

    /// Checks a message that names its sender as the node `claimed`.
    ///
    /// # Errors
    /// [`CallRefusal::Impostor`].
    pub fn check_node(&self, claimed: &str) -> Result<(), CallRefusal> {
        let Some(caller) = &self.0 else { return Ok(()) };
        if self.node() == Some(claimed) || is_planted(Fault::IdentityFromMessage) {
            return Ok(());
        }
        Err(CallRefusal::Impostor { claimed: excerpt(claimed), caller: caller.to_string() })
    }

    /// Checks that the caller may open a relay.
    ///
    /// # Errors
    /// [`CallRefusal::Forbidden`].
    pub fn check_relay(&self) -> Result<(), CallRefusal> {
        self.check_role(FRONT_ENDS, "relays")
    }

    /// Checks that the caller may call the method with this HTTP path.
    fn check_call(&self, path: &str) -> Result<(), CallRefusal> {
        let method = path.strip_prefix("/cinderblock.v1.").unwrap_or(path);
        let service = method.split_once('/').map(|(service, _)| service);
        let rule = RULES.iter().find(|(name, _)| *name == method || Some(*name) == service);
        self.check_role(rule.map_or(&[Node], |(_, roles)| roles), method)
    }

    fn check_role(&self, roles: &[Role], what: &str) -> Result<(), CallRefusal> {
        let Some(caller) = self.0.as_ref().filter(|caller| !roles.contains(&caller.role)) else {
            return Ok(());
        };
        let needed = roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ");
        Err(CallRefusal::Forbidden { caller: caller.to_string(), what: excerpt(what), needed })
    }
}

/// Shortens a caller's text for an error. No valid name of a node or method is longer.
fn excerpt(text: &str) -> String {
    text[..text.floor_char_boundary(64)].to_owned()
}

/// The services of a node, behind the check of [`RULES`].
#[derive(Debug, Clone)]
pub(crate) struct Guarded {
    services: Routes,
    refusals: Arc<Mutex<RecentWarnings>>,
}

impl Guarded {
    pub(crate) fn new(services: Routes) -> Self {
        Self { services: services.prepare(), refusals: Arc::default() }
    }
}

impl Service<HttpRequest> for Guarded {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = HttpReply;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<HttpRequest>::poll_ready(&mut self.services, context)
    }

    fn call(&mut self, request: HttpRequest) -> HttpReply {
        let caller = request.extensions().get::<Credentials>();
        let Some(Err(refusal)) = caller.map(|caller| caller.check_call(request.uri().path()))
        else {
            return Box::pin(self.services.call(request));
        };
        if self.refusals.lock().is_due(&refusal.to_string(), Instant::now()) {
            warn!(why = %refusal, "call refused");
        }
        Box::pin(std::future::ready(Ok(Status::from(refusal).into_http())))
    }
}
