//! The network of a scenario: a bridge in a network namespace that has no link to the host.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The clients of the test have the address of the bridge.
const SETUP: &str = "ip link add switch address 02:00:00:00:ff:fe type bridge \
    && ip address add 10.0.255.254/16 dev switch && ip link set switch up && ip link set lo up";

#[derive(Debug)]
pub(super) struct Switch {
    /// Gives the namespace a path. It ends when its standard input closes.
    holder: Child,
}

impl Switch {
    /// Makes the network, and moves the calling thread into it for good. Threads and processes that
    /// this thread starts afterwards reach only the machines of the scenario.
    pub(super) fn create_and_enter() -> Self {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "sh", "-c", &format!("{SETUP} && echo && exec cat")]);
        unshare.env("PATH", super::PATH).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = unshare.spawn().expect("start unshare");
        let output = holder.stdout.as_mut().expect("the output is piped");
        output.read_exact(&mut [0]).expect("make a bridge in a new network namespace");
        let switch = Self { holder };
        let namespace = File::open(switch.namespace()).expect("open the network namespace");
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("enter the network namespace");
        switch
    }

    pub(super) fn namespace(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        // `wait` closes the standard input first.
        let _ = self.holder.wait();
    }
}
