//! Chooses a server as a device does, and attaches there.
//!
//! Several servers may answer `NBD_OPT_INFO`, which changes nothing. That answer also fixes the
//! session which the later `NBD_OPT_GO` may replace. So a caller that finds its client present in
//! between never ends the session of the client's successor.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nbd_attach::limits::{ATTACH_TIMEOUT, DESCRIBE_TIMEOUT, STALL_TIMEOUT};
use nbd_client::{Answer, Candidate, ConnectError, Features, Negotiation, Preference, Turn};
use nbd_net::{Connector, own_address};
use nbd_proto::constants::option_reply::{ERR_PLATFORM, ERR_POLICY, ERR_SHUTDOWN, ERR_UNKNOWN};
use nbd_proto::limits::LIST_REPLY_BYTES_MAX;
use nbd_proto::{ExportName, ExportRefusal, RemoteExport};
use nbd_service::machine;
use nbd_tls::Tls;
use tokio::time::{Instant, timeout};

use crate::link::Link;

/// The load balancers of a cluster, and how to reach them.
#[derive(Debug, Clone)]
pub struct Servers {
    /// Each as `host:port`.
    pub addresses: Vec<String>,
    /// The TLS directory, which is read for every connection. The addresses that it has learnt from
    /// the cluster replace the given ones.
    pub tls: Option<PathBuf>,
    pub preference: Preference,
}

/// A connection on which a server has described an export.
#[derive(Debug)]
pub(crate) struct Offer {
    negotiation: Negotiation,
    features: Features,
    pub(crate) server: String,
    pub(crate) export: RemoteExport,
}

/// A connection that has attached an export.
#[derive(Debug)]
pub(crate) struct Attachment {
    pub(crate) link: Link,
    pub(crate) server: String,
    pub(crate) export: RemoteExport,
}

/// Why no server serves an export. Later variants say more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0}")]
    Unreachable(String),
    /// A server has answered, and another attempt may succeed.
    #[error("{0}")]
    Temporary(String),
    /// The type and the text of the server's reply.
    #[error("{1}")]
    Final(u32, String),
}

impl Servers {
    /// Asks the servers for `export`, and returns the nearest one. `avoid` is asked only while no
    /// other answers.
    pub(crate) async fn offer(
        &self,
        export: &ExportName,
        features: Features,
        avoid: Option<&str>,
    ) -> Result<Offer, Refusal> {
        let candidates = self.current().into_iter().map(|address| Candidate {
            turn: if Some(address.as_str()) == avoid { Turn::Fallback } else { Turn::Normal },
            address,
        });
        self.choose(candidates.collect(), export, features).await
    }

    /// Like [`Self::offer`], but only a server on this machine counts.
    pub(crate) async fn own_offer(&self, export: &ExportName, features: Features) -> Option<Offer> {
        let mut own = Vec::new();
        for address in self.current() {
            let is_own = |it: SocketAddr| own_address::is_own(own_address::reachable(it).ip());
            if tokio::net::lookup_host(&address).await.is_ok_and(|mut found| found.any(is_own)) {
                own.push(Candidate { address, turn: Turn::Normal });
            }
        }
        self.choose(own, export, features).await.ok().filter(|it| is_on_this_machine(&it.export))
    }

    /// The exports, and why some may be missing.
    pub(crate) async fn list(&self) -> (Vec<(ExportName, String)>, Option<Refusal>) {
        let (mut exports, mut refusal) = (Vec::new(), Some(no_server()));
        for server in self.current() {
            let mut bytes = 0;
            exports.clear();
            let keep = |name: ExportName, description: String| {
                bytes += size_of::<(ExportName, String)>() + name.as_str().len();
                bytes += description.len();
                exports.extend((bytes <= 2 * LIST_REPLY_BYTES_MAX).then_some((name, description)));
            };
            let list = async {
                let tcp = Connector::fresh_only().connect(&server).await?;
                let mut negotiation = Negotiation::new(tcp, &server, self.certificates()?);
                let listed = negotiation.list(keep).await;
                negotiation.abort().await;
                Ok(listed?)
            };
            refusal = within(ATTACH_TIMEOUT, &server, list).await.err();
            if !matches!(refusal, Some(Refusal::Unreachable(_))) {
                break;
            }
        }
        (exports, refusal)
    }

    fn current(&self) -> Vec<String> {
        nbd_attach::current_servers(&self.addresses, self.tls.as_deref())
    }

    fn certificates(&self) -> Result<Option<Tls>, Refusal> {
        let tls = self.tls.as_deref().map(Tls::open_client).transpose();
        tls.map_err(|error| Refusal::Unreachable(error.to_string()))
    }

    async fn choose(
        &self,
        candidates: Vec<Candidate>,
        export: &ExportName,
        features: Features,
    ) -> Result<Offer, Refusal> {
        let tls = self.certificates()?;
        let ask = |server: String| {
            let (tls, export) = (tls.clone(), export.clone());
            async move {
                let ask = |at| describe(at, server.clone(), tls.clone(), export.clone(), features);
                // A stale address may belong to another cluster, and NBD cannot detect that.
                within(DESCRIBE_TIMEOUT, &server, Connector::fresh_only().reach(&server, ask)).await
            }
        };
        let is_final = |refusal: &Refusal| matches!(refusal, Refusal::Final(ERR_POLICY, _));
        let chosen = self.preference.choose(candidates, ask, is_final).await;
        chosen.map_err(|refusals| refusals.into_iter().max().unwrap_or_else(no_server))
    }
}

impl Offer {
    /// Sends `NBD_OPT_GO`. The caller must have found its client present after it got the offer.
    pub(crate) async fn attach(self, export: &ExportName) -> Result<Attachment, Refusal> {
        let Self { negotiation, features, server, .. } = self;
        let go = async { Ok(negotiation.go(export).await?) };
        let (stream, attached) = within(ATTACH_TIMEOUT, &server, go).await?;
        let allocation_context = attached.allocation_context.is_some();
        if features != (Features { replies: attached.replies, allocation_context }) {
            return Err(Refusal::Temporary(format!("{server} lacks a feature of the client")));
        }
        Ok(Attachment {
            link: Link::new(stream, features.replies),
            server,
            export: attached.export,
        })
    }

    /// Ends the connection.
    pub(crate) async fn into_export(self) -> RemoteExport {
        self.negotiation.abort().await;
        self.export
    }
}

impl Refusal {
    /// Whether the cluster has withdrawn the export from a client that had it.
    pub(crate) const fn ends_client(&self) -> bool {
        matches!(self, Self::Final(ERR_POLICY | ERR_UNKNOWN, _))
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Unreachable(error.to_string())
    }
}

impl From<ConnectError> for Refusal {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Refused { error: ERR_PLATFORM | ERR_SHUTDOWN, message } => {
                Self::Temporary(message)
            }
            ConnectError::Refused { error, message } => Self::Final(error, message),
            other => Self::Unreachable(other.to_string()),
        }
    }
}

impl From<Refusal> for ExportRefusal {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Unreachable(why) => {
                Self::Forwarded(ERR_PLATFORM, format!("no load balancer answers: {why}"))
            }
            Refusal::Temporary(why) => Self::Forwarded(ERR_PLATFORM, why),
            Refusal::Final(error, why) => Self::Forwarded(error, why),
        }
    }
}

pub(crate) fn is_on_this_machine(export: &RemoteExport) -> bool {
    export.locality.is_some_and(|locality| locality.machine == machine::id())
}

async fn describe(
    address: SocketAddr,
    server: String,
    tls: Option<Tls>,
    export: ExportName,
    features: Features,
) -> Result<Answer<Offer>, Refusal> {
    let started_at = Instant::now();
    let stream = nbd_attach::connect_to_server(address, tls.as_ref(), STALL_TIMEOUT).await?;
    let round_trip = started_at.elapsed();
    let mut negotiation = Negotiation::with_features(stream, &server, tls, features);
    let export = negotiation.describe(&export).await?;
    let locality = export.locality;
    Ok(Answer { value: Offer { negotiation, features, server, export }, locality, round_trip })
}

/// Also names the server in a failure that concerns only this server.
async fn within<T>(
    max: Duration,
    server: &str,
    work: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    match timeout(max, work).await.unwrap_or_else(|_| Err(ConnectError::TimedOut(max).into())) {
        Err(Refusal::Unreachable(why)) => Err(Refusal::Unreachable(format!("{server}: {why}"))),
        result => result,
    }
}

fn no_server() -> Refusal {
    Refusal::Unreachable("no address is known".to_owned())
}
