//! What a request may ask for, and the code of each refusal.

use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_csi::v1::{CapacityRange, CreateVolumeRequest};
use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, OutOfRange};

use super::driver::{MIB, Site, assert_refused, capability, claim, clone_of, map};

fn with_parameters(pairs: &[(&str, &str)]) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: map(pairs), ..claim("pvc", 20 * MIB + 1) }
}

fn with_sizes(required_bytes: i64, limit_bytes: i64) -> CreateVolumeRequest {
    let capacity_range = Some(CapacityRange { required_bytes, limit_bytes });
    CreateVolumeRequest { capacity_range, ..claim("pvc", 0) }
}

fn with_access(fs_type: &str, mode: Mode) -> CreateVolumeRequest {
    CreateVolumeRequest { volume_capabilities: vec![capability(fs_type, mode)], ..claim("pvc", 1) }
}

#[test]
fn a_wrong_request_names_its_cause_and_creates_nothing() {
    let site = Site::start();
    let driver = site.driver();
    for (request, code, cause) in [
        (claim("", MIB), InvalidArgument, "name is missing"),
        (claim(&"x".repeat(129), MIB), InvalidArgument, "128 bytes"),
        (with_parameters(&[("iosp", "10")]), InvalidArgument, "iosp"),
        (with_parameters(&[("iops", "many")]), InvalidArgument, "iops"),
        (with_parameters(&[("iops", "1")]), InvalidArgument, "iops"),
        (with_parameters(&[("bandwidth", "fast")]), InvalidArgument, "bandwidth"),
        (with_parameters(&[("snapshots", "yearly:1")]), InvalidArgument, "schedule"),
        (with_parameters(&[("project", "a/b")]), InvalidArgument, "project"),
        (with_access("btrfs", Mode::SingleNodeWriter), InvalidArgument, "btrfs"),
        (with_access("", Mode::MultiNodeMultiWriter), InvalidArgument, "ReadWriteMany"),
        (with_access("", Mode::Unknown), InvalidArgument, "access_mode"),
        (with_sizes(-1, 0), InvalidArgument, "negative"),
        (with_sizes(2, 1), InvalidArgument, "empty"),
        (with_sizes(i64::MAX, 0), OutOfRange, "limit"),
        (with_sizes(20 * MIB + 1, 20 * MIB + 2), OutOfRange, "whole MiB"),
        (with_sizes(0, MIB), OutOfRange, "file system"),
        (clone_of("gone", claim("pvc", 0)), NotFound, "gone"),
        (clone_of("gone@monday", claim("pvc", 0)), NotFound, "gone@monday"),
    ] {
        assert_refused(driver.create(&request), code, cause);
    }
    assert_refused(driver.expand("gone", MIB), NotFound, "gone");
    assert_refused(driver.snapshot("gone", "monday"), NotFound, "gone");
    assert_refused(driver.stage("gone", Mode::SingleNodeWriter), NotFound, "gone");
    assert_refused(driver.stage("gone", Mode::MultiNodeMultiWriter), FailedPrecondition, "Many");
    for id in ["gone", "gone@monday", "@", "..", "a b?force=true"] {
        driver.delete(id).unwrap();
        driver.delete_snapshot(id).unwrap();
    }
    assert!(site.names("volumes").is_empty());
}

#[test]
fn a_claim_gets_its_size_labels_and_settings() {
    let site = Site::start();
    let driver = site.driver();
    let mut request = with_parameters(&[
        ("project", "shop"),
        ("iops", "100"),
        ("bandwidth", "2Mi"),
        ("csi.storage.k8s.io/pvc/name", "db"),
    ]);
    request.mutable_parameters = map(&[("iops", "200")]);
    let created = driver.create(&request).unwrap();
    assert_eq!((created.volume_id.as_str(), created.capacity_bytes), ("shop/pvc", 21 * MIB));
    assert_eq!(driver.create(&request).unwrap(), created);
    let volume = site.volume("shop/pvc");
    assert_eq!(volume["labels"]["kubernetes/claim"], "db");
    assert_eq!([&volume["iops_limit"], &volume["bandwidth_limit"]], [200, 2 * MIB]);

    request.capacity_range = with_sizes(22 * MIB, 0).capacity_range;
    assert_refused(driver.create(&request), AlreadyExists, "22020096 bytes");
    assert_refused(driver.create(&with_parameters(&[("project", "shop")])), AlreadyExists, "param");
    let small = clone_of("shop/pvc", with_sizes(0, 20 * MIB));
    assert_refused(driver.create(&small), OutOfRange, "source");

    assert_eq!(driver.expand("shop/pvc", 30 * MIB - 1).unwrap(), 30 * MIB);
    assert_eq!(driver.expand("shop/pvc", MIB).unwrap(), 30 * MIB);
    assert_refused(driver.modify("shop/pvc", &[("project", "b")]), InvalidArgument, "project");
    driver.modify("shop/pvc", &[("iops", "0"), ("snapshots", "daily:2")]).unwrap();
    let volume = site.volume("shop/pvc");
    assert!(volume["iops_limit"].is_null() && volume["snapshot_schedule"] == "daily:2", "{volume}");

    let xfs = driver.create(&with_access("XFS", Mode::SingleNodeWriter)).unwrap();
    assert_eq!(xfs.capacity_bytes, 301 * MIB);
    let odd = driver.create(&claim("a@ro/../ü", 0)).unwrap();
    assert_eq!(site.volume(&odd.volume_id)["size"], 1024 * MIB);
}
