//! The three calls of Docker's own API that the plugin needs.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde_json::{Value, json};

use crate::limits::{ENGINE_REPLY_BYTES_MAX, ENGINE_TIMEOUT};
use crate::name::Name;

/// The Docker daemon behind a Unix socket.
#[derive(Debug)]
pub(crate) struct Engine(pub(crate) PathBuf);

#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) has_restart_policy: bool,
    /// Why the last start has failed. Docker clears it when the container runs.
    pub(crate) error: String,
}

impl Engine {
    /// Waits for containers that are starting, because Docker locks them meanwhile.
    pub(crate) fn containers_of(&self, volume: &Name) -> Result<Vec<Container>> {
        let filters = json!({"volume": [volume.as_str()]}).to_string();
        let list = self.get(&format!("/containers/json?all=1&filters={}", encoded(&filters)))?;
        let ids = list.as_array().into_iter().flatten().filter_map(|it| it["Id"].as_str());
        ids.map(|id| self.inspect(id)).collect()
    }

    /// The inner error is Docker's reason for not starting the container.
    pub(crate) fn start(&self, id: &str) -> Result<Result<(), String>> {
        let (status, body) = self.call("POST", &format!("/containers/{}/start", encoded(id)))?;
        Ok(if status < 400 { Ok(()) } else { Err(body) })
    }

    fn inspect(&self, id: &str) -> Result<Container> {
        let found = self.get(&format!("/containers/{}/json", encoded(id)))?;
        let policy = found["HostConfig"]["RestartPolicy"]["Name"].as_str();
        Ok(Container {
            id: id.to_owned(),
            has_restart_policy: !matches!(policy, None | Some("" | "no")),
            error: found["State"]["Error"].as_str().unwrap_or_default().to_owned(),
        })
    }

    fn get(&self, path: &str) -> Result<Value> {
        let (status, body) = self.call("GET", path)?;
        ensure!(status == 200, "Docker answers {status}: {body}");
        serde_json::from_str(&body).context("Docker's answer is incomplete or too long")
    }

    /// With HTTP/1.0, the body has no chunks, and ends with the connection. Paths have no version,
    /// because old and new daemons have none in common.
    fn call(&self, method: &str, path: &str) -> Result<(u16, String)> {
        let mut reply = String::new();
        let exchanged = UnixStream::connect(&self.0).and_then(|mut stream| {
            stream.set_read_timeout(Some(ENGINE_TIMEOUT))?;
            stream.write_all(format!("{method} {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            stream.take(ENGINE_REPLY_BYTES_MAX).read_to_string(&mut reply)
        });
        let socket = self.0.display();
        exchanged.with_context(|| format!("no answer at {socket}; check --engine-socket"))?;
        let parsed = reply.split_once("\r\n\r\n").and_then(|(head, body)| {
            Some((head.split(' ').nth(1)?.parse().ok()?, body.trim().to_owned()))
        });
        parsed.with_context(|| format!("the answer at {socket} is not HTTP"))
    }
}

fn encoded(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}
