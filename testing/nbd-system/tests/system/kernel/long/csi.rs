//! The CSI driver in the guest. gRPC's own client makes the calls of the sidecars and the kubelet.
//!
//! After `luks.sh`, the same scripts use encrypted claims.

use std::path::Path;

use nbd_testkit::checkout;

use super::devices::Host;
use super::{rig, scenario_file, scripts};

pub(super) fn run(rig: &Path, host: Host, scenario: &str, files: &[&Path]) {
    // The specification's own file is not in the repository. It also checks our field numbers.
    let protos = ["../shared/csi.proto", "proto/csi/v1/csi.proto"].map(|it| checkout().join(it));
    let proto = protos.iter().find(|path| path.exists()).unwrap();
    let client = scenario_file("csi_client.py");
    let control = host.cluster.control();
    let (port, calls) = (control.http_address().1, scripts(&["csi-calls.sh"]));
    host.run(
        rig,
        &format!("API_PORT={port}\n{calls}{scenario}"),
        &[files, &[&client, proto]].concat(),
    );
}

fn run_claims(names: &[&str]) {
    let Some(rig) = rig() else { return };
    let claims: u32 = std::env::var("CINDERBLOCK_CLAIMS").map_or(4, |it| it.parse().unwrap());
    let scenario = format!("CLAIMS={claims}\n{}", scripts(names));
    run(rig, Host::start(&[]), &scenario, &[&scenario_file("csi_claims.py")]);
}

fn run_with_tls(names: &[&str]) {
    let Some(rig) = rig() else { return };
    let (host, ca) = Host::with_tls();
    let scenario = format!("DRIVER_TLS=/run/job/files/driver\n{}", scripts(names));
    run(rig, host, &scenario, &[&ca.client("driver")]);
}

fn run_moves(names: &[&str]) {
    let Some(rig) = rig() else { return };
    let moves: u32 = std::env::var("CINDERBLOCK_MOVES").map_or(3, |it| it.parse().unwrap());
    run(rig, Host::start(&[]), &format!("MOVES={moves}\n{}", scripts(names)), &[]);
}

#[test]
fn a_claim_is_served_from_its_creation_to_its_deletion() {
    run_claims(&["csi-claim.sh"]);
}

#[test]
fn an_encrypted_claim_is_served_from_its_creation_to_its_deletion() {
    run_claims(&["luks.sh", "csi-claim.sh"]);
}

#[test]
fn each_node_call_can_be_repeated_after_a_kill_at_each_step() {
    run_with_tls(&["csi-traps.sh", "csi-kills.sh"]);
}

#[test]
fn a_listed_key_opens_an_encrypted_claim_after_a_kill_at_each_step() {
    let Some(rig) = rig() else { return };
    run(rig, Host::start(&[]), &scripts(&["luks.sh", "csi-traps.sh", "luks-kills.sh"]), &[]);
}

#[test]
fn claims_are_trimmed_reported_and_passed_between_machines() {
    run_moves(&["csi-care.sh", "csi-migration.sh"]);
}

#[test]
fn encrypted_claims_are_trimmed_reported_and_passed_between_machines() {
    run_moves(&["luks.sh", "csi-care.sh", "csi-migration.sh", "luks-migration.sh"]);
}
