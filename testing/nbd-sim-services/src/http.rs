//! HTTP requests from the machine of the clients. Blocking HTTP clients would stop the simulation.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tracing::info;

use crate::network::{HTTP, endpoint};
use crate::scenario::Scenario;

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// `Null` if the body is not JSON.
    pub(crate) body: Value,
}

/// Sends one request to the service on a machine. A `Null` body is omitted.
pub(crate) async fn request(
    machine: usize,
    method: &str,
    path: &str,
    body: &Value,
) -> anyhow::Result<Response> {
    request_with_key(endpoint(machine, HTTP), method, path, None, body).await
}

async fn request_with_key(
    host: SocketAddr,
    method: &str,
    path: &str,
    key: Option<&str>,
    body: &Value,
) -> anyhow::Result<Response> {
    let key = key.map(|key| format!("Idempotency-Key: {key}\r\n")).unwrap_or_default();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut stream = TcpStream::connect(host).await?;
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: {host}\r\nContent-Type: application/json\r\n\
         {key}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    let (head, body) = reply.split_once("\r\n\r\n").context("the reply has no body")?;
    let status = head.split(' ').nth(1).context("the reply has no status")?.parse()?;
    Ok(Response { status, body: serde_json::from_str(body).unwrap_or_default() })
}

/// A client of the control API.
#[derive(Clone, Copy)]
pub(crate) struct Api {
    address: SocketAddr,
}

impl Api {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        Self::at(endpoint(scenario.control_machine(), HTTP))
    }

    pub(crate) const fn at(address: SocketAddr) -> Self {
        Self { address }
    }

    /// Sends a request, and repeats it after each 503, as the manual advises.
    ///
    /// # Errors
    /// A status other than success, "not found" and "conflict". No fault explains such a status.
    pub(crate) async fn call(
        self,
        method: &str,
        path: &str,
        body: Value,
    ) -> anyhow::Result<Response> {
        self.call_with_key(method, path, None, &body).await
    }

    /// Like [`Self::call`], with the same idempotency key in each attempt.
    pub(crate) async fn call_with_key(
        self,
        method: &str,
        path: &str,
        key: Option<&str>,
        body: &Value,
    ) -> anyhow::Result<Response> {
        let full_path = format!("/api/v1{path}");
        loop {
            // The control API itself has no faults, but may not listen yet.
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            let response = request_with_key(self.address, method, &full_path, key, body).await?;
            let (status, detail) = (response.status, &response.body["detail"]);
            info!(method, path, %body, status, %detail, "control API answered");
            if status != 503 {
                ensure!(matches!(status, 200..300 | 404 | 409), "{method} {path}: {response:?}");
                return Ok(response);
            }
        }
    }

    pub(crate) async fn get(self, path: &str) -> anyhow::Result<Value> {
        Ok(self.call("GET", path, Value::Null).await?.body)
    }

    pub(crate) async fn members(self, shard: usize) -> anyhow::Result<Vec<nbd_api::Member>> {
        let shard = self.get(&format!("/shards/{shard}")).await?;
        Ok(serde_json::from_value::<nbd_api::Shard>(shard)?.members)
    }
}
