//! The CSI driver in the guest. gRPC's own client makes the calls of the sidecars and the kubelet.

use std::path::Path;

use nbd_testkit::checkout;

use super::devices::Host;
use super::rig;

fn run(rig: &Path, host: Host, scenario: &str, files: &[&Path]) {
    // The specification's own file is not in the repository. It also checks our field numbers.
    let protos = ["../shared/csi.proto", "proto/csi/v1/csi.proto"].map(|it| checkout().join(it));
    let proto = protos.iter().find(|path| path.exists()).unwrap();
    let client = checkout().join(file!()).with_file_name("../scenarios/csi_client.py");
    let control = host.cluster.control();
    let (port, calls) = (control.http_address().1, include_str!("../scenarios/csi-calls.sh"));
    host.run(
        rig,
        &format!("API_PORT={port}\n{calls}{scenario}"),
        &[files, &[&client, proto]].concat(),
    );
}

#[test]
fn a_claim_is_served_from_its_creation_to_its_deletion() {
    let Some(rig) = rig() else { return };
    let claims: u32 = std::env::var("CINDERBLOCK_CLAIMS").map_or(4, |it| it.parse().unwrap());
    let scenario = format!("CLAIMS={claims}\n{}", include_str!("../scenarios/csi-claim.sh"));
    let script = checkout().join(file!()).with_file_name("../scenarios/csi_claims.py");
    run(rig, Host::start(&[]), &scenario, &[&script]);
}

#[test]
fn each_node_call_can_be_repeated_after_a_kill_at_each_step() {
    let Some(rig) = rig() else { return };
    let (host, ca) = Host::with_tls();
    run(rig, host, include_str!("../scenarios/csi-kills.sh"), &[&ca.client("driver")]);
}

#[test]
fn claims_are_trimmed_reported_and_passed_between_machines() {
    let Some(rig) = rig() else { return };
    let moves: u32 = std::env::var("CINDERBLOCK_MOVES").map_or(3, |it| it.parse().unwrap());
    let care = include_str!("../scenarios/csi-care.sh");
    let migration = include_str!("../scenarios/csi-migration.sh");
    run(rig, Host::start(&[]), &format!("MOVES={moves}\n{care}{migration}"), &[]);
}
