//! The handler for `/cluster/tls`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use nbd_api::time::from_millis;
use nbd_api::{PlainClient, PlainConnections, ProcessKind, TlsProcess, TlsSettings, TlsStatus};
use nbd_health::cluster::{CallError, Cluster, Route};
use nbd_health::overview::Overview;
use nbd_rpc::v1;
use tokio::time::Instant;

use super::input::Params;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;
use crate::service::views::id_of_bytes;

/// The most plain clients in an answer, and the sessions that one call asks a shard for.
const CLIENTS_MAX: u32 = 1000;

/// Show the state of TLS
///
/// Returns the policy and the certificate of each process, and the clients and connections that do
/// not use TLS. Require TLS only when every process has a certificate and both lists are empty.
#[utoipa::path(
    get, path = "/cluster/tls", tag = "cluster", operation_id = "getTlsStatus",
    responses((status = 200, description = "The state of TLS.", body = TlsStatus))
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<TlsStatus>, ErrorResponse> {
    params.none()?;
    let (cluster, time) = (&api.cluster, api.list_deadline());
    let clients = cluster.ask_all(|cluster, route| plain_clients(cluster, route, time));
    let (overview, clients) = tokio::join!(Overview::of_all(cluster, time), clients);
    let mut status = processes(&overview, cluster.id_search().cluster().security().status());
    for (shard, clients) in clients {
        match clients {
            Ok(clients) => status.plain_clients.extend(clients),
            Err(_) => status.missing_shards.push(shard.0),
        }
    }
    status.more_plain_clients = status.plain_clients.len() > CLIENTS_MAX as usize;
    status.plain_clients.truncate(CLIENTS_MAX as usize);
    Ok(Json(status))
}

/// Lists the processes and their plain connections. `own` is the state of this control API.
pub(super) fn processes(overview: &Overview, own: Option<v1::TlsStatus>) -> TlsStatus {
    let mut status = TlsStatus {
        processes: Vec::new(),
        plain_connections: Vec::new(),
        plain_clients: Vec::new(),
        more_plain_clients: false,
        missing_shards: Vec::new(),
    };
    // Each load balancer reports to several nodes.
    let mut balancers = BTreeMap::new();
    for (name, node) in &overview.nodes {
        let reply = node.answer.as_ref();
        add(&mut status, name, ProcessKind::Node, reply.map(|reply| reply.tls.as_ref()));
        for balancer in reply.iter().flat_map(|reply| &reply.balancers) {
            balancers.insert((&balancer.name, balancer.instance), balancer.tls.as_ref());
        }
    }
    for ((name, _), tls) in balancers {
        add(&mut status, name, ProcessKind::Balancer, Ok(tls));
    }
    add(&mut status, "control", ProcessKind::Control, Ok(own.as_ref()));
    status
}

fn add(
    status: &mut TlsStatus,
    name: &str,
    kind: ProcessKind,
    answer: Result<Option<&v1::TlsStatus>, &String>,
) {
    let tls = answer.ok().flatten();
    let plain = tls.iter().flat_map(|tls| &tls.plain).cloned();
    status.plain_connections.extend(plain.map(|plain| {
        let v1::PlainConnections { incoming, peer, count, reason } = plain;
        PlainConnections { process: name.to_owned(), incoming, peer, count, reason }
    }));
    let tls = tls.map(|tls| TlsSettings {
        clients: tls.clients_policy.clone(),
        nodes: tls.nodes_policy.clone(),
        http: tls.http_policy.clone(),
        serial: tls.serial.clone(),
        expires: from_millis(tls.expires_ms),
    });
    let error = answer.err().cloned();
    status.processes.push(TlsProcess { name: name.to_owned(), kind, tls, error });
}

/// Reads the sessions of a shard, until it has found more than [`CLIENTS_MAX`] plain clients.
async fn plain_clients(
    cluster: Cluster,
    route: Route,
    time: Duration,
) -> Result<Vec<PlainClient>, CallError> {
    let (deadline, mut clients) = (Instant::now() + time, Vec::new());
    let mut request = v1::ListSessionsRequest { limit: CLIENTS_MAX, ..Default::default() };
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let (_, page) = cluster.list_sessions(route.clone(), left, request.clone()).await?;
        let last = page.sessions.last().filter(|_| page.more).map(|last| last.id.clone());
        clients.extend(page.sessions.into_iter().filter_map(plain_client));
        match last {
            Some(last) if clients.len() <= CLIENTS_MAX as usize => request.after = last,
            _ => return Ok(clients),
        }
    }
}

fn plain_client(session: v1::SessionView) -> Option<PlainClient> {
    let attachment = session.attachment.filter(|attachment| !attachment.tls)?;
    Some(PlainClient {
        session: format!("{:032x}", id_of_bytes(&session.id)),
        volume: session.name,
        client: attachment.client,
        via: attachment.via,
    })
}
