//! LUKS2 images, for tests without dm-crypt. Noise stands for their encrypted data.

use std::fs;

use tempfile::TempDir;

use super::command::{Tool, tool};
use super::content::noise;

/// An image of 3 MiB. Its key derivation takes no time.
pub(crate) fn image(key: &str) -> Vec<u8> {
    let (directory, format) = cryptsetup("luksFormat", &noise(1, 3 << 20), key);
    let format = format.args(["--type=luks2", "--offset=4096"]);
    format.args(["--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"]).run();
    fs::read(directory.path().join("image")).unwrap()
}

pub(crate) fn with_new_key(image: &[u8], old: &str, new: &str) -> Vec<u8> {
    let (directory, change) = cryptsetup("luksChangeKey", image, old);
    fs::write(directory.path().join("new"), new).unwrap();
    change.args(["new", "--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"]).run();
    fs::read(directory.path().join("image")).unwrap()
}

/// Panics if `cryptsetup` fails for another reason than a wrong key.
pub(crate) fn opens(image: &[u8], key: &str) -> bool {
    let (_directory, open) = cryptsetup("open", image, key);
    let outcome = open.arg("--test-passphrase").outcome();
    assert!(matches!(outcome.status.code(), Some(0 | 2)), "{outcome}");
    outcome.status.success()
}

fn cryptsetup(action: &str, image: &[u8], key: &str) -> (TempDir, Tool) {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("image"), image).unwrap();
    fs::write(directory.path().join("key"), key).unwrap();
    let flags = ["--batch-mode", "--disable-locks", "--disable-keyring", "--key-file=key"];
    let command = tool("cryptsetup").directory(directory.path()).arg(action).args(flags);
    (directory, command.arg("image"))
}
