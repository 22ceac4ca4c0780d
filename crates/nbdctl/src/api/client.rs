//! The client of `nbd-api-client`, with errors that have hints and exit codes.

use std::io::Read;
use std::time::Duration;

use nbd_api::{Page, ResizeVolume, Volume};
use nbd_api_client::requests::{self, List};
use nbd_api_client::{ApiResponse, Error, ListScope, RESPONSE_TIMEOUT, Reply, Request, Url};
use nbd_service::tls::LoadError;
use serde::de::DeserializeOwned;

use super::enrolled::learn_from;
use super::settings::Settings;
use super::{explain, is_enrolled, open_tls};
use crate::failure::Failure;

/// A blocking client of the control API. [`nbd_api_client::Client`] describes the requests.
#[derive(Debug)]
pub(crate) struct Client {
    /// An unusable TLS directory fails only the commands that send a request.
    api: Result<nbd_api_client::Client, LoadError>,
    settings: Settings,
    /// Whether requests keep the TLS directory current.
    refreshes: bool,
}

impl Client {
    pub(crate) fn new(settings: Settings) -> Self {
        let refreshes = settings.tls.as_deref().is_some_and(is_enrolled);
        let Self { api, settings, .. } = Self::with_timeout(RESPONSE_TIMEOUT, settings);
        let api = api.map(|api| if refreshes { api.following_tls() } else { api });
        Self { api, settings, refreshes }
    }

    /// Like [`new`](Self::new), with a custom timeout for responses. It spends no time on a
    /// refresh of the TLS directory.
    pub(crate) fn with_timeout(response_timeout: Duration, settings: Settings) -> Self {
        let Settings { server, token, tls, .. } = &settings;
        let api = nbd_api_client::Client::new(server.clone(), token.clone(), tls.as_deref());
        let api = api.map(|api| api.with_timeout(response_timeout)).map(|api| match tls {
            // The default server is plain under `nbdctl up`, where only NBD needs the directory.
            Some(tls) if !settings.is_explicit => api.or_https(tls).unwrap_or(api),
            _ => api,
        });
        Self { api, settings, refreshes: false }
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn send<T>(&self, request: &Request<T>) -> Result<Reply<T>, Failure> {
        self.call(request.url(), |api| api.send(request))
    }

    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T, Failure> {
        Ok(self.send(request)?.value()?)
    }

    pub(crate) fn resize(&self, name: &str, body: &ResizeVolume) -> Result<Reply<Volume>, Failure> {
        self.call(requests::resize_volume(name, body, None).url(), |api| api.resize(name, body))
    }

    pub(crate) fn collect<T: DeserializeOwned>(
        &self,
        list: &List<T>,
        scope: ListScope,
    ) -> Result<Page<T>, Failure> {
        self.call(list.url(), |api| api.collect(list, scope))
    }

    pub(crate) fn get(&self, url: &Url) -> Result<ApiResponse, Failure> {
        self.call(url, |api| api.get(url))
    }

    /// Fetches a list and calls `each` for every page. Returns the shards whose items are missing.
    pub(crate) fn pages<T: DeserializeOwned>(
        &self,
        url: &Url,
        scope: ListScope,
        mut each: impl FnMut(Vec<T>) -> Result<(), Failure>,
    ) -> Result<Vec<u32>, Failure> {
        let explain = |error| self.explain(url, &error);
        let mut missing = Vec::new();
        for page in self.api().map_err(explain)?.pages(url, scope) {
            let page = page.map_err(explain)?;
            missing.extend(page.missing_shards);
            each(page.items)?;
        }
        missing.sort_unstable();
        missing.dedup();
        Ok(missing)
    }

    pub(super) fn events(&self, url: &Url) -> Result<impl Read + use<>, Failure> {
        self.call(url, |api| api.events(url))
    }

    fn call<T>(
        &self,
        url: &Url,
        send: impl FnOnce(&nbd_api_client::Client) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        self.api().and_then(send).map_err(|error| self.explain(url, &error))
    }

    pub(super) fn api(&self) -> Result<&nbd_api_client::Client, Error> {
        if let Some(dir) = self.settings.tls.as_deref().filter(|_| self.refreshes) {
            if self.settings.is_other_server && self.settings.server.is_https() {
                learn_from(dir, &self.settings.server);
            }
            open_tls(dir)?;
        }
        self.api.as_ref().map_err(|error| error.clone().into())
    }

    fn explain(&self, url: &Url, error: &Error) -> Failure {
        explain::error(&self.settings, error, url.subject()).into()
    }
}
