//! Runs the cases of other modules through a local socket, whose forwarder uses TLS.

use std::path::Path;

use nbd_testkit::{ClientError, LocalSocket, NbdClient, binary};

use super::{Exports, Start};
use crate::tls::interop::{TlsCluster, cluster};

pub(crate) struct Socket;

struct Forwarded {
    socket: LocalSocket,
    cluster: TlsCluster,
}

impl Start for Socket {
    fn exports(self, size: &str) -> impl Exports {
        let cluster = cluster(size);
        let socket =
            LocalSocket::start(&binary("nbdctl"), &cluster.balancer, Some(&cluster.client));
        Forwarded { socket, cluster }
    }
}

impl Exports for Forwarded {
    fn uri(&self, volume: &str) -> String {
        self.socket.uri(volume)
    }

    fn connect(&self, volume: &str) -> Result<NbdClient, ClientError> {
        self.cluster.connect(volume)
    }

    fn directory(&self) -> &Path {
        self.cluster.directory()
    }
}

/// Like `for_each_front`, and also runs each case through a socket.
macro_rules! for_each_front_and_socket {
    ($($case:ident,)*) => {
        crate::interop::for_each_front! { $($case,)* }

        mod socket {
            use super::{$($case,)*};

            mod long {
                crate::interop::cases! { crate::interop::socket::Socket => $($case,)* }
            }
        }
    };
}
pub(super) use for_each_front_and_socket;
