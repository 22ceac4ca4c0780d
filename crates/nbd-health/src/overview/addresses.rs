//! Finds the addresses at which clients can use the load balancers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nbd_api::{BalancerState, ClusterAddresses};
use nbd_ca::canonical_host;
use nbd_rpc::v1;
use nbd_service::HostPort;

use super::Overview;

/// A load balancer that runs.
#[derive(Debug)]
pub(super) struct Listener<'a> {
    pub(super) name: String,
    pub(super) address: HostPort,
    pub(super) tls: Option<&'a v1::TlsStatus>,
}

impl Overview {
    pub(super) fn listeners(&self) -> impl Iterator<Item = Listener<'_>> {
        self.balancers().into_iter().filter(|it| it.state == BalancerState::Up).filter_map(|it| {
            let (name, address) = (it.name, it.address?);
            let reports = self.reports().flat_map(|(_, reply)| &reply.balancers);
            let own = reports.filter(|it| {
                it.name == name && (it.address == address || it.machine_address == address)
            });
            // A node of an earlier release drops the hosts.
            let tls = own.filter_map(|it| it.tls.as_ref()).max_by_key(|tls| tls.hosts.len());
            Some(Listener { name, address: address.parse().ok()?, tls })
        })
    }

    /// The addresses for a client that has reached this control API at `api_host`.
    pub fn client_addresses(&self, api_host: Option<&str>) -> ClusterAddresses {
        let listeners = Vec::from_iter(self.listeners());
        let requires_tls =
            listeners.iter().any(|it| it.tls.is_some_and(|tls| tls.clients_policy == "require"));
        let nbd = listeners.iter().filter_map(|it| it.client_address(api_host, requires_tls));
        ClusterAddresses {
            nbd: BTreeSet::from_iter(nbd).into_iter().collect(),
            requires_tls,
            ..<_>::default()
        }
    }
}

impl Listener<'_> {
    /// `None` if it listens on all interfaces of an unknown machine.
    pub(super) fn host(&self) -> Option<&str> {
        Some(self.address.host()).filter(|host| ip(host).is_none_or(|it| !it.is_unspecified()))
    }

    /// Whether a client with TLS would refuse this server at `host`. An earlier release reports no
    /// hosts, and is trusted.
    pub(super) fn lacks(&self, host: &str) -> bool {
        let (Some(tls), Ok(host)) = (self.tls, canonical_host(host)) else { return false };
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        let fits = |it: &String| *it == host || Some(it) == wildcard.as_ref();
        !tls.hosts.is_empty() && !tls.hosts.iter().any(fits)
    }

    /// The first host of the certificate that another machine can use.
    pub(super) fn certified_host(&self) -> Option<&str> {
        let mut hosts = self.tls?.hosts.iter().map(String::as_str);
        hosts.find(|host| !is_loopback(host) && !host.starts_with('*'))
    }

    fn client_address(&self, api_host: Option<&str>, with_tls: bool) -> Option<String> {
        // A load balancer on an unknown machine usually runs beside the control API.
        let host = self.host().or(api_host)?;
        let host = self.certified_host().filter(|_| with_tls && self.lacks(host)).unwrap_or(host);
        Some(match ip(host) {
            Some(IpAddr::V6(host)) => format!("[{host}]:{}", self.address.port()),
            _ => format!("{host}:{}", self.address.port()),
        })
    }
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || ip(host).is_some_and(|it| it.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_a_host_that_the_certificate_has() {
        for (address, hosts, expected) in [
            ("10.0.0.4:1", "lb.example 10.0.0.4", "10.0.0.4:1"),
            ("10.0.0.4:1", "localhost *.example lb.example", "lb.example:1"),
            ("A.example:1", "lb.other *.example", "A.example:1"),
            ("[fd00::4]:1", "::1 fd00::1", "[fd00::1]:1"),
            ("[::]:1", "", "api:1"),
        ] {
            let hosts = hosts.split_whitespace().map(str::to_owned).collect();
            let tls = Some(&v1::TlsStatus { hosts, ..<_>::default() });
            let listener = Listener { name: String::new(), address: address.parse().unwrap(), tls };
            assert_eq!(listener.client_address(Some("api"), true).unwrap(), expected);
        }
    }
}
