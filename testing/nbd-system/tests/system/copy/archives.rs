//! The commands that an import prints for archives.

use std::fs;

use nbd_testkit::require_tools;

use crate::copy::support::{Fixture, random_file};

fn hints(messages: &str) -> Vec<&str> {
    let hints = messages.lines().filter_map(|line| line.strip_prefix("hint: "));
    hints.map(|hint| hint.split_once(": ").map_or(hint, |(_, command)| command)).collect()
}

#[test]
fn the_printed_command_imports_only_the_disk_of_an_archive() {
    require_tools!["qemu-img", "qemu-nbd", "nbdcopy", "tar", "ar", "zip", "unzip"];
    let fixture = Fixture::managed("1MiB");
    random_file(&fixture.path("disk"), 1);
    let disk = fs::read(fixture.path("disk")).unwrap();
    let files = "echo text | tee README vm.ovf; mkdir vm
        qemu-img convert -O vmdk -o subformat=monolithicFlat disk vm/a.vmdk";
    fixture.shell(files, 0);
    let packers = [
        "tar -cf a.x README disk",
        "tar --format=v7 -cf a.x disk README",
        "tar -cf a.x vm.ovf vm",
        "zip a.x README disk",
        "ar r a.x README disk",
    ];
    for (number, pack) in packers.into_iter().enumerate() {
        fixture.shell(&format!("{pack}; mv a.x './-a b:c.x'"), 0);
        let messages = fixture.shell(&format!("nbdctl import --create -- '-a b:c.x' v{number}"), 1);
        fixture.shell(hints(&messages)[0], 0);
        assert!(fixture.read_volume(&format!("v{number}")) == disk, "{pack}");
    }

    let messages = fixture.shell("tar -cf b.ova vm.ovf vm disk; nbdctl import b.ova w --create", 1);
    let messages = fixture.shell(hints(&messages)[0], 1);
    let [first, second] = hints(&messages)[..] else { panic!("{messages}") };
    assert!(first.contains(" b/disk ") && second.contains(" b/vm/a.vmdk "), "{messages}");
    fixture.shell(second, 0);
    assert!(fixture.read_volume("w") == disk);
}

#[test]
fn the_printed_pipeline_fails_for_incomplete_input() {
    require_tools!["gzip"];
    let fixture = Fixture::new("1MiB", 1);
    random_file(&fixture.path("image"), 1);
    let messages = fixture.shell("gzip -k image; nbdctl import - v < image.gz", 1);
    let end = hints(&messages)[0];
    fixture.shell(&format!("head -c 500000 image.gz {end}"), 1);
    assert_eq!(fixture.path("image").metadata().unwrap().len(), 1 << 20);
    fixture.shell(&format!("cat image.gz {end}"), 0);
}
