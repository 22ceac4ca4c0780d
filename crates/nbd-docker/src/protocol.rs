//! Docker's protocol for volume plugins: each call is a POST with JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::{MethodRouter, post};
use axum::{Json, Router};
use nbd_api::Volume;
use nbd_service::workers::run_blocking;
use serde::Deserialize;
use serde_json::{Value, json};
use tracing::warn;

use crate::catalogue::{self, Catalogue};
use crate::key_directory::KeyDirectory;
use crate::limits::REQUEST_BYTES_MAX;
use crate::mounted::{Content, Mounted, Outage};
use crate::name::Name;
use crate::options::Options;
use crate::restarts::Restarts;

/// The ID of the mount that formats a new encrypted volume.
const FORMAT_ID: &str = "format";

#[derive(Debug)]
pub(crate) struct Plugin {
    pub(crate) catalogue: Catalogue,
    pub(crate) mounted: Mounted,
    pub(crate) restarts: Restarts,
    pub(crate) keys: KeyDirectory,
}

/// The fields of all calls.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Request {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Opts")]
    options: Option<BTreeMap<String, String>>,
}

pub(crate) fn router(plugin: Arc<Plugin>) -> Router {
    Router::new()
        .route("/Plugin.Activate", call(|_, _| Ok(json!({"Implements": ["VolumeDriver"]}))))
        .route(
            "/VolumeDriver.Capabilities",
            call(|_, _| Ok(json!({"Capabilities": {"Scope": "global"}}))),
        )
        .route("/VolumeDriver.Create", call(Plugin::create))
        .route("/VolumeDriver.Remove", call(Plugin::remove))
        .route("/VolumeDriver.Get", call(Plugin::get))
        .route("/VolumeDriver.List", call(|plugin, _| Ok(plugin.list())))
        .route("/VolumeDriver.Path", call(Plugin::path))
        .route("/VolumeDriver.Mount", call(Plugin::mount))
        .route("/VolumeDriver.Unmount", call(Plugin::unmount))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(plugin)
}

impl Plugin {
    fn create(&self, request: Request) -> Result<Value> {
        let options = Options::parse(&request.options.unwrap_or_default())?;
        let name = request.name.parse()?;
        let keys = options.key.as_ref().map(|key| self.keys.read(key)).transpose()?;
        let must_format = keys.is_some() && options.from.is_none();
        if must_format {
            nbd_mount::require_encryption()?;
        }
        let content = Content { file_system: options.file_system.unwrap_or_default(), keys };
        if self.catalogue.create(&name, options)? && must_format {
            self.format(&name, &content)?;
        }
        Ok(json!({}))
    }

    /// A plugin of an earlier release would format a blank volume in plain text.
    ///
    /// The volume stays after a failure, because another machine may already have written to it.
    fn format(&self, name: &Name, content: &Content) -> Result<()> {
        let failed = "the volume was created, but not formatted; its first mount tries again";
        self.mounted.mount(name, FORMAT_ID, content).context(failed)?;
        if let Err(error) = self.mounted.unmount(name, FORMAT_ID) {
            warn!(volume = %name, error = format!("{error:#}"), "cannot release yet");
        }
        Ok(())
    }

    fn remove(&self, request: Request) -> Result<Value> {
        let name = request.name.parse()?;
        self.mounted.release_now(&name)?;
        self.catalogue.remove(&name)?;
        Ok(json!({}))
    }

    fn get(&self, request: Request) -> Result<Value> {
        let name = request.name.parse()?;
        Ok(json!({"Volume": self.describe(&name, &self.catalogue.get(&name)?)}))
    }

    fn list(&self) -> Value {
        let volumes = self.catalogue.list();
        let volumes = volumes.iter().map(|(name, volume)| self.describe(name, volume));
        json!({"Volumes": Value::from_iter(volumes)})
    }

    fn path(&self, request: Request) -> Result<Value> {
        let path = self.mounted.path(&request.name.parse()?).unwrap_or_default();
        Ok(json!({"Mountpoint": path.to_string_lossy()}))
    }

    fn mount(&self, request: Request) -> Result<Value> {
        let name = request.name.parse()?;
        let volume = self.catalogue.get(&name)?;
        let file_system = catalogue::file_system(&volume);
        let mount = |keys| self.mounted.mount(&name, &request.id, &Content { file_system, keys });
        let path = self.keys.of(&volume).and_then(mount);
        let path = path.map_err(|error| match error.is::<Outage>() {
            true => anyhow!("{error:#}; {}", self.restarts.promise(&name)),
            false => error,
        });
        let path = path.with_context(|| format!("cannot mount {}", volume.name))?;
        Ok(json!({"Mountpoint": path.to_string_lossy()}))
    }

    fn unmount(&self, request: Request) -> Result<Value> {
        self.mounted.unmount(&request.name.parse()?, &request.id)?;
        Ok(json!({}))
    }

    fn describe(&self, name: &Name, volume: &Volume) -> Value {
        json!({
            "Name": name.as_str(),
            "Mountpoint": self.mounted.path(name).unwrap_or_default().to_string_lossy(),
            "CreatedAt": volume.created,
            "Status": {"volume": volume.name, "size": volume.size},
        })
    }
}

/// Runs `answer` on a thread, where it finishes even if Docker stops waiting.
fn call(answer: fn(&Plugin, Request) -> Result<Value>) -> MethodRouter<Arc<Plugin>> {
    post(move |State(plugin): State<Arc<Plugin>>, body: Bytes| async move {
        match run_blocking(move || answer(&plugin, parse(&body)?)).await {
            Ok(reply) => (StatusCode::OK, Json(reply)),
            Err(error) => {
                (StatusCode::INTERNAL_SERVER_ERROR, Json(json!({"Err": format!("{error:#}")})))
            }
        }
    })
}

/// Docker sends no content type, which axum's extractor needs. Some calls have no body.
fn parse(body: &[u8]) -> Result<Request> {
    if body.trim_ascii().is_empty() {
        return Ok(Request::default());
    }
    let request: Option<Request> = serde_json::from_slice(body).context("invalid request")?;
    Ok(request.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_may_lack_its_body_or_have_further_fields() {
        for body in ["", "\n", "null\n", "{}", r#"{"Opts": null}"#] {
            let request = parse(body.as_bytes()).unwrap();
            assert_eq!((request.name.as_str(), request.options), ("", None), "{body}");
        }
        let body = br#"{"Name": "db", "ID": "7", "Opts": {"fs": "xfs"}, "Later": 1}"#;
        let Request { name, id, options } = parse(body).unwrap();
        assert_eq!([&name, &id, &options.unwrap()["fs"]], ["db", "7", "xfs"]);
    }

    #[test]
    fn a_malformed_request_is_refused() {
        for body in ["{", "7", r#"{"Name": 7}"#, r#"{"Opts": {"size": 7}}"#] {
            assert_eq!(parse(body.as_bytes()).unwrap_err().to_string(), "invalid request");
        }
    }
}
