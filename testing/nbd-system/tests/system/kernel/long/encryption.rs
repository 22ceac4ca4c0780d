//! The safety rules of encryption, with dm-crypt in the guest. The scenarios have the checks.

use nbd_system::upgrade::{self, Release};
use nbd_testkit::{Cluster, tools};

use super::devices::Host;
use super::{csi, rig, scripts};

/// The last release whose drivers know no encryption.
const PLAIN_RELEASE: &str = "a80df317";

#[test]
fn wrong_keys_and_bad_headers_change_nothing() {
    let Some(rig) = rig() else { return };
    csi::run(rig, Host::start(&[]), &scripts(&["luks.sh", "luks-refusals.sh"]), &[]);
}

#[test]
fn copies_need_the_key_of_their_time_and_reveal_no_text() {
    let Some(rig) = rig() else { return };
    let other = Cluster::builder().name("other").start();
    let (balancer, control) = (other.balancer(), other.control());
    let (port, api_port) = (balancer.nbd_address().1, control.http_address().1);
    let mut host = Host::start(&[]);
    host.searched.push(other.directory().to_owned());
    let scenario = scripts(&["luks.sh", "luks-copies.sh"]);
    csi::run(rig, host, &format!("OTHER_PORT={port} OTHER_API_PORT={api_port}\n{scenario}"), &[]);
}

#[test]
fn earlier_drivers_refuse_an_encrypted_volume() {
    let Some(rig) = rig() else { return };
    let release = Release::named(PLAIN_RELEASE);
    let Some(release) = release.filter(|_| tools::missing(&upgrade::TOOLS).is_empty()) else {
        return tools::skip(file!(), &format!("needs zstd and the release {PLAIN_RELEASE}"));
    };
    let host = Host::start(&[]);
    let program = host.cluster.directory().join("earlier");
    release.unpack_program(&program);
    let names = ["luks.sh", "luks-earlier-csi.sh", "docker-calls.sh", "luks-earlier-docker.sh"];
    csi::run(rig, host, &scripts(&names), &[&program]);
}

#[test]
fn a_node_starts_only_while_its_disk_is_open() {
    let Some(rig) = rig() else { return };
    Host::start(&[]).run(rig, &scripts(&["luks.sh", "luks-node.sh"]), &[]);
}
