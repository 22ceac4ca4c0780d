//! Starts and stops a control API.
//!
//! ```text
//!  task          ends when
//!  HTTP server   shutdown begins and all responses are sent
//!  changes       the change completes or fails, even if its client has disconnected
//!  event streams the client leaves, the operation ends, or shutdown begins
//!  reloads       shutdown begins
//!  map           shutdown begins
//!  token file    shutdown begins
//!  CA's files    shutdown begins
//!  background    shutdown begins, and jobs and restores have released their locks
//!  shard count   the nodes have confirmed the number of shards, or shutdown begins
//!  cluster ID    all shards are known to have the ID, or shutdown begins
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nbd_health::cluster::Cluster;

use nbd_service::http::{HTTP_CONNECTIONS_MAX, serve_http};
use nbd_service::listen::{BoundListener, ListenError, bind};
use nbd_service::tasks::BoxFuture;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::trace::{HttpTraces, Service, Tracer, traced};
use nbd_service::{Readiness, Shutdown};
use tracing::{error, info, warn};

use crate::background::Background;
use crate::background::copies::Copies;
use crate::config::Config;
use crate::http::{own_calls, router};
use crate::service::access::needs_certificate;
use crate::service::peers::Peers;

use crate::service::sealing::{Sealer, SealingKeyError};
use crate::service::state::Api;
use crate::tokens::{TokenFileError, Tokens};

/// A running control API.
#[derive(Debug)]
pub struct ControlApi {
    http: SocketAddr,
    readiness: Readiness,
    shutdown: Shutdown,
    shutdown_deadline: Duration,
    tracer: Tracer,
}

/// Why a control API did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tokens(#[from] TokenFileError),
    #[error(transparent)]
    SealingKey(#[from] SealingKeyError),
}

impl ControlApi {
    /// Binds the socket and starts serving. No node needs to be up, because reporting outages is
    /// part of the API's job.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    #[must_use]
    pub fn start(
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(config, metrics))
    }

    async fn start_parts(config: Config, metrics: PrometheusHandle) -> Result<Self, StartError> {
        crate::metrics::describe();
        let tokens = config.token_file.as_deref().map(Tokens::load).transpose()?;
        let sealer = config.sealing_key.as_deref().map(Sealer::open).transpose()?;
        let BoundListener { socket: listener, address: http } =
            bind("HTTP", &config.http, "with --http").await?;
        match &tokens {
            Some(_) => info!(%http, "token authentication enabled"),
            None if needs_certificate(config.tls.as_ref()) => {
                info!(%http, "certificate authentication enabled");
            }
            None if http.ip().is_loopback() => {
                info!(%http, "authentication disabled: all local users have full access");
            }
            None => warn!(
                %http,
                "AUTHENTICATION DISABLED: anyone who can reach this address has full access; set \
                 --token-file, or set --http to a loopback address"
            ),
        }
        let shutdown = Shutdown::new();
        nbd_service::tls::follow(config.tls.as_ref(), &shutdown);
        if let Some(tokens) = &tokens {
            shutdown.spawn(tokens.clone().follow(shutdown.token()));
        }
        let instance = format!("nbd-control at {http}");
        let service = Service {
            name: "nbd-control",
            instance: &instance,
            version: env!("CARGO_PKG_VERSION"),
        };
        let tracer = Tracer::start(&config.trace, service);
        let (readiness, []) = Readiness::new([]);
        let peers = Peers::new(own_name(http), config.instance);
        let api = Api::new(&config, tokens, sealer.unwrap_or_default(), peers, shutdown.clone());
        let (cluster, api) = (api.cluster.clone(), Arc::new(api));
        if let Some(saved) = config.saved_map.clone() {
            shutdown
                .spawn(shutdown.token().run_until_cancelled_owned(saved.keep(config.live.clone())));
        }
        shutdown
            .spawn(shutdown.token().run_until_cancelled_owned(cluster.clone().follow_reloads()));
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(cluster.maps().follow()));
        if config.saved_map.is_none() {
            let watch = cluster.start_contacts().clone().watch(cluster.maps());
            shutdown.spawn(shutdown.token().run_until_cancelled_owned(watch));
        }
        follow_shard_count(&cluster, &shutdown);
        let (id_search, stop) = (cluster.id_search().clone().follow(), shutdown.token());
        shutdown.spawn(async move { _ = stop.run_until_cancelled(id_search).await });
        let name = cluster.config().name().clone();
        api.publish_sealing_key();
        let background = Background::new(Arc::clone(&api), Copies::new(&config, own_calls::open));
        shutdown.spawn(Arc::clone(&background).run());
        if api.ca.is_some() {
            shutdown
                .spawn(shutdown.token().run_until_cancelled_owned(Arc::clone(&api).keep_access()));
        }
        let traces = HttpTraces { tracer: tracer.clone(), sample_randomly: true };
        let router = router(background, readiness.clone(), metrics)
            .layer(axum::middleware::from_fn_with_state(traces, traced));
        let served = serve_http(listener, router, config.tls, shutdown.token());
        shutdown.spawn(served);
        info!(cluster = %name, %http, connections_max = HTTP_CONNECTIONS_MAX, "started");
        let shutdown_deadline = config.shutdown_deadline;
        Ok(Self { http, readiness, shutdown, shutdown_deadline, tracer })
    }

    #[must_use]
    pub const fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// Stops accepting requests, closes the event streams, and finishes in-flight requests within
    /// the shutdown deadline.
    pub async fn stop(self) {
        self.readiness.drain();
        match self.shutdown.drain(self.shutdown_deadline).await {
            Ok(()) => info!("stopped"),
            Err(late) => warn!(%late, "shutdown deadline passed"),
        }
        self.tracer.shutdown().await;
    }
}

/// What messages call this control API.
fn own_name(http: SocketAddr) -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    if http.ip().is_unspecified() {
        format!("{host}:{}", http.port())
    } else {
        format!("{host}/{http}")
    }
}

/// Asks the nodes for the number of shards in the background, and logs a mismatch.
fn follow_shard_count(cluster: &Cluster, shutdown: &Shutdown) {
    let following = cluster.shard_count_check().clone().follow(Box::new(|result| {
        if let Err(error) = result {
            error!(%error, "refusing requests");
        }
    }));
    let stop = shutdown.started();
    shutdown.spawn(async move {
        tokio::select! {
            () = following => {}
            () = stop => {}
        }
    });
}
