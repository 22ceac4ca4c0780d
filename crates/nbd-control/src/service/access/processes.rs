//! Asks all processes what they have loaded of the access record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_api::access::{ControlProcess, IssuedCertificate, ProcessName, Revoked};
use nbd_api::{BalancerState, ProcessKind};
use nbd_api_client::{Client, Request, requests};
use nbd_ca::AccessRecord;
use nbd_health::cluster::fan_out;
use nbd_health::overview::Overview;
use nbd_rpc::v1;
use nbd_service::workers::run_blocking;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{CONFIRMATION_WAIT, NODE_DEADLINE};
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A new map reaches a running process within this time.
const SPREAD_TIME: Duration = Duration::from_secs(1);

/// What a running process has in effect.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Loaded {
    pub revocation_number: u64,
    pub serial: String,
    pub lacks_ca_keys: bool,
}

impl Loaded {
    fn of(tls: Option<&v1::TlsStatus>) -> Self {
        tls.map_or_else(Self::default, |tls| Self {
            revocation_number: tls.revocation_number.unwrap_or(0),
            serial: tls.serial.clone(),
            lacks_ca_keys: false,
        })
    }
}

impl Api {
    pub(crate) async fn own_process(&self) -> ControlProcess {
        let (record, tls) = (self.access_record(), self.tls.as_ref());
        // Tokens come from the map, and revocations from the TLS directory.
        let of_map = record.as_ref().map_or(0, |record| record.revocation_number());
        let signing = self.ca.clone().zip(record);
        ControlProcess {
            version: nbd_service::version::as_word().to_string(),
            instance: nbd_map::restart::process_instance().to_string(),
            map_version: self.cluster.map().map_or(0, |map| map.version),
            revocation_number: tls.map_or(0, |tls| tls.revocation_number().min(of_map)),
            serial: tls
                .and_then(|tls| Some(tls.certificate()?.identity.serial))
                .unwrap_or_default(),
            has_ca_keys: run_blocking(move || {
                signing.is_some_and(|(ca, record)| ca.has_keys(&record))
            })
            .await,
            store_error: tls.and_then(nbd_tls::Tls::store_error),
        }
    }

    /// Asks the control API of each machine that `init` or `join` has set up.
    pub(crate) async fn control_processes(&self) -> Vec<(String, Result<ControlProcess, String>)> {
        let apis = self.access_record().map(|record| record.control_apis()).unwrap_or_default();
        let ask = |(machine, address): (String, String)| {
            let answer = self.ask_peer(address, requests::control_process());
            async move { (machine, answer.await) }
        };
        fan_out(apis, ask).await
    }

    pub(super) fn ask_peer<T: DeserializeOwned + Send + 'static>(
        &self,
        address: String,
        request: Request<T>,
    ) -> impl Future<Output = Result<T, String>> + use<T> {
        let tls = self.tls.clone();
        run_blocking(move || {
            let client = Client::with_tls(format!("https://{address}").parse()?, tls);
            client.with_timeout(NODE_DEADLINE).ask(&request).map_err(|error| error.to_string())
        })
    }

    /// Waits a moment for the other control APIs, so that the caller's next request works at each.
    pub(crate) async fn await_peers(&self) {
        let version = self.cluster.map().map_or(0, |map| map.version);
        let is_behind = |peer: ControlProcess| peer.map_version < version;
        let spread = async {
            while self.control_processes().await.into_iter().any(|it| it.1.is_ok_and(is_behind)) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(SPREAD_TIME, spread).await;
    }

    /// Waits until each running process has the present revocations.
    pub(crate) async fn confirm(
        &self,
        certificates: Vec<IssuedCertificate>,
    ) -> Result<Revoked, ErrorResponse> {
        let (record, began) = (self.managed_record()?, Instant::now());
        loop {
            let (mut unconfirmed, mut silent) = (Vec::new(), Vec::new());
            for (name, loaded) in self.survey(&record).await.1 {
                match loaded {
                    Some(it) if it.revocation_number >= record.revocation_number() => {}
                    Some(_) => unconfirmed.push(name),
                    None => silent.push(name),
                }
            }
            if unconfirmed.is_empty() || began.elapsed() >= CONFIRMATION_WAIT {
                return Ok(Revoked { certificates, unconfirmed, silent });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// All processes that are not revoked. A silent one has `None`.
    pub(super) async fn survey(
        &self,
        record: &AccessRecord,
    ) -> (Overview, Vec<(ProcessName, Option<Loaded>)>) {
        let overview = Overview::of_all(&self.cluster, self.list_deadline());
        let (overview, mut controls, own) =
            tokio::join!(overview, self.control_processes(), self.own_process());
        if controls.iter().flat_map(|it| &it.1).all(|other| other.instance != own.instance) {
            controls.push((nbd_ca::CONTROL.to_owned(), Ok(own)));
        }
        let (mut all, machines) = (Vec::new(), record.machines());
        let mut add = |kind, name: &str, loaded: Option<Loaded>| {
            // The name of a machine is revoked with its first disk.
            let stays = kind != ProcessKind::Node && machines.iter().any(|it| it == name);
            let is_revoked = match &loaded {
                Some(loaded) => record.is_revoked(&loaded.serial),
                None => record.is_revoked(name) && !stays,
            };
            if !is_revoked {
                all.push((ProcessName { kind, name: name.to_owned() }, loaded));
            }
        };
        // Each load balancer reports to several nodes, and its newest report counts.
        let mut balancers = BTreeMap::new();
        for (name, node) in &overview.nodes {
            add(
                ProcessKind::Node,
                name,
                node.answer.as_ref().ok().map(|it| Loaded::of(it.tls.as_ref())),
            );
            for report in node.answer.iter().flat_map(|reply| &reply.balancers) {
                let newest: &mut Option<_> =
                    balancers.entry((report.name.clone(), report.instance)).or_default();
                *newest = newest.take().max(Some(Loaded::of(report.tls.as_ref())));
            }
        }
        let silent =
            overview.balancers().into_iter().filter(|it| it.state == BalancerState::Silent);
        for name in silent.map(|it| it.name).chain(record.machines()) {
            if balancers.keys().all(|known| known.0 != name) {
                balancers.insert((name, 0), None);
            }
        }
        for ((name, _), loaded) in balancers {
            add(ProcessKind::Balancer, &name, loaded);
        }
        for (name, answer) in controls {
            let loaded = answer.ok().map(
                |ControlProcess { revocation_number, serial, has_ca_keys, .. }| Loaded {
                    revocation_number,
                    serial,
                    lacks_ca_keys: !has_ca_keys,
                },
            );
            add(ProcessKind::Control, &name, loaded);
        }
        (overview, all)
    }
}

/// Refuses to shut nodes out that a shard needs. Without shard 0, nobody could invite them again.
pub(crate) fn check_majorities(
    overview: &Overview,
    is_shut_out: impl Fn(&str, &v1::TlsStatus) -> bool,
) -> Result<(), ErrorResponse> {
    let running = overview
        .nodes
        .iter()
        .filter_map(|(name, it)| Some((name.as_str(), it.answer.as_ref().ok()?.tls.as_ref()?)));
    let nodes = BTreeSet::from_iter(running.filter(|it| is_shut_out(it.0, it.1)).map(|it| it.0));
    let check = overview.check_stop(&nodes);
    check.blockers.iter().find(|blocker| blocker.hosted).map_or(Ok(()), |blocker| {
        Err(ErrorResponse::conflict(format!(
            "without {}, {}; first add a machine with `nbdctl invite machine`",
            check.nodes.join(", "),
            blocker.reason
        )))
    })
}
