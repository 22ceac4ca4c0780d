//! Creates the Secrets that the pods of the chart mount.

mod certificates;
#[cfg(test)]
pub(crate) mod tests;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nbd_service::cluster::CLUSTER_DEFAULT;
use serde_json::{Value, json};
use tracing::info;

pub(crate) use self::certificates::keep_certificates;
use crate::api::{Api, namespaced};

const SEALING_SECRET: &str = "cinderblock-sealing";

/// A script may create these Secrets just after `helm install`, and fails if they exist.
const SCRIPT_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Create the Secrets of the token and of the sealing key if they are missing.
    #[arg(long, env = "NBD_KUBE_CREATE_SECRETS")]
    pub(crate) create_secrets: bool,

    /// Create the CA, and issue and renew the certificates of all pods. Needs --nodes.
    #[arg(long, env = "NBD_KUBE_ISSUE_CERTIFICATES", requires = "nodes")]
    pub(crate) issue_certificates: bool,

    /// The nodes that get certificates, separated by commas.
    #[arg(long, env = "NBD_KUBE_NODES", value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = node_name)]
    nodes: Vec<String>,

    /// More host names or IP addresses for the certificates of load balancers and control APIs.
    #[arg(long = "host", env = "NBD_KUBE_HOST", value_name = "HOST", value_delimiter = ',')]
    #[arg(value_parser = nbd_ca::canonical_host)]
    hosts: Vec<String>,

    /// The name of the cluster, for a new CA.
    #[arg(long, env = "NBD_CLUSTER", default_value = CLUSTER_DEFAULT, value_name = "NAME")]
    #[arg(value_parser = cluster_name)]
    cluster_name: String,
}

/// Creates the Secrets of the token and of the sealing key. It never changes one.
pub(crate) fn create_missing(
    api: &Api,
    namespace: &str,
    args: &Args,
    token_secret: &str,
    running_for: Duration,
) -> anyhow::Result<()> {
    if !args.issue_certificates && running_for < SCRIPT_TIME {
        return Ok(());
    }
    let create = |name: &str, files: &[(&str, &str)]| -> anyhow::Result<()> {
        if read(api, namespace, name)?.is_some() {
            return Ok(());
        }
        let secret = with_files(empty(name), files.iter().copied());
        match api.create(&namespaced(namespace, &["secrets"]), &secret) {
            Ok(_) => info!(secret = name, "Secret created"),
            Err(error) if error.status() == Some(409) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    };
    let (key, token) = (nbd_ca::new_secret().0, nbd_ca::new_secret().0);
    let line = format!("admin:kubernetes:{token}\n");
    // A control API starts once it has the token, and reads the sealing key only then.
    create(SEALING_SECRET, &[("key", key.as_str())])?;
    create(token_secret, &[("token", token.as_str()), ("tokens", line.as_str())])
}

fn read(api: &Api, namespace: &str, name: &str) -> anyhow::Result<Option<Value>> {
    Ok(api.get(&namespaced(namespace, &["secrets", name]))?)
}

/// A Secret has no owner, because it must outlast the release as the data does.
fn empty(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "labels": {"app.kubernetes.io/part-of": "cinderblock"}},
    })
}

fn with_files<'a>(mut secret: Value, files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Value {
    for (name, text) in files {
        secret["data"][name] = STANDARD.encode(text).into();
    }
    secret
}

/// The cluster gives such names to no client.
fn node_name(text: &str) -> Result<String, &'static str> {
    let is_number =
        |it: &str| (1..=19).contains(&it.len()) && it.bytes().all(|it| it.is_ascii_digit());
    let is_valid = text.strip_prefix("nbd-").is_some_and(is_number);
    is_valid.then(|| text.to_owned()).ok_or("use the names of the chart's nodes, such as nbd-1")
}

fn cluster_name(text: &str) -> Result<String, nbd_ca::Error> {
    nbd_ca::check_cluster(text).map(|()| text.to_owned())
}
