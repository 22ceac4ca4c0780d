//! A thread that forwards the packets between the hosts, with delay, rate and loss.
//!
//! Many kernels of virtual machines lack netem. Raw sockets need no module, and no unsafe code.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{read, retry_on_intr};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, eth, ipproto, sendto, socket_with,
};

use super::links::{Link, Links, Packet};
use super::{ADDRESSES, HOSTS, Hosts, MTU, run};

/// Holds the bursts of all hosts, so that only the modelled queues drop packets.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;

/// An idle thread notices the end of its [`Shaper`] after this time.
const IDLE_WAIT: Duration = Duration::from_millis(100);

pub(crate) struct Shaper(Arc<Mutex<Links>>);

impl Shaper {
    /// Starts with [`Link::UNLIMITED`].
    pub(crate) fn start(hosts: &Hosts) -> Result<Self> {
        for host in 0..HOSTS {
            // Otherwise the packets have no checksums, and exceed the MTU.
            hosts.on(host, || run("ethtool --offload eth0 tx off"))?;
        }
        hosts.set_kernel_routing(false)?;
        let open = |family, kind, protocol| {
            socket_with(family, kind, SocketFlags::CLOEXEC, Some(protocol))
                .context("open a raw socket (needs root)")
        };
        let input = open(AddressFamily::PACKET, SocketType::DGRAM, eth::IP)?;
        let output = open(AddressFamily::INET, SocketType::RAW, ipproto::RAW)?;
        set_socket_recv_buffer_size_force(&input, RECEIVE_BUFFER_BYTES)
            .context("enlarge the router's buffer (needs root)")?;
        let links = Arc::new(Mutex::new(Links::new(Link::UNLIMITED, Instant::now())));
        let shared = Arc::downgrade(&links);
        thread::spawn(move || {
            if let Err(error) = forward(&input, &output, &shared) {
                // The clients would wait for ever.
                eprintln!("the router cannot forward packets: {error:#}");
                std::process::exit(1);
            }
        });
        Ok(Self(links))
    }

    pub(crate) fn set(&self, link: Link) {
        self.0.lock().link = link;
    }

    /// The bytes that `host` has exchanged with each host since the last call.
    pub(crate) fn take_traffic(&self, host: usize) -> [f64; HOSTS] {
        let delivered = std::mem::take(&mut self.0.lock().delivered);
        std::array::from_fn(|other| (delivered[host][other] + delivered[other][host]) as f64)
    }
}

fn forward(input: &OwnedFd, output: &OwnedFd, links: &Weak<Mutex<Links>>) -> Result<()> {
    // A real network does not wait for the servers' cores. On Linux, this affects only one thread.
    rustix::process::setpriority_process(None, -20).context("raise the thread's priority")?;
    let addresses = ADDRESSES.map(|it| it.parse::<Ipv4Addr>().expect("the address is valid"));
    let host = |octets: &[u8]| addresses.iter().position(|it| it.octets() == octets);
    let (mut buffer, mut wait) = ([0_u8; MTU], IDLE_WAIT);
    while let Some(links) = links.upgrade() {
        let timeout = Timespec::try_from(wait)?;
        let ready =
            retry_on_intr(|| poll(&mut [PollFd::new(input, PollFlags::IN)], Some(&timeout)))?;
        let mut links = links.lock();
        if ready > 0 {
            let len = read(input, &mut buffer[..])?;
            // These are the addresses in an IPv4 header. The kernel delivers the router's packets.
            if let (Some(from), Some(to)) = (host(&buffer[12..16]), host(&buffer[16..20])) {
                links.send(Packet { from, to, bytes: buffer[..len].to_vec() }, Instant::now());
            }
        }
        while let Some(Packet { to, bytes, .. }) = links.take_arrived(Instant::now()) {
            sendto(output, &bytes, SendFlags::empty(), &SocketAddrV4::new(addresses[to], 0))?;
        }
        let next = links.next_event();
        wait = next.map_or(IDLE_WAIT, |at| at.saturating_duration_since(Instant::now()));
    }
    Ok(())
}
