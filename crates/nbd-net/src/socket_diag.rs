//! Queries the kernel's state of a TCP connection over netlink (`NETLINK_SOCK_DIAG`).
//!
//! The socket option `TCP_INFO` has nearly the same figures, but neither `rustix` nor `socket2`
//! reads it. The layouts are those of `linux/netlink.h`, `linux/inet_diag.h` and `linux/tcp.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};
use tokio::net::TcpStream;

/// `SOCK_DIAG_BY_FAMILY`: the message type of request and reply.
const BY_FAMILY: u16 = 20;

/// `NLM_F_REQUEST`.
const REQUEST: u16 = 1;

const IPPROTO_TCP: u8 = 6;

/// `INET_DIAG_INFO`: the attribute that holds a `tcp_info`.
const INFO: u16 = 2;

/// Bytes of a `nlmsghdr`, an `inet_diag_req_v2` and an `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const ANSWER_BYTES: usize = 72;

/// Size of the receive buffer. A reply has about 500 bytes.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Value of `idiag_timer` while the kernel sends zero-window probes.
const ZERO_WINDOW_TIMER: u8 = 4;

/// How responsive the peer of a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerState {
    /// Time since the peer's last packet.
    pub(crate) silent_for: Duration,
    /// The peer's receive window is zero.
    pub(crate) is_full: bool,
    /// Probes or retransmissions since the peer's last response.
    pub(crate) unanswered: u8,
}

/// Asks the kernel about the connection of `stream`.
///
/// # Errors
/// Socket diagnostics are unsupported or not permitted.
pub(crate) fn peer_state(stream: &TcpStream) -> io::Result<PeerState> {
    let request = encode_request(stream.local_addr()?, stream.peer_addr()?);
    let (kind, flags) = (SocketType::DGRAM, SocketFlags::CLOEXEC);
    let netlink = socket_with(AddressFamily::NETLINK, kind, flags, Some(SOCK_DIAG))?;
    sendto(&netlink, &request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut message = [0; MESSAGE_BYTES_MAX];
    // The kernel replies synchronously.
    let (len, _) = recv(&netlink, &mut message, RecvFlags::DONTWAIT)?;
    parse(&message[..len]).ok_or_else(|| io::Error::other("the kernel does not know the socket"))
}

fn encode_request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let (family, scope) = match local {
        SocketAddr::V4(_) => (AddressFamily::INET, 0),
        SocketAddr::V6(local) => (AddressFamily::INET6, local.scope_id()),
    };
    let family = u8::try_from(family.as_raw()).unwrap_or_default();
    let len = u32::try_from(HEADER_BYTES + REQUEST_BYTES).unwrap_or_default();
    let mut message = Vec::with_capacity(HEADER_BYTES + REQUEST_BYTES);
    message.extend(len.to_ne_bytes());
    message.extend(BY_FAMILY.to_ne_bytes());
    message.extend(REQUEST.to_ne_bytes());
    // Sequence number and sender can be 0, because this is the socket's only request.
    message.extend([0; 8]);
    message.extend([family, IPPROTO_TCP, 1 << (INFO - 1), 0]);
    // Match sockets in any state.
    message.extend([0xff; 4]);
    message.extend(local.port().to_be_bytes());
    message.extend(peer.port().to_be_bytes());
    for address in [local.ip(), peer.ip()] {
        let mut bytes = [0; 16];
        match address {
            IpAddr::V4(address) => bytes[..4].copy_from_slice(&address.octets()),
            IpAddr::V6(address) => bytes = address.octets(),
        }
        message.extend(bytes);
    }
    message.extend(scope.to_ne_bytes());
    // No cookie: the addresses are enough.
    message.extend([0xff; 8]);
    message
}

/// Returns `None` for an error message or an unexpected reply.
fn parse(message: &[u8]) -> Option<PeerState> {
    if read_u16(message, 4)? != BY_FAMILY {
        return None;
    }
    let answer = message.get(HEADER_BYTES..)?;
    let (timer, unanswered) = (*answer.get(2)?, *answer.get(3)?);
    let info = attribute(answer.get(ANSWER_BYTES..)?, INFO)?;
    // `tcpi_last_data_recv` and `tcpi_last_ack_recv`, in milliseconds.
    let silent_ms = read_u32(info, 52)?.min(read_u32(info, 56)?);
    let silent_for = Duration::from_millis(silent_ms.into());
    Some(PeerState { silent_for, is_full: timer == ZERO_WINDOW_TIMER, unanswered })
}

/// The value of the first attribute of this kind.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let len = usize::from(read_u16(attributes, 0)?);
        let value = attributes.get(4..len)?;
        if read_u16(attributes, 2)? == wanted {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_kernel_knows_connections_of_both_families() {
        // The last address is how a dual-stack socket shows an IPv4 client.
        for address in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let Ok(listener) = TcpListener::bind(address).await else { continue };
            let connect = TcpStream::connect(listener.local_addr().unwrap());
            let (client, accepted) = tokio::join!(connect, listener.accept());
            let (client, (server, _)) = (client.unwrap(), accepted.unwrap());
            for stream in [&client, &server] {
                let state = peer_state(stream).unwrap();
                assert!(state.silent_for < Duration::from_secs(5), "{state:?}");
                assert!(!state.is_full, "{state:?}");
            }
        }
    }

    #[test]
    fn answers_of_any_length_are_parsed() {
        let mut message = vec![0; HEADER_BYTES + ANSWER_BYTES];
        message[4..6].copy_from_slice(&BY_FAMILY.to_ne_bytes());
        message[HEADER_BYTES + 2..HEADER_BYTES + 4].copy_from_slice(&[ZERO_WINDOW_TIMER, 7]);
        // Another attribute of 5 bytes, padded, comes first.
        for (kind, len) in [(8_u16, 9_u16), (INFO, 4 + 60)] {
            message.extend(len.to_ne_bytes());
            message.extend(kind.to_ne_bytes());
            message.resize(message.len() + usize::from(len - 4).next_multiple_of(4), 0);
        }
        let info = message.len() - 60;
        message[info + 52..info + 56].copy_from_slice(&9000_u32.to_ne_bytes());
        message[info + 56..].copy_from_slice(&8000_u32.to_ne_bytes());
        let silent_for = Duration::from_secs(8);
        assert_eq!(parse(&message), Some(PeerState { silent_for, is_full: true, unanswered: 7 }));
        for len in 0..message.len() {
            assert_eq!(parse(&message[..len]), None, "{len} bytes");
        }
        message[4] = 2;
        assert_eq!(parse(&message), None, "an error");
    }
}
