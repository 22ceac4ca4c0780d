//! Encrypted claims: handles, sizes, clones and keys, as far as they need no device.

use std::fs::{self, File};

use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_csi::v1::{self, CreateVolumeRequest};
use nbd_testkit::{nbdctl, wait_until};
use serde_json::json;
use tonic::Code::{AlreadyExists, InvalidArgument, OutOfRange, ResourceExhausted};

use super::driver::{MIB, Site, assert_refused, capability, claim, clone_of, map};
use super::manifests::manifest;

const KEY: &str = "sesame-0123456789abcdef";
const WRITER: Mode = Mode::SingleNodeWriter;

pub(super) fn encrypted(name: &str, bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: map(&[("encrypted", "true")]), ..claim(name, bytes) }
}

#[test]
fn no_size_of_a_claim_includes_the_header() {
    let site = Site::start();
    let driver = site.driver();
    let mut exact = encrypted("pvc", 0);
    exact.capacity_range =
        Some(v1::CapacityRange { required_bytes: 20 * MIB, limit_bytes: 20 * MIB });
    let id = "kubernetes/pvc@luks";
    for _ in 0..2 {
        let volume = driver.create(&exact).unwrap();
        assert_eq!((volume.volume_id.as_str(), volume.capacity_bytes), (id, 20 * MIB));
    }
    assert_eq!(site.volume("kubernetes/pvc")["size"], 22 * MIB);
    for wanted in [21, 21, 1] {
        assert_eq!(driver.expand(id, wanted * MIB).unwrap(), 21 * MIB);
    }
    assert_eq!(site.volume("kubernetes/pvc")["size"], 23 * MIB);
    assert_refused(
        driver.expand(id, nbd_model::limits::VOLUME_BYTES_MAX.cast_signed()),
        OutOfRange,
        "limit",
    );

    assert_eq!(driver.snapshot(id, "a").unwrap(), "kubernetes/pvc@a");
    site.run("volume grow kubernetes/pvc 32MiB", 0);
    driver.snapshot(id, "b").unwrap();
    let request = v1::ListSnapshotsRequest { source_volume_id: id.into(), ..Default::default() };
    let reply: v1::ListSnapshotsResponse =
        driver.call("Controller/ListSnapshots", request).unwrap();
    let snapshots = reply.entries.into_iter().filter_map(|entry| entry.snapshot);
    let found = Vec::from_iter(snapshots.map(|it| (it.source_volume_id, it.size_bytes)));
    assert_eq!(found, [21, 30].map(|mib| (id.to_owned(), mib * MIB)));
}

#[test]
fn the_header_counts_towards_the_quota_of_a_project() {
    let site = Site::start();
    let driver = site.driver();
    let set = || site.control.send("PATCH", "/api/v1/projects/kubernetes", &[], "{}");
    wait_until("the format level of quotas", || set().status == 200);
    site.run("project set kubernetes --quota 20MiB", 0);
    assert_refused(driver.create(&encrypted("large", 20 * MIB)), ResourceExhausted, "quota");
    let id = driver.create(&encrypted("pvc", 18 * MIB)).unwrap().volume_id;
    assert_refused(driver.expand(&id, 19 * MIB), ResourceExhausted, "uses 20MiB");
}

#[test]
fn a_claim_neither_gains_nor_loses_its_encryption() {
    let site = Site::start();
    let driver = site.driver();
    let wrong = CreateVolumeRequest { parameters: map(&[("encrypted", "yes")]), ..claim("a", MIB) };
    assert_refused(driver.create(&wrong), InvalidArgument, "parameter encrypted");
    let plain = driver.create(&claim("plain", 32 * MIB)).unwrap().volume_id;
    let id = driver.create(&encrypted("pvc", 32 * MIB)).unwrap().volume_id;
    assert_refused(driver.create(&claim("pvc", MIB)), AlreadyExists, "parameters");
    assert_refused(driver.create(&encrypted("plain", MIB)), AlreadyExists, "parameters");
    assert_refused(driver.modify(&id, &[("encrypted", "false")]), InvalidArgument, "encrypted");
    driver.modify(&id, &[("iops", "100")]).unwrap();
    for source in [driver.snapshot(&plain, "a").unwrap(), plain] {
        let clone = driver.create(&clone_of(&source, encrypted("clone", MIB)));
        assert_refused(clone, InvalidArgument, "is not encrypted");
    }

    site.run("snapshot create kubernetes/pvc manual", 0);
    site.run("volume create static --size 34MiB", 0);
    for (name, source, wanted, mib) in [
        ("own", driver.snapshot(&id, "b").unwrap(), 32, 32),
        ("imported", "kubernetes/pvc@manual".to_owned(), 1, 32),
        ("unlabelled", driver.snapshot("static@luks", "c").unwrap(), 32, 32),
        ("direct", id, 33, 33),
    ] {
        let refused = driver.create(&clone_of(&source, claim(name, MIB)));
        assert_refused(refused, InvalidArgument, "is encrypted");
        let clone = driver.create(&clone_of(&source, encrypted(name, wanted * MIB))).unwrap();
        assert_eq!(clone.volume_id, format!("kubernetes/{name}@luks"));
        assert_eq!(clone.capacity_bytes, mib * MIB);
        let stored = site.volume(&format!("kubernetes/{name}"));
        assert_eq!(stored["size"], (mib + 2) * MIB);
        assert_eq!(stored["labels"]["cinderblock/encryption"], "csi");
    }
}

#[test]
fn the_manifest_of_an_undeleted_volume_or_of_its_clone_needs_the_secret() {
    let site = Site::keeping("1h");
    let driver = site.driver();
    driver.delete(&driver.create(&encrypted("pvc", 20 * MIB)).unwrap().volume_id).unwrap();
    site.run("volume undelete kubernetes/pvc", 0);
    site.run("snapshot create kubernetes/pvc monday", 0);
    site.run("volume clone kubernetes/pvc@monday copy", 0);
    for (name, flag, namespace) in
        [("kubernetes/pvc", "", "shop"), ("copy", " --secret-namespace keys", "keys")]
    {
        let words = format!("{name} --claim db -n shop");
        assert!(site.run(&format!("volume manifest {words}"), 64).contains("--secret"));
        let [volume, _] = manifest(&site, &format!("{words} --secret key{flag}"));
        assert_eq!(volume["spec"]["capacity"]["storage"], "20Mi");
        let csi = &volume["spec"]["csi"];
        assert_eq!(csi["volumeHandle"], format!("{name}@luks"));
        for field in ["nodeStageSecretRef", "nodePublishSecretRef"] {
            assert_eq!(csi[field], json!({"name": "key", "namespace": namespace}));
        }
    }
}

#[test]
fn a_bad_key_is_refused_before_the_attach_and_no_key_is_logged() {
    let site = Site::start();
    let path = |name| site.cluster.directory().join(name).display().to_string();
    let log = File::create(path("csi.log")).unwrap();
    let driver = site.driver_from(nbdctl().stderr(log), site.control.http_address().1, &[]);
    let (id, long) = ("missing@luks", KEY.repeat(30));
    for secrets in [&[][..], &[("password", KEY)], &[("key", "sesame")], &[("key", long.as_str())]]
    {
        assert_refused(
            driver.stage_with(id, WRITER, secrets),
            InvalidArgument,
            "node-stage-secret-name",
        );
    }
    for (id, cause) in [(id, "node-publish-secret-name"), ("missing", "volumeHandle missing@luks")]
    {
        let request = v1::NodePublishVolumeRequest {
            volume_id: id.into(),
            staging_target_path: path("stage"),
            target_path: path("pod"),
            volume_capability: Some(capability("", Mode::SingleNodeMultiWriter)),
            volume_context: map(&[("encrypted", "true")]),
            ..Default::default()
        };
        assert_refused(
            driver.call::<()>("Node/NodePublishVolume", request),
            InvalidArgument,
            cause,
        );
    }
    let plain = driver.stage("missing", WRITER).unwrap_err();
    assert_refused(
        driver.stage_with("missing", WRITER, &[("key", KEY)]),
        plain.code(),
        plain.message(),
    );
    let log = || fs::read_to_string(path("csi.log")).unwrap();
    wait_until("the warning", || log().contains("has a key, but is not encrypted"));
    assert!(!log().contains("sesame"));
}

mod long {
    use std::process::Command;

    use nbd_system::upgrade::Release;
    use nbd_testkit::{require_tools, tools};
    use tonic::Code::FailedPrecondition;

    use super::*;

    #[test]
    fn a_driver_without_encryption_refuses_an_encrypted_claim() {
        require_tools!["zstd"];
        let release = Release::named("a80df317");
        let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let site = Site::start();
        let id = site.driver().create(&encrypted("pvc", MIB)).unwrap().volume_id;
        let program = site.cluster.directory().join("nbdctl");
        release.unpack_program(&program);
        let old = site.driver_from(&mut Command::new(program), site.control.http_address().1, &[]);
        assert_refused(old.create(&encrypted("new", MIB)), InvalidArgument, "encrypted");
        for mode in [WRITER, Mode::MultiNodeReaderOnly] {
            assert_refused(
                old.stage_with(&id, mode, &[("key", KEY)]),
                FailedPrecondition,
                "must not contain @",
            );
        }
    }
}
