//! Keeps the CA in one Secret, and copies each holder's TLS directory into a Secret of its own.
//!
//! A round writes the CA first, then its mark on the cluster, and then the directories. It reads in
//! the opposite order, and each write names the version that was read. So a second instance never
//! finds a directory without its CA, and never replaces a directory with an older one.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nbd_api::enrolment::Trust;
use nbd_ca::{BALANCER, Bundle, CONTROL, Policy, Role, Validity};
use nbd_tls::files::POLICY;
use serde_json::Value;
use tracing::info;

use super::{Args, empty, read, with_files};
use crate::api::{Api, namespaced};

const CA_SECRET: &str = "cinderblock-ca";

/// This ConfigMap lasts as long as the data. Its mark still shows the CA if all Secrets are lost.
const SHARDS: &str = "cinderblock-shards";

/// The annotation with the ID of the CA. A Secret without it belongs to a user.
const MARK: &str = "cinderblock/ca";

/// For forwarded ports, and for commands in a pod.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

struct Holder {
    role: Role,
    name: String,
    hosts: Vec<String>,
    secret: Option<Value>,
}

/// Issues what is missing or due. `trust` asks the cluster, which need not run.
pub(crate) fn keep_certificates(
    api: &Api,
    namespace: &str,
    args: &Args,
    trust: impl FnOnce() -> Option<Trust>,
) -> Result<()> {
    let holders = read_holders(api, namespace, args)?;
    let shards_path = namespaced(namespace, &["configmaps", SHARDS]);
    let shards: Value = api
        .get(&shards_path)?
        .with_context(|| format!("the ConfigMap {SHARDS} is missing: run `helm upgrade`"))?;
    let stored = read(api, namespace, CA_SECRET)?;
    let mut bundle = match &stored {
        Some(secret) => Bundle::open(files(secret))
            .with_context(|| format!("cannot use the Secret {CA_SECRET}"))?,
        None => create_ca(namespace, args, &holders)?,
    };
    if let Some(id) = mark(&shards).filter(|id| *id != bundle.ca_id()) {
        bail!("the Secret {CA_SECRET} lacks this cluster's CA {id}: restore it from a backup");
    }
    let learnt = stored.as_ref().and_then(|_| trust()).map_or(Ok(()), |it| bundle.learn(&it));
    let mut issued = Vec::new();
    for Holder { role, name, hosts, secret } in &holders {
        if let Some(secret) = secret.as_ref().filter(|it| mark(it) == Some(bundle.ca_id())) {
            bundle.drop_replaced_key(*role, name, &files(secret));
        }
        if bundle.provide(*role, name, hosts, Validity::default())? {
            issued.push(name);
        }
    }
    let secret = with_files(
        stored.clone().unwrap_or_else(|| empty(CA_SECRET)),
        bundle.files().iter().map(|(name, text)| (name.as_str(), text.as_str())),
    );
    write(api, namespace, CA_SECRET, stored.as_ref(), &secret)?;
    if !issued.is_empty() {
        info!(names = ?issued, "certificates issued");
    }
    if mark(&shards).is_none() {
        api.replace(&shards_path, &marked(shards, &bundle))?;
    }
    // One Secret that fails must not let the other certificates expire.
    let mut result = learnt.context("cannot copy the cluster's revocations");
    for holder in &holders {
        let delivered = deliver(api, namespace, &bundle, holder);
        result = result.and(delivered);
    }
    result
}

fn read_holders(api: &Api, namespace: &str, args: &Args) -> Result<Vec<Holder>> {
    // Clients that join get the first name.
    let names_of = |service: &str| {
        let long =
            [".svc", ".svc.cluster.local", ""].map(|end| format!("{service}.{namespace}{end}"));
        Vec::from_iter(long.into_iter().chain([service.to_owned()]).chain(args.hosts.clone()))
    };
    let service: Value = api
        .get(&namespaced(namespace, &["services", "nbd"]))?
        .context("the Service nbd is missing: run `helm upgrade`")?;
    // Devices reconnect at these addresses while DNS is down.
    let addresses = service["spec"]["clusterIPs"].as_array().into_iter().flatten();
    let mut balancer = names_of("nbd");
    balancer.extend(addresses.filter_map(Value::as_str).map(str::to_owned));
    balancer.push(format!("nbd-local.{namespace}.svc"));
    let shared = [
        (Role::Balancer, BALANCER, balancer),
        (Role::Control, CONTROL, names_of("nbd-control")),
        (Role::Client, "driver", Vec::new()),
    ];
    let nodes = args.nodes.iter().map(|name| (Role::Node, name.as_str(), vec![name.clone()]));
    let mut holders = Vec::new();
    for (role, name, mut hosts) in nodes.chain(shared) {
        hosts.extend(LOOPBACK_HOSTS.map(str::to_owned));
        let secret = read(api, namespace, &secret_name(name))?;
        holders.push(Holder { role, name: name.to_owned(), hosts, secret });
    }
    Ok(holders)
}

fn create_ca(namespace: &str, args: &Args, holders: &[Holder]) -> Result<Bundle> {
    if let Some(holder) = holders.iter().find(|holder| holder.secret.is_some()) {
        bail!(
            "the Secret {} exists, but {CA_SECRET} does not: restore it from a backup, or use \
             `tls: true` for your own certificates",
            secret_name(&holder.name)
        );
    }
    Ok(Bundle::create(&args.cluster_name, &format!("nbd-control.{namespace}.svc:8080"))?)
}

/// The policy, and the files that a user has added, stay as they are.
fn deliver(api: &Api, namespace: &str, bundle: &Bundle, holder: &Holder) -> Result<()> {
    let name = secret_name(&holder.name);
    let secret = holder.secret.clone().unwrap_or_else(|| {
        let policy = Policy::default().to_string();
        let files = holder.role.is_process().then_some((POLICY, policy.as_str()));
        with_files(marked(empty(&name), bundle), files)
    });
    ensure!(
        mark(&secret) == Some(bundle.ca_id()),
        "the Secret {name} does not come from {CA_SECRET}, and is not renewed: delete it"
    );
    let secret = with_files(secret, bundle.directory(&holder.name)?);
    write(api, namespace, &name, holder.secret.as_ref(), &secret)
}

fn write(api: &Api, namespace: &str, name: &str, old: Option<&Value>, new: &Value) -> Result<()> {
    match old {
        Some(old) if old == new => return Ok(()),
        Some(_) => api.replace(&namespaced(namespace, &["secrets", name]), new)?,
        None => api.create(&namespaced(namespace, &["secrets"]), new)?,
    };
    Ok(())
}

/// The text files of a Secret.
pub(super) fn files(secret: &Value) -> BTreeMap<String, String> {
    let decode = |value: &Value| String::from_utf8(STANDARD.decode(value.as_str()?).ok()?).ok();
    let all = secret["data"].as_object().into_iter().flatten();
    all.filter_map(|(name, value)| Some((name.clone(), decode(value)?))).collect()
}

fn secret_name(holder: &str) -> String {
    format!("cinderblock-tls-{holder}")
}

fn mark(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][MARK].as_str()
}

fn marked(mut object: Value, bundle: &Bundle) -> Value {
    object["metadata"]["annotations"][MARK] = bundle.ca_id().into();
    object
}
