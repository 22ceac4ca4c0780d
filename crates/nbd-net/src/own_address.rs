//! The addresses of this machine. No function sends a packet.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::OnceLock;

/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE` of Linux.
const PASSING: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// The variable with the public address that a router forwards to this machine.
pub const NAT_ADDRESS_ENV: &str = "NBD_NAT_ADDRESS";

static NAT_ADDRESS: OnceLock<IpAddr> = OnceLock::new();

/// Takes the place of [`NAT_ADDRESS_ENV`]. Only the first call in a process takes effect.
pub fn set_nat_address(address: IpAddr) {
    let _ = NAT_ADDRESS.set(address);
}

/// Whether `address` leads to this machine, although none of its cards has it.
#[must_use]
pub fn is_nat_address(address: IpAddr) -> bool {
    static FROM_ENV: OnceLock<Option<IpAddr>> = OnceLock::new();
    let read = || std::env::var(NAT_ADDRESS_ENV).ok()?.trim().parse().ok();
    NAT_ADDRESS.get().or_else(|| FROM_ENV.get_or_init(read).as_ref()) == Some(&address)
}

/// Where this machine reaches `address`. Many routers do not send a packet back to where it came
/// from, so the machine's own public address becomes loopback.
#[must_use]
pub fn reachable(address: SocketAddr) -> SocketAddr {
    if is_nat_address(address.ip()) {
        (Ipv4Addr::LOCALHOST, address.port()).into()
    } else {
        address
    }
}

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
