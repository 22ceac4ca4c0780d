//! Ports of 127.0.0.1 for the processes of a cluster.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};

/// The ports in the data of earlier releases. Replicas store the addresses of their peers, so that
/// data cannot use other ports. [`free_port`] never returns one of these.
const RELEASE_PORTS: Range<u16> = 25_000..25_100;

/// How long a test waits for [`RELEASE_PORTS`]. Longer than a run of `cargo xtask upgrade-test`.
const RELEASE_PORTS_WAIT_MAX: Duration = Duration::from_secs(20 * 60);

/// The ports of one node on 127.0.0.1. They stay the same across restarts.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub nbd: u16,
    pub grpc: u16,
    pub http: u16,
}

/// Reserves three ports with [`free_port`].
pub(crate) fn free_ports() -> Ports {
    Ports { nbd: free_port(), grpc: free_port(), http: free_port() }
}

/// Reserves an unused port until this process exits. No other call gets the same port, even in
/// another test process.
///
/// The port is below the kernel's ephemeral range, so that no outgoing connection takes it while
/// its node is down.
pub fn free_port() -> u16 {
    free_ports_at(&[0])
}

/// Returns a base port, and reserves `base + offset` for each offset like [`free_port`]. Offsets
/// must be below 1000.
pub fn free_ports_at(offsets: &[u16]) -> u16 {
    static GIVEN: LazyLock<Mutex<HashMap<u16, UnixListener>>> = LazyLock::new(Mutex::default);
    let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut random = rand::rng();
    for _ in 0..1000 {
        let first = random.random_range(12_000..31_000);
        let ports = offsets.iter().map(|offset| first + offset);
        if ports.clone().any(|port| RELEASE_PORTS.contains(&port)) {
            continue;
        }
        // Claiming fails for a port that was reserved before.
        let claims: Option<Vec<_>> = ports.map(|port| Some((port, claim(port)?))).collect();
        if let Some(claims) = claims {
            given.extend(claims);
            return first;
        }
    }
    panic!("no free port on 127.0.0.1 between 12000 and 32000")
}

/// The exclusive use of the ports in the data of earlier releases, until this value is dropped.
#[derive(Debug)]
pub struct ReleasePorts {
    _lock: UnixListener,
}

impl ReleasePorts {
    /// Waits until no other test uses the ports, in this process or in another one.
    pub fn claim() -> Self {
        let started = Instant::now();
        loop {
            if let Some(lock) = lock("cinderblock-test-release-ports") {
                return Self { _lock: lock };
            }
            let is_late = started.elapsed() > RELEASE_PORTS_WAIT_MAX;
            assert!(!is_late, "another upgrade test still uses the ports {RELEASE_PORTS:?}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Panics unless a node's ports are among the claimed ones, and no other program uses them.
    pub fn check(&self, Ports { nbd, grpc, http }: Ports) {
        for port in [nbd, grpc, http] {
            assert!(RELEASE_PORTS.contains(&port), "port {port} is outside {RELEASE_PORTS:?}");
            assert!(is_free(port), "the upgrade test needs port {port}: stop the program on it");
        }
    }
}

/// Claims an unused port with a lock that is named after the port.
fn claim(port: u16) -> Option<UnixListener> {
    lock(&format!("cinderblock-test-port-{port}")).filter(|_| is_free(port))
}

/// Takes a lock by binding an abstract Unix socket. Only one socket can have the name, and the
/// kernel releases it even if the process is killed.
fn lock(name: &str) -> Option<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(name).ok()?).ok()
}

/// Whether no socket listens on a port.
///
/// The probe binds but does not listen. A child process briefly inherits the socket between fork
/// and exec, and a listening copy would block the port for the caller.
fn is_free(port: u16) -> bool {
    let bound = || {
        let socket =
            socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
    };
    bound().is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::TcpListener;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    struct SetOnDrop<'a>(&'a AtomicBool);

    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn ports_are_given_out_once() {
        let ports: HashSet<u16> = (0..50).map(|_| free_port()).collect();
        assert_eq!(ports.len(), 50);
        assert!(ports.into_iter().all(|port| claim(port).is_none()), "a port was claimed twice");
    }

    #[test]
    fn a_port_in_use_cannot_be_claimed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(claim(listener.local_addr().unwrap().port()).is_none());
    }

    // Between fork and exec, a child process holds all file descriptors of its parent.
    #[test]
    fn a_port_can_be_listened_on_at_once_while_processes_are_started() {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            for _ in 0..4 {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        Command::new("true").status().unwrap();
                    }
                });
            }
            for _ in 0..3000 {
                TcpListener::bind(("127.0.0.1", free_port())).unwrap();
            }
        });
    }
}
