//! Four hosts and a router, each in a network namespace. They have no link to the real network.
//!
//! The kernel routes between the hosts at full speed, unless a [`Shaper`] replaces it. The
//! benchmark itself runs on the router, so its probes are never delayed or lost.

mod links;
mod shaper;
mod site;

use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use nbd_testkit::ServerProcess;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

pub(crate) use self::links::Link;
pub(crate) use self::shaper::Shaper;
pub(crate) use self::site::Site;
use crate::system::output;

pub(crate) const ADDRESSES: [&str; HOSTS] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"];

/// The host that stores no data. Each host before it has one copy.
pub(crate) const OUTSIDE: usize = 3;

const HOSTS: usize = 4;

const ROUTER: &str = "10.0.0.254";

/// With jumbo frames, the shaper takes less CPU time from the servers.
const MTU: usize = 9000;

pub(crate) struct Hosts {
    router: Namespace,
    members: Vec<Namespace>,
}

/// A process that keeps a namespace alive until its standard input closes.
struct Namespace(Child);

impl Hosts {
    /// Moves the calling thread to the router for good. `congestion` replaces the default
    /// congestion control between the hosts.
    pub(crate) fn create_and_enter(congestion: Option<&str>) -> Result<Self> {
        let members = (0..HOSTS).map(|_| Namespace::create()).collect::<Result<_>>()?;
        let hosts = Self { router: Namespace::create()?, members };
        hosts.set_kernel_routing(true)?;
        run("ip link set lo up")?;
        let congestion = congestion.map(|name| format!("congctl {name}")).unwrap_or_default();
        for (host, address) in ADDRESSES.iter().enumerate() {
            let peer = format!("name eth0 mtu {MTU} netns {}", hosts.members[host].0.id());
            run(&format!("ip link add port{host} up mtu {MTU} type veth peer {peer}"))?;
            run(&format!("ip address add {ROUTER} peer {address} dev port{host}"))?;
            hosts.on(host, || {
                run("ip link set lo up")?;
                run("ip link set eth0 up")?;
                run(&format!("ip address add {address} peer {ROUTER} dev eth0"))?;
                run(&format!("ip route add default via {ROUTER} {congestion}"))
            })?;
        }
        Ok(hosts)
    }

    /// Runs `work` on a host. The sockets and processes that it creates stay there.
    pub(crate) fn on<T>(&self, host: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.members[host].enter()?;
        let result = work();
        self.router.enter()?;
        result
    }

    pub(crate) fn spawn(&self, host: usize, server: &mut ServerProcess) -> Result<()> {
        self.members[host].enter()?;
        server.spawn();
        self.router.enter()
    }

    /// The bytes that have reached a host so far, with all headers.
    pub(crate) fn received_bytes(&self, host: usize) -> Result<f64> {
        let path = format!("/proc/{}/net/dev", self.members[host].0.id());
        let table = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
        let bytes = table.split_once("eth0:").and_then(|(_, row)| row.split_whitespace().next());
        bytes.and_then(|it| it.parse::<f64>().ok()).with_context(|| format!("parse {path}"))
    }

    fn set_kernel_routing(&self, is_on: bool) -> Result<()> {
        // The setting belongs to the namespace of the calling thread.
        self.router.enter()?;
        let written = fs::write("/proc/sys/net/ipv4/ip_forward", if is_on { "1" } else { "0" });
        written.context("set the router's IP forwarding")
    }
}

impl Namespace {
    fn create() -> Result<Self> {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "sh", "-c", "echo && exec cat"]);
        let holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut namespace = Self(holder.context("start unshare")?);
        let ready = namespace.0.stdout.as_mut().expect("the output is piped");
        ready.read_exact(&mut [0]).context("make a network namespace (needs root)")?;
        Ok(namespace)
    }

    fn enter(&self) -> Result<()> {
        let path = format!("/proc/{}/ns/net", self.0.id());
        let file = File::open(&path).with_context(|| format!("open {path}"))?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
            .context("enter a network namespace")
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // `wait` closes the standard input first.
        _ = self.0.wait();
    }
}

fn run(line: &str) -> Result<()> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let done = output(Command::new(words[0]).args(&words[1..]));
    done.map(drop).context("set up the network (packages iproute2 and ethtool)")
}
