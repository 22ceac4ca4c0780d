//! The work that needs no request. Shard 0 has its records, and leases say who does it.
//!
//! - `repositories`, `jobs`, `restores`: the cluster's own backups, which run in `copies`.
//! - `saved_settings`: stores the settings of the cluster beside its backups.
//! - `notifications`: sends the problems of health to receivers.
//! - `tasks`: starts a task for each entry of a record, and stops work whose lease is lost.
//! - `health`, `operations`: add this work to the warnings and the operations of the cluster.

pub(crate) mod copies;
pub(crate) mod health;
pub(crate) mod jobs;
pub(crate) mod notifications;
pub(crate) mod operations;
pub(crate) mod repositories;
pub(crate) mod restores;
mod saved_settings;
mod tasks;

use std::ops::Deref;
use std::sync::Arc;

use self::copies::Copies;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// The [`Api`], and the state that only this process has about its background work.
#[derive(Debug)]
pub(crate) struct Background {
    api: Arc<Api>,
    copies: Copies,
    repositories: repositories::State,
    jobs: jobs::State,
    notifications: notifications::State,
}

/// The [`Scope`] of a request that also needs the state of the background work.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) scope: Scope,
    pub(crate) background: Arc<Background>,
}

impl Background {
    pub(crate) fn new(api: Arc<Api>, copies: Copies) -> Arc<Self> {
        Arc::new(Self {
            api,
            copies,
            repositories: repositories::State::default(),
            jobs: jobs::State::default(),
            notifications: notifications::State::default(),
        })
    }

    /// Runs jobs, restores and notifications until the shutdown.
    pub(crate) async fn run(self: Arc<Self>) {
        let has_key = self.sealer.is_configured();
        let work = async {
            if has_key {
                tokio::join!(
                    repositories::run(&self),
                    jobs::run(&self),
                    repositories::requested::run(&self),
                    restores::run(&self),
                    notifications::run(&self),
                );
            }
            self.shutdown.started().await;
        };
        // A process without the key reports too, so that health can name it.
        let is_needed = || self.cluster.map().is_some_and(|map| has_key || !map.records.is_empty());
        self.peers.report_during(&self.cluster, is_needed, work).await;
    }
}

impl Deref for Background {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.api
    }
}

impl Context {
    /// For a handler that needs no more than the scope.
    pub(crate) fn scope(&self) -> Scope {
        self.scope.clone()
    }
}

impl Deref for Context {
    type Target = Scope;

    fn deref(&self) -> &Scope {
        &self.scope
    }
}
