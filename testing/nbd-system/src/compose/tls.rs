//! Starts the cluster with `deploy/compose.tls.yaml`, and uses it as docs/TLS.md describes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_testkit::tools::missing;

use crate::compose::cluster::{CONTROL, Cluster, FRONT, TLS, services};
use crate::compose::engine::docker;
use crate::compose::steps::Steps;
use crate::subprocess;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// # Errors
/// The first failed check.
pub(crate) fn test(cluster: &Cluster, steps: &Steps) -> anyhow::Result<()> {
    // The health checks commit a command in each shard, and ask over HTTPS.
    cluster.up()?;
    for service in services() {
        let status = |path| cluster.get(service, path).map(|answer| answer.status);
        let statuses = (status("/livez")?, status("/metrics")?);
        ensure!(statuses == (200, 403), "{service} answers plain requests with {statuses:?}");
    }
    ensure!(cluster.attach("plain").is_err(), "a client without TLS has attached");
    steps.done("with TLS: all healthy; plain NBD and HTTP are refused");

    // This also runs the service `tls` again, which must keep the CA.
    cluster.compose(&["run", "--rm", "-T", TLS])?;
    cluster.compose(&["run", "--rm", "-T", TLS, "nbdctl", "ca", "issue", "admin", "me"])?;
    let control = cluster.container(CONTROL)?.id;
    docker(&["exec", &control, "nbdctl", "volume", "create", "secure"])?;
    let directory = tempfile::tempdir().context("make a directory for the certificate")?;
    let admin = directory.path().join("me");
    docker(&["cp", &format!("{control}:/ca/me"), &admin.to_string_lossy()])?;
    if missing(&["nbdcopy", "curl"]).is_empty() {
        check_clients(cluster, &admin)?;
        steps.done("with TLS: nbdcopy and curl are served with a certificate");
    } else {
        steps.skipped("third-party clients with TLS", "needs nbdcopy and curl");
    }
    cluster.down(true)
}

fn check_clients(cluster: &Cluster, admin: &Path) -> anyhow::Result<()> {
    let (host, port) = cluster.target(FRONT).address();
    let uri = format!("nbds://{host}:{port}/secure?tls-certificates={}", admin.display());
    let image = admin.join("image");
    fs::write(&image, "encrypted".repeat(4096))?;
    let mut copy = Command::new("nbdcopy");
    subprocess::output(copy.arg("--flush").arg(&image).arg(uri), CLIENT_TIMEOUT)?;

    let (host, port) = cluster.http_address(CONTROL);
    let mut curl = Command::new("curl");
    curl.current_dir(admin).args(["--silent", "--show-error", "--fail", "--noproxy", "*"]);
    curl.args(["--cacert", "ca-cert.pem", "--cert", "client-cert.pem", "--key", "client-key.pem"]);
    curl.arg(format!("https://{host}:{port}/api/v1/volumes/secure"));
    let volume: serde_json::Value =
        serde_json::from_str(&subprocess::output(&mut curl, CLIENT_TIMEOUT)?)?;
    ensure!(volume["allocated"].as_u64() > Some(0), "nbdcopy has written nothing: {volume}");
    Ok(())
}
