//! Mutual TLS on node ports: which connections use it, and who is at their other end.
//!
//! | `nodes` in the policy | a caller | a node |
//! | --- | --- | --- |
//! | no TLS directory | connects plain | accepts only plain |
//! | `off` | connects plain | accepts both |
//! | `allow` | tries TLS, and connects plain if that fails | accepts both |
//! | `require` | connects only with TLS | accepts only TLS |
//!
//! - `connect`, `accept`: the two sides of a new connection.
//! - `connection`: [`NodeConnection`], their result.
//! - `plain`: lists the plain connections, and closes them when TLS works or is required.
//!
//! [`access`](crate::access) decides what a caller may do. A TLS stream closes itself when the
//! peer's certificate is revoked.

mod accept;
mod connect;
mod connection;
mod plain;

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use nbd_model::{ClusterName, NodeName};
use nbd_planted::{Fault, is_planted};
use nbd_tls::{Mode, Tls};
use parking_lot::Mutex;

pub use self::connect::Callee;
pub use self::connection::NodeConnection;
use self::plain::PlainConnections;
use crate::{RecentWarnings, v1};

/// A node's first byte on a relay with TLS. It tells the caller that its certificate was accepted.
/// A gRPC server needs no such byte, because it sends its settings first.
const RELAY_ACCEPTED: u8 = 1;

/// Each report of a load balancer has the list, and health names only a few.
const OUTDATED_CLIENTS_MAX: usize = 16;

/// How one process secures its connections to and from node ports. The default uses no TLS. Clones
/// share their state.
#[derive(Debug, Clone, Default)]
pub struct Security(Option<Arc<Shared>>);

/// What this process is. Its certificate must say the same.
#[derive(Debug, Clone)]
pub enum OwnRole {
    Node(NodeName),
    Balancer,
    Control,
    /// `nbdctl`, which may have any certificate and never connects plain.
    Operator,
}

#[derive(Debug)]
struct Shared {
    tls: Tls,
    cluster: ClusterName,
    role: OwnRole,
    plain: PlainConnections,
    /// Peers repeat a failed attempt every second. A leaf lock.
    warnings: Mutex<RecentWarnings>,
}

impl Security {
    /// Follows the policy of `tls`. Without `tls`, all connections are plain.
    #[must_use]
    pub fn new(tls: Option<Tls>, cluster: &ClusterName, role: OwnRole) -> Self {
        Self(tls.map(|tls| {
            let (plain, warnings) = Default::default();
            Arc::new(Shared { tls, cluster: cluster.clone(), role, plain, warnings })
        }))
    }

    /// Describes the metric of plain connections.
    pub fn describe_metrics() {
        metrics::describe_gauge!(
            "tls_plain_connections",
            "Open connections to or from node ports that do not use TLS, by reason."
        );
    }

    /// Whether the process has a TLS directory.
    #[must_use]
    pub const fn has_tls(&self) -> bool {
        self.0.is_some()
    }

    /// The TLS directory of the process.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        Some(&self.0.as_ref()?.tls)
    }

    /// The policy, the certificate and the plain connections. `None` without a TLS directory.
    #[must_use]
    pub fn status(&self) -> Option<v1::TlsStatus> {
        let Shared { tls, plain, role, .. } = &**self.0.as_ref()?;
        let (policy, certificate) = (tls.policy(), tls.certificate()?);
        let ms = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().saturating_mul(1000)
        };
        let expiring = tls.expiring().into_iter().filter_map(|(file, expiry)| {
            let (ca, expires_ms) = (expiry?.is_ca, ms(expiry?.not_after));
            Some(v1::ExpiringCertificate { file: file.to_owned(), ca, expires_ms })
        });
        let reload_error = tls.problems().first().map(ToString::to_string).unwrap_or_default();
        let renewal_error = tls.renewal_error().unwrap_or_default();
        let outdated = tls.outdated_peers().into_iter().take(OUTDATED_CLIENTS_MAX);
        let outdated =
            outdated.map(|it| v1::OutdatedClient { volume: it.purpose, refused: it.is_refused });
        Some(v1::TlsStatus {
            hosts: if matches!(role, OwnRole::Balancer) { certificate.hosts() } else { Vec::new() },
            revocation_number: Some(tls.revocation_number()),
            clients_policy: policy.clients.to_string(),
            nodes_policy: policy.nodes.to_string(),
            http_policy: policy.http.to_string(),
            serial: certificate.identity.serial,
            expires_ms: ms(certificate.not_after),
            plain: plain.to_wire(),
            warnings: Some(v1::TlsWarnings {
                expiring: expiring.collect(),
                reload_error,
                renewal_error,
                store_error: tls.store_error().unwrap_or_default(),
                outdated_clients: outdated.collect(),
            }),
        })
    }
}

impl Shared {
    fn mode(&self) -> Mode {
        match self.role {
            OwnRole::Operator => Mode::Require,
            _ => self.tls.policy().nodes,
        }
    }

    /// With `require`, neither side of a connection falls back to plain.
    fn forbids_plain(&self) -> bool {
        self.mode() == Mode::Require && !is_planted(Fault::FallbackUnderRequire)
    }

    /// Whether to log a warning about `subject`.
    fn is_news(&self, subject: &str) -> bool {
        self.warnings.lock().is_due(subject, Instant::now())
    }
}
