//! Runs the real `cryptsetup` on files. Mappings need the tests in the kernel guest.

use std::fs;
use std::process::Command;

use nbd_testkit::require_tools;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::*;
use crate::HEADER_BYTES;
use crate::disk::output;
use crate::keys::Key;

const RAW: Writes = Writes::KeysAndFormat(None);

fn key(letter: char) -> Key {
    Key(letter.to_string().repeat(16).into())
}

fn keys(current: char, previous: &str) -> Keys {
    Keys { current: key(current), previous: previous.chars().map(key).collect() }
}

fn disk_of(byte: u8, mib: usize) -> (NamedTempFile, Disk) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, vec![byte; mib << 20]).unwrap();
    let disk = Disk::lock(file.path()).unwrap();
    (file, disk)
}

fn ensure(disk: &Disk, writes: Writes, is_blank: bool) -> Result<bool, Error> {
    let make = |_| cryptsetup::format(disk, &key('a'), SECTOR_BYTES);
    format::ensure_header(disk, writes, || Ok(is_blank), make)
}

/// Its key is `a`.
fn encrypted_disk() -> (NamedTempFile, Disk) {
    let (file, disk) = disk_of(0, 17);
    assert!(ensure(&disk, RAW, true).unwrap());
    (file, disk)
}

/// The steps of a mount, without the mapping.
fn mount(disk: &Disk, keys: &Keys) -> Result<(), Error> {
    assert!(!ensure(disk, RAW, false)?);
    let header = Header::read(disk)?;
    let fit = slots::find(&header, keys, |key, slot| header.opens(disk, key, slot))?;
    slots::change(disk, &header, keys, fit)
}

fn fitting(disk: &Disk, letters: &str) -> String {
    letters.chars().filter(|letter| mount(disk, &keys(*letter, "")).is_ok()).collect()
}

fn without_writes<T>(disk: &Disk, work: impl FnOnce() -> T) -> T {
    let (before, result) = (fs::read(&disk.path).unwrap(), work());
    assert!(before == fs::read(&disk.path).unwrap(), "the disk has changed");
    result
}

#[test]
fn only_a_blank_volume_gets_a_header() {
    let (_file, disk) = disk_of(0, 17);
    let refusal = |writes, blank| without_writes(&disk, || ensure(&disk, writes, blank)).err();
    assert!(matches!(refusal(RAW, false), Some(Error::NotEncrypted)));
    assert!(matches!(refusal(Writes::Keys, true), Some(Error::NoHeader)));
    assert!(matches!(refusal(Writes::Nothing, true), Some(Error::NoHeader)));
    let ext4 = Writes::KeysAndFormat(Some(FileSystem::Ext4));
    assert!(matches!(refusal(ext4, true), Some(Error::TooSmallToEncrypt(_))));
}

#[test]
fn an_interrupted_format_starts_again_but_never_in_plain_text() {
    require_tools!["cryptsetup"];
    let (_file, disk) = disk_of(0, 17);
    let killed = |_| cryptsetup::format(&disk, &key('b'), SECTOR_BYTES).and(Err(Error::NoManager));
    format::ensure_header(&disk, RAW, || Ok(true), killed).unwrap_err();
    assert!(matches!(ensure(&disk, Writes::Nothing, false), Err(Error::NoHeader)));
    let plain = || format::ensure(&disk, FileSystem::Ext4, false, || Ok(true));
    assert!(matches!(plain(), Err(Error::NoKey)));
    assert!(ensure(&disk, RAW, false).unwrap());
    assert!(matches!(plain(), Err(Error::NoKey)));
    assert_eq!(fitting(&disk, "ab"), "a");
}

#[test]
fn plain_content_is_refused() {
    require_tools!["mkfs.ext4"];
    let (_file, disk) = disk_of(0, 17);
    format::ensure(&disk, FileSystem::Ext4, false, || Ok(true)).unwrap();
    assert!(matches!(without_writes(&disk, || ensure(&disk, RAW, true)), Err(Error::NotEncrypted)));
}

#[test]
fn a_wrong_key_or_a_damaged_header_causes_no_write() {
    require_tools!["cryptsetup"];
    let (_file, disk) = encrypted_disk();
    let attempt = |letter| without_writes(&disk, || mount(&disk, &keys(letter, "z")));
    assert!(matches!(attempt('b'), Err(Error::WrongKey)));
    disk.write(0, &[0; BLOCK_BYTES]).unwrap();
    attempt('a').expect("the second header suffices");
    disk.write(20 << 10, &[7; BLOCK_BYTES]).unwrap();
    assert!(matches!(attempt('a'), Err(Error::BadHeader(_))));
}

#[test]
fn readers_and_incoming_devices_write_nothing() {
    assert_eq!(RAW.limited(true, Migration::Off), Writes::Nothing);
    assert_eq!(RAW.limited(false, Migration::Incoming), Writes::Nothing);
    assert_eq!(RAW.limited(false, Migration::Migratable), RAW);
}

#[test]
fn a_new_key_replaces_only_the_listed_ones() {
    require_tools!["cryptsetup"];
    let (_file, disk) = encrypted_disk();
    cryptsetup::add_key(&disk, &disk.path, &key('a'), &key('r')).unwrap();
    mount(&disk, &keys('b', "a")).unwrap();
    assert_eq!(fitting(&disk, "abr"), "br");
    without_writes(&disk, || mount(&disk, &keys('b', "a"))).unwrap();
}

#[test]
fn an_interrupted_change_of_keys_is_finished() {
    require_tools!["cryptsetup"];
    let (_file, disk) = encrypted_disk();
    cryptsetup::add_key(&disk, &disk.path, &key('a'), &key('b')).unwrap();
    mount(&disk, &keys('b', "a")).unwrap();
    assert_eq!(fitting(&disk, "ab"), "b");
}

#[test]
fn a_slot_stays_unless_the_key_opens_the_stored_header() {
    require_tools!["cryptsetup"];
    let ((_file, disk), keys) = (encrypted_disk(), keys('b', "a"));
    cryptsetup::add_key(&disk, &disk.path, &key('a'), &key('b')).unwrap();
    let header = Header::read(&disk).unwrap();
    let fit = slots::find(&header, &keys, |key, slot| header.opens(&disk, key, slot)).unwrap();
    // The second slot has the bytes from 284 to 536 KiB.
    disk.write(300 << 10, &[0; BLOCK_BYTES]).unwrap();
    slots::change(&disk, &header, &keys, fit).unwrap_err();
    cryptsetup::remove_slot(&disk, 0, &keys.current).unwrap_err();
    drop(header);
    assert_eq!(fitting(&disk, "ab"), "a");
}

#[test]
fn a_header_that_changes_after_its_check_gets_no_key() {
    require_tools!["cryptsetup"];
    let ((_file, disk), (other, _), keys) = (encrypted_disk(), encrypted_disk(), keys('b', "a"));
    let header = Header::read(&disk).unwrap();
    let fit = slots::find(&header, &keys, |key, slot| header.opens(&disk, key, slot)).unwrap();
    fs::copy(other.path(), &disk.path).unwrap();
    without_writes(&disk, || slots::change(&disk, &header, &keys, fit)).unwrap_err();
}

#[test]
fn two_torn_changes_of_keys_leave_a_header() {
    require_tools!["cryptsetup"];
    let ((_file, disk), keys) = (encrypted_disk(), keys('c', "a"));
    cryptsetup::add_key(&disk, &disk.path, &key('a'), &key('b')).unwrap();
    disk.write(20 << 10, &[7; BLOCK_BYTES]).unwrap();
    let header = Header::read(&disk).unwrap();
    // With this false fit, the removal stops just before it would write the first header.
    let fit = slots::find(&header, &keys, |_, slot| Ok(slot == 1)).unwrap();
    slots::change(&disk, &header, &keys, fit).unwrap_err();
    drop(header);
    disk.write(4 << 10, &[7; BLOCK_BYTES]).unwrap();
    assert_eq!(fitting(&disk, "b"), "b");
}

#[test]
fn a_costly_slot_is_tried_last_and_reported_if_untested() {
    let slots =
        [(0, true), (1, false)].map(|(number, is_costly)| header::Slot { number, is_costly });
    let header = Header {
        copy: cryptsetup::MemoryFile::new(&[]).unwrap(),
        slots: slots.into(),
        _permit: cryptsetup::PERMITS.acquire(),
    };
    let tried = std::cell::RefCell::new(Vec::new());
    let opens = |_: &Key, slot| {
        tried.borrow_mut().push(slot);
        Ok(false)
    };
    slots::find(&header, &keys('b', "a"), opens).unwrap_err();
    assert_eq!(tried.into_inner(), [1, 1, 0, 0]);

    let ((_file, disk), keys) = (disk_of(0, 1), keys('b', "a"));
    let fit = slots::find(&header, &keys, |_, _| Ok(true)).unwrap();
    assert!(matches!(slots::change(&disk, &header, &keys, fit), Err(Error::UntestedSlot(0))));
}

#[test]
fn a_key_is_only_in_a_memory_file() {
    let (_file, disk) = disk_of(0, 1);
    let script = r#"key=$(cat "$2") && [ ${#key} = 16 ] && readlink "$2" | grep -q ^/memfd: &&
        ! grep -qa "$key" /proc/$$/cmdline /proc/$$/environ && ! ls -l /proc/$$/fd | grep memfd:"#;
    let mut program = Command::new("sh");
    cryptsetup::run_with_key(&disk, program.args(["-c", script, "sh"]), &key('q')).unwrap();
}

#[test]
fn a_header_with_other_settings_is_refused() {
    require_tools!["cryptsetup"];
    let (_file, disk) = encrypted_disk();
    let dump = output(cryptsetup::command("luksDump").arg("--dump-json-metadata").arg(&disk.path));
    let good: Value = serde_json::from_slice(&dump.unwrap()).unwrap();
    assert_eq!(header::check(&good).unwrap(), [header::Slot { number: 0, is_costly: false }]);
    for (object, field, value) in [
        ("/segments/0", "encryption", json!("cipher_null-ecb")),
        ("/segments/0", "type", json!("linear")),
        ("/segments/0", "offset", json!("0")),
        ("/segments/0", "size", json!(HEADER_BYTES.to_string())),
        ("/segments/0", "integrity", json!({})),
        ("/segments", "1", good["segments"]["0"].clone()),
        ("/keyslots/0/area", "encryption", json!("cipher_null-ecb")),
        ("/keyslots/0", "type", json!("reencrypt")),
        ("/config", "requirements", json!({"mandatory": ["online-reencrypt-v2"]})),
        ("/tokens", "0", json!({"type": "luks2-keyring"})),
    ] {
        let mut changed = good.clone();
        changed.pointer_mut(object).unwrap()[field] = value;
        assert!(matches!(header::check(&changed), Err(Error::BadHeader(_))), "{object}/{field}");
    }
}

#[test]
fn noise_gets_no_file_system_on_a_later_mount() {
    let (_file, disk) = disk_of(0xa5, 17);
    assert!(matches!(format::require(&disk, FileSystem::Ext4), Err(Error::UnknownData)));
}

#[test]
fn ext4_keeps_no_noise_in_its_tables_and_journal() {
    require_tools!["mkfs.ext4", "debugfs"];
    let (_file, disk) = disk_of(0xa5, 17);
    FileSystem::Ext4.make(&disk, Background::Noise).unwrap();
    let ask = |request| output(Command::new("debugfs").args(["-R", request]).arg(&disk.path));
    let journal = ask("cat <8>").unwrap();
    assert!(journal[BLOCK_BYTES..].iter().all(|byte| *byte == 0));
    let inode = String::from_utf8(ask("inode_dump <2000>").unwrap()).unwrap();
    assert!(inode.contains("0000 0000") && !inode.contains("a5a5"), "{inode}");
}
