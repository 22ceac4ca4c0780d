//! New claims for restored, cloned and undeleted volumes.

use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_csi::v1::volume_capability::{AccessType, MountVolume};
use serde_json::{Value, json};

use super::classes::disk;
use super::driver::{Driver, MIB, Site, capability, claim, map};

/// Creates the claim `shop/db`, whose volume is `kubernetes/pvc`.
fn create(driver: &Driver) -> String {
    let mut access = capability("", Mode::SingleNodeSingleWriter);
    let mount_flags = vec!["noatime".into(), "discard".into()];
    access.access_type =
        Some(AccessType::Mount(MountVolume { fs_type: "ext4".into(), mount_flags }));
    let mut request = claim("pvc", 20_000_000);
    request.volume_capabilities = vec![access];
    request.parameters = map(&[
        ("class", "fast"),
        ("csi.storage.k8s.io/pvc/name", "db"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
    ]);
    driver.create(&request).unwrap().volume_id
}

/// The PersistentVolume and the claim, which must name each other.
pub(super) fn manifest(site: &Site, words: &str) -> [Value; 2] {
    let output = site.run(&format!("volume manifest {words} --json"), 0);
    let list: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    let (volume, claim) = (&list["items"][0], &list["items"][1]);
    assert_eq!(volume["spec"]["claimRef"], claim["metadata"]);
    assert_eq!(volume["metadata"]["name"], claim["spec"]["volumeName"]);
    for field in ["accessModes", "storageClassName", "volumeMode"] {
        assert_eq!(volume["spec"][field], claim["spec"][field]);
    }
    [volume.clone(), claim.clone()]
}

#[test]
fn an_undeleted_volume_gets_its_claim_back() {
    let site = Site::keeping("1h");
    let driver = site.driver();
    let name = create(&driver);
    driver.snapshot(&name, "monday").unwrap();
    driver.delete(&name).unwrap();
    assert!(site.run("volume manifest kubernetes/pvc", 3).contains("undelete"));
    site.run("volume undelete kubernetes/pvc", 0);
    let [volume, claim] = manifest(&site, &name);
    let expected = json!({
        "accessModes": ["ReadWriteOncePod"],
        "capacity": {"storage": "20Mi"},
        "claimRef": {"namespace": "shop", "name": "db"},
        "csi": {"driver": "cinderblock.csi", "fsType": "ext4", "volumeHandle": name},
        "mountOptions": ["noatime", "discard"],
        "persistentVolumeReclaimPolicy": "Retain",
        "storageClassName": "fast",
        "volumeMode": "Filesystem",
    });
    assert_eq!(volume["spec"], expected);
    assert_ne!(volume["metadata"]["name"], "pvc", "the old PersistentVolume may be released");
    assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "20000000");
}

#[test]
fn a_copy_never_gets_the_claim_or_the_handle_of_its_original() {
    let site = Site::start();
    let driver = site.driver();
    let name = create(&driver);
    site.swap_byte(&name, 7);
    site.run("volume create other --size 1MiB", 0);
    site.run("backup images", 0);
    site.run("restore images --label kubernetes/claim=db --as restored", 0);
    site.run("snapshot create kubernetes/pvc monday", 0);
    site.run("volume clone kubernetes/pvc@monday cloned", 0);
    assert!(site.run("volume manifest kubernetes/pvc --claim db2", 3).contains("the claim db"));
    let [original, _] = manifest(&site, &name);
    for copy in ["restored", "cloned"] {
        assert!(site.run(&format!("volume manifest {copy}"), 64).contains("--claim"));
        let [volume, _] = manifest(&site, &format!("{copy} --claim db"));
        assert_ne!(volume["metadata"]["name"], original["metadata"]["name"]);
        let mut expected = original["spec"].clone();
        expected["csi"]["volumeHandle"] = copy.into();
        assert_eq!(volume["spec"], expected);

        let saved = manifest(&site, &format!("{copy} --claim db2 -n lab --class slow --save"));
        assert_eq!(saved[1]["metadata"], json!({"namespace": "lab", "name": "db2"}));
        assert_eq!(manifest(&site, copy), saved);
        assert_eq!(site.swap_byte(copy, 8), 7);
        assert_eq!(driver.expand(copy, 32 * MIB).unwrap(), 32 * MIB);
        driver.delete_snapshot(&driver.snapshot(copy, copy).unwrap()).unwrap();
        driver.delete(copy).unwrap();
    }
    assert_eq!(site.names("volumes"), ["kubernetes/pvc", "other"]);
    assert_eq!(site.swap_byte(&name, 0), 7);
}

#[test]
fn flags_supply_what_the_labels_lack() {
    let site = Site::start();
    let driver = site.driver_with(site.control.http_address().1, &["--topology"]);
    driver.create(&disk("true")).unwrap();
    let [volume, _] = manifest(&site, "kubernetes/vm --claim vm -n lab");
    assert_eq!(volume["spec"]["volumeMode"], "Block");
    assert_eq!(volume["spec"]["csi"]["volumeAttributes"], json!({"migratable": "true"}));
    assert!(volume["spec"]["nodeAffinity"].to_string().contains("cinderblock.csi/node"));

    site.run("volume create old --size 1GiB", 0);
    for (flags, code, text) in [
        ("--claim A", 64, "lowercase"),
        ("--claim a", 64, "add --namespace, --file-system"),
        ("--claim a -n b", 64, "--file-system"),
        ("--claim a -n b --file-system xfs --access-mode ReadWriteMany", 64, "raw device"),
        ("--claim a -n b --file-system xfs", 0, "\n  storageClassName: \"cinderblock\"\n"),
    ] {
        let output = site.run(&format!("volume manifest old {flags}"), code);
        assert!(output.contains(text), "{output}");
    }
}
