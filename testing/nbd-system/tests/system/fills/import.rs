//! `nbdctl import` and `nbdctl volume clone --copy`.

use std::fs;

use nbd_testkit::noise;

use super::{RELEASE, start};
use crate::mirror::site::{Site, mirrored};

#[test]
fn an_unfinished_import_is_kept_from_clients_and_from_copies() {
    let (site, other, image) = (start(16), Site::start(), noise(9, 1 << 20));
    fs::write(site.cluster.directory().join("image"), &image).unwrap();
    // The refusal must come before the request that would close the volume.
    site.run("import image db", 3, "holds data");
    assert!(!site.run("events", 0, "").contains("began the import"));
    let client = site.cluster.front().connect("db").unwrap();
    site.run("import image db --overwrite", 3, "--allow-clients");
    client.disconnect().unwrap();

    site.gate.pause(&mut site.command("import image db --overwrite"), RELEASE, 0).unwrap().kill();
    site.assert_unfinished();
    site.run("backup r", 0, "skipping db: its import is unfinished");
    site.run("export db copy", 3, "an import into db has not finished");
    site.run("snapshot create db half", 3, "has not finished");
    site.run("volume clone db half", 3, "has not finished");
    let (_, refusal) = crate::up::support::exits(&mut site.mirror(&other, &[]), 3);
    assert!(refusal.contains("an import into db has not finished"), "{refusal}");
    fs::write(site.cluster.directory().join("other"), [1; 512]).unwrap();
    site.run("import other db", 3, "holds data of an unfinished import");

    site.run("import image db", 0, "resuming");
    assert!(site.read("ro") == image && site.warnings().is_empty());
}

#[test]
fn a_new_volume_admits_no_client_before_its_copy_ends() {
    let site = start(16);
    let data = site.read("ro");
    site.run("export db image", 0, "");
    site.wait_idle();
    site.run("volume rename db original", 0, "");
    for line in ["import image db --create", "volume clone original db --copy"] {
        // The first run ends as soon as the volume exists.
        site.pause_after_fill(site.command(line)).kill();
        site.assert_unfinished();
        site.gate.pause(&mut site.command(line), RELEASE, 0).unwrap().kill();
        site.assert_unfinished();
        site.run(line, 0, "");
        assert!(site.read("ro") == data);
        site.api.delete_volume("db");
    }
}

#[test]
fn a_released_copy_is_backed_up() {
    let site = start(16);
    let description = || site.api.get("/volumes/copy")["description"].as_str().unwrap().to_owned();
    site.pause_after_fill(site.command("volume clone db copy --copy")).kill();
    assert!(description().starts_with("Do not use"));
    site.run("volume release copy", 0, "admits clients");
    assert_eq!(description(), "");
    assert_eq!(site.report("backup r copy")["volume"], "copy");
}

#[test]
fn an_abandoned_restore_is_backed_up_after_an_import_or_a_mirror() {
    let (site, other) = (start(16), start(16));
    site.run("backup r db", 0, "");
    fs::write(site.cluster.directory().join("image"), [1; 512]).unwrap();
    for is_mirrored in [false, true] {
        site.wait_idle();
        site.api.delete_volume("db");
        site.pause_after_fill(site.command("restore r db")).kill();
        if is_mirrored {
            other.round(&site, &["--overwrite"]);
            site.promote();
        } else {
            site.run("import image db --overwrite", 0, "");
        }
        assert_eq!(site.api.get("/volumes/db")["description"], "");
        assert_eq!(site.report("backup r db")["volume"], "db");
    }
}

#[test]
fn a_release_accepts_the_content_and_ends_the_copy() {
    let site = start(16);
    fs::write(site.cluster.directory().join("image"), [1; 512]).unwrap();
    // The import holds the volume, and has written nothing.
    let before = site.read("ro");
    let import = site.command("import image db --overwrite");
    let import = site.pause_after_fill(import);
    site.assert_unfinished();
    site.run("volume release db", 0, "admits clients");
    site.run("volume release db", 0, "nothing was changed");
    assert_eq!(import.finish().0, 3);
    assert!(site.read("ro") == before);
}

#[test]
fn a_refused_writer_gets_only_hints_that_apply() {
    let refusal = |site: &Site, flags: &str, code| {
        let mut command = site.command(&format!("qemu-disk db{flags}"));
        crate::up::support::exits(&mut command, code).1
    };
    let (source, standby) = mirrored();
    for flags in ["", " --incoming"] {
        let text = refusal(&standby, flags, 3);
        assert!(text.contains("is a standby") && !text.contains("hint"), "{text}");
    }
    let _writer = source.cluster.front().connect("db@single").unwrap();
    assert!(refusal(&source, "", 3).contains("hint: `nbdctl volume fence`"));
    assert!(refusal(&source, " --incoming", 3).contains("hint: restart the virtual machine"));

    let site = start(1);
    fs::write(site.cluster.directory().join("image"), [1; 512]).unwrap();
    site.pause_after_fill(site.command("import image db --overwrite")).kill();
    let text = refusal(&site, "", 4);
    assert!(text.contains("has not finished") && !text.contains("hint"), "{text}");
}
