//! A gRPC client that only puts small values, over one connection.
//!
//! fio has no engine for etcd, and etcd's JSON gateway would cost the server more CPU time than
//! gRPC does.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::task::JoinSet;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::fio::{Job, Transferred};
use crate::server::VOLUME_BYTES;

const VALUE_BYTES: usize = 4096;

/// Longer than etcd's own timeout for a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of `etcdserverpb.PutRequest` that the benchmark sets.
#[derive(prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Keeps `job.depth` puts in flight for `job.seconds`. The keys are the blocks of one volume.
pub(super) fn put_randomly(port: u16, job: &Job) -> Result<Transferred> {
    // One thread leaves the other cores to the servers.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(measure(port, job))
}

async fn measure(port: u16, job: &Job) -> Result<Transferred> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?;
    let channel = endpoint.timeout(TIMEOUT).connect().await?;
    let started = Instant::now();
    let end = started + Duration::from_secs(job.seconds.into());
    let mut writers: JoinSet<_> = (0..job.depth).map(|_| put_until(channel.clone(), end)).collect();
    let mut latencies = Vec::new();
    while let Some(finished) = writers.join_next().await {
        latencies.extend(finished??);
    }
    let seconds = started.elapsed().as_secs_f64();
    ensure!(!latencies.is_empty(), "no put was answered");
    latencies.sort_unstable();
    let ms = |permille: usize| latencies[latencies.len() * permille / 1000].as_secs_f64() * 1e3;
    let bytes = (latencies.len() * VALUE_BYTES) as f64;
    Ok(Transferred {
        bytes,
        bytes_per_second: bytes / seconds,
        p50_ms: ms(500),
        p99_ms: ms(990),
        p999_ms: ms(999),
    })
}

/// Sends one put after the other, and returns their latencies.
async fn put_until(channel: Channel, end: Instant) -> Result<Vec<Duration>> {
    let (mut client, keys, mut latencies) = (Grpc::new(channel), RandomState::new(), Vec::new());
    while Instant::now() < end {
        let block = keys.hash_one(latencies.len()) % (VOLUME_BYTES / VALUE_BYTES as u64);
        let value = Bytes::from_static(&[0xa5; VALUE_BYTES]);
        let request = Request::new(PutRequest { key: block.to_be_bytes().into(), value });
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        // `()` skips all fields of the response.
        let codec = ProstCodec::<PutRequest, ()>::default();
        let sent = Instant::now();
        client.ready().await?;
        client.unary(request, path, codec).await.context("the server refused a put")?;
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    #[test]
    fn a_refused_put_is_an_error_and_not_a_fast_write() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        // A server without services refuses each call.
        let server = Server::builder().add_routes(Routes::default());
        runtime.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let job = Job { name: "", rw: "randwrite", block_kib: 4, depth: 1, seconds: 60 };
        assert_eq!(put_randomly(port, &job).unwrap_err().to_string(), "the server refused a put");
    }
}
