//! The sizes, machines and access modes that the driver reports for a claim.

use nbd_csi::v1::plugin_capability::service::Type;
use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_csi::v1::volume_capability::{AccessType, BlockVolume};
use nbd_csi::v1::{self, CreateVolumeRequest};
use tonic::Code::{AlreadyExists, InvalidArgument, ResourceExhausted};

use super::driver::{MIB, Site, assert_refused, capability, claim, clone_of, map};

/// The claim of a virtual machine, as KubeVirt makes it.
pub(super) fn disk(migratable: &str) -> CreateVolumeRequest {
    let mut raw = capability("", Mode::MultiNodeMultiWriter);
    raw.access_type = Some(AccessType::Block(BlockVolume {}));
    let parameters = map(&[("migratable", migratable)]);
    CreateVolumeRequest { volume_capabilities: vec![raw], parameters, ..claim("vm", MIB) }
}

#[test]
fn a_snapshot_can_be_restored_with_the_size_of_its_claim() {
    let site = Site::start();
    let driver = site.driver();
    let size_of = |id: &str| {
        let request = v1::ListSnapshotsRequest { snapshot_id: id.into(), ..Default::default() };
        let mut reply: v1::ListSnapshotsResponse =
            driver.call("Controller/ListSnapshots", request).unwrap();
        reply.entries.remove(0).snapshot.unwrap().size_bytes
    };
    for (file_system, mib) in [("ext4", 96), ("xfs", 301)] {
        let named = |name: &str| format!("{file_system}-{name}");
        let take = |volume: &str, name: &str| driver.snapshot(volume, &named(name)).unwrap();
        let request = |name: &str| CreateVolumeRequest {
            volume_capabilities: vec![capability(file_system, Mode::SingleNodeWriter)],
            ..claim(&named(name), 100_000_000)
        };
        let volume = driver.create(&request("pvc")).unwrap().volume_id;
        let first = take(&volume, "first");
        for (source, name) in [(&first, "restored"), (&volume, "cloned")] {
            let clone = driver.create(&clone_of(source, request(name))).unwrap();
            assert_eq!(clone.capacity_bytes, mib * MIB);
            assert_eq!(size_of(&take(&clone.volume_id, name)), 100_000_000);
        }
        driver.expand(&volume, 500_000_000).unwrap();
        driver.expand(&volume, MIB).unwrap();
        assert_eq!(size_of(&take(&volume, "grown")), 500_000_000);
        assert_eq!(size_of(&first), 100_000_000);

        site.run(&format!("snapshot create {volume} manual"), 0);
        site.run(&format!("snapshot keep {volume}@manual"), 0);
        assert_eq!(size_of(&format!("{volume}@manual")), 500_000_000);
        site.run(&format!("volume grow {volume} 1GiB"), 0);
        assert_eq!(size_of(&take(&volume, "outgrown")), 1024 * MIB);
    }
}

#[test]
fn with_topology_volumes_name_the_machines_that_have_the_driver() {
    let site = Site::start();
    let segment = |value| v1::Topology { segments: map(&[("cinderblock.csi/node", value)]) };
    let within = |value| CreateVolumeRequest {
        accessibility_requirements: Some(v1::TopologyRequirement {
            requisite: vec![segment(value)],
        }),
        ..claim("pvc", MIB)
    };
    for expected in [None, Some(segment("true"))] {
        let flags = expected.is_some().then_some("--topology");
        let driver = site.driver_with(site.control.http_address().1, flags.as_slice());
        let plugin: v1::GetPluginCapabilitiesResponse =
            driver.call("Identity/GetPluginCapabilities", ()).unwrap();
        let mut services = plugin.capabilities.iter().filter_map(|it| it.service);
        let is_offered = services.any(|it| it.r#type() == Type::VolumeAccessibilityConstraints);
        assert_eq!(is_offered, expected.is_some());
        let node: v1::NodeGetInfoResponse = driver.call("Node/NodeGetInfo", ()).unwrap();
        assert_eq!(node.accessible_topology, expected);
        assert_eq!(
            driver.create(&within("true")).unwrap().accessible_topology,
            expected.as_slice()
        );
        if is_offered {
            assert_refused(driver.create(&within("no")), ResourceExhausted, "allowedTopologies");
        }
    }
}

#[test]
fn only_a_migratable_class_accepts_raw_claims_for_many_machines() {
    let site = Site::start();
    let driver = site.driver();
    let mounted = vec![capability("", Mode::MultiNodeMultiWriter)];
    for (request, cause) in [
        (disk("false"), "needs a storage class"),
        (CreateVolumeRequest { parameters: map(&[]), ..disk("") }, "needs a storage class"),
        (disk("yes"), "parameter migratable"),
        (CreateVolumeRequest { volume_capabilities: mounted.clone(), ..disk("true") }, "Block"),
    ] {
        assert_refused(driver.create(&request), InvalidArgument, cause);
    }
    assert!(site.names("volumes").is_empty());

    let v1::Volume { volume_id, volume_context, .. } = driver.create(&disk("true")).unwrap();
    assert_eq!(volume_context, map(&[("migratable", "true")]));
    assert_refused(driver.create(&claim("vm", MIB)), AlreadyExists, "parameters");
    let change = driver.modify(&volume_id, &[("migratable", "false")]);
    assert_refused(change, InvalidArgument, "migratable");

    let raw = disk("true").volume_capabilities;
    let grow = v1::ControllerExpandVolumeRequest {
        volume_id: volume_id.clone(),
        capacity_range: claim("", 32 * MIB).capacity_range,
        volume_capability: raw.first().cloned(),
    };
    driver.call::<()>("Controller/ControllerExpandVolume", grow).unwrap();
    assert_eq!(site.volume(&volume_id)["size"], 32 * MIB);
    for (volume_capabilities, volume_context, is_confirmed) in [
        (raw.clone(), volume_context.clone(), true),
        (raw, map(&[]), false),
        (mounted, volume_context, false),
    ] {
        let volume_id = volume_id.clone();
        let request = v1::ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
        };
        let reply: v1::ValidateVolumeCapabilitiesResponse =
            driver.call("Controller/ValidateVolumeCapabilities", request).unwrap();
        assert_eq!(reply.confirmed.is_some(), is_confirmed, "{reply:?}");
    }
}
