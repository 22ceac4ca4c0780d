//! Chooses and checks the address at which others reach this machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _};

use nbd_model::cluster_map::is_loopback;
use nbd_net::own_address;

use crate::failure::Failure;

/// Reserved for documentation, so only a default route leads there. No packet is sent.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

const HINT: &str = "give --advertise the address at which the other machines reach this one";

/// The address that leads to `contacts`, else that of the default route, else the only one.
pub(super) fn choose(contacts: &[String]) -> Result<String, Failure> {
    let mut peers = contacts.iter().flat_map(|contact| resolve(contact)).chain(ELSEWHERE);
    if let Some(own) = peers.find_map(own_address::towards) {
        return Ok(own_address::lasting(own).to_string());
    }
    let routes = std::fs::read_to_string("/proc/self/net/fib_trie").unwrap_or_default();
    let problem = match local_addresses(&routes).as_slice() {
        [only] => return Ok((*only).to_owned()),
        [] => "no IPv4 address".to_owned(),
        several => format!("several addresses ({})", several.join(", ")),
    };
    Err(Failure::usage(format!("this machine has {problem} and no default route")).hint(HINT))
}

/// Fails if the machines of `contacts` could not reach `host`. Returns its address if no card of
/// this machine has that, so that a router must forward it.
pub(super) fn check(host: &str, contacts: &[String]) -> Result<Option<IpAddr>, Failure> {
    let address = with_port(host, 0);
    let mut found = resolve(&address);
    found.retain(|ip| !ip.is_unspecified() && !ip.is_multicast());
    let is_remote = !contacts.is_empty() && !contacts.iter().any(|contact| is_loopback(contact));
    let problem = if found.is_empty() {
        format!("{host} is not an address of this machine")
    } else if is_remote && is_loopback(&address) {
        format!("other machines cannot reach {host}")
    } else {
        let is_foreign = found.iter().copied().all(own_address::is_gone);
        return Ok(is_foreign.then(|| found[0]));
    };
    Err(Failure::usage(problem).hint(HINT))
}

/// Whether `host` is an IP address that this machine does not have.
pub(super) fn is_lost(host: &str) -> bool {
    host.parse().is_ok_and(own_address::is_gone)
}

/// Whether all `contacts` lead to this machine, although they are not on loopback.
pub(super) fn are_own(contacts: &[String]) -> bool {
    let is_own = |it: &String| !is_loopback(it) && resolve(it).into_iter().any(own_address::is_own);
    contacts.iter().all(is_own)
}

/// `host` has no brackets.
pub(super) fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn resolve(address: &str) -> Vec<IpAddr> {
    address.to_socket_addrs().into_iter().flatten().map(|found| found.ip()).collect()
}

/// In the kernel's table of routes, the kind of an address is on the line after it.
fn local_addresses(routes: &str) -> Vec<&str> {
    let pairs = routes.lines().zip(routes.lines().skip(1));
    let local = pairs.filter(|(_, kind)| kind.trim() == "/32 host LOCAL");
    let addresses = local.filter_map(|(line, _)| line.trim().strip_prefix("|-- "));
    let distinct: BTreeSet<_> = addresses.filter(|address| !address.starts_with("127.")).collect();
    distinct.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_own_address_counts_once_and_loopback_never() {
        let table = "  |-- 10.0.0.0\n /24 link UNICAST\n  |-- 10.0.0.7\n /32 host LOCAL\n  \
                     |-- 127.0.0.1\n /32 host LOCAL\n";
        assert_eq!(local_addresses(&table.repeat(2)), ["10.0.0.7"]);
    }
}
