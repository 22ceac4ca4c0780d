//! The addresses of this machine. No function sends a packet.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE` of Linux.
const PASSING: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// The address from which this machine would reach `peer`.
#[must_use]
pub fn towards(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((peer, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `address` leads to this machine. A mere bind can succeed for any address.
#[must_use]
pub fn is_own(address: IpAddr) -> bool {
    address.is_loopback() || towards(address) == Some(address)
}

/// Whether the machine certainly lacks `address`.
#[must_use]
pub fn is_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Replaces a temporary IPv6 address by a lasting one of the same interface and network.
#[must_use]
pub fn lasting(address: IpAddr) -> IpAddr {
    let IpAddr::V6(chosen) = address else { return address };
    let table = std::fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    lasting_in(&table, chosen).map_or(address, IpAddr::V6)
}

/// Each line of `table` has an address, its interface, prefix length, scope and flags, in hex.
fn lasting_in(table: &str, chosen: Ipv6Addr) -> Option<Ipv6Addr> {
    let mut entries = table.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let (address, interface) = (u128::from_str_radix(words.next()?, 16).ok()?, words.next()?);
        let is_passing = u32::from_str_radix(words.nth(2)?, 16).ok()? & PASSING != 0;
        Some((Ipv6Addr::from(address), (interface, address >> 64), is_passing))
    });
    let (_, network, _) =
        entries.clone().find(|&(it, _, is_passing)| it == chosen && is_passing)?;
    entries.find(|&(_, other, is_passing)| other == network && !is_passing).map(|it| it.0)
}
