//! Tunes connections whose two ends are on this machine.

use std::net::IpAddr;

use rustix::net::sockopt::set_tcp_congestion;
use tokio::net::TcpStream;

/// Selects Reno as the congestion control if the peer is on this machine.
///
/// Such a connection has no network to protect. BBR, the default on some systems, still paces its
/// packets with timers, which takes much of the CPU time of a large read. Every kernel has Reno.
pub(crate) fn disable_pacing(stream: &TcpStream) {
    if let (Ok(local), Ok(peer)) = (stream.local_addr(), stream.peer_addr())
        && is_same_machine(local.ip(), peer.ip())
    {
        // The system may forbid the choice. Its default is only slower.
        let _ = set_tcp_congestion(stream, "reno");
    }
}

fn is_same_machine(local: IpAddr, peer: IpAddr) -> bool {
    local == peer || peer.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::tcp_congestion;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_connection_within_the_machine_uses_reno() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        disable_pacing(&stream);
        assert_eq!(tcp_congestion(&stream).unwrap(), "reno");
    }

    #[test]
    fn other_machines_keep_the_default_of_the_system() {
        let same = |local: &str, peer: &str| {
            is_same_machine(local.parse().unwrap(), peer.parse().unwrap())
        };
        assert!(same("10.0.0.1", "10.0.0.1") && same("127.0.0.2", "127.0.0.1"));
        assert!(same("::ffff:127.0.0.2", "::ffff:127.0.0.1") && same("::1", "::1"));
        assert!(!same("10.0.0.1", "10.0.0.2") && !same("fd00::1", "fd00::2"));
    }
}
