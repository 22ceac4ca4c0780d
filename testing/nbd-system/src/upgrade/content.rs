//! The size and checksum of a volume, snapshot or backup.

use std::io::Write as _;
use std::process::{Command, Stdio};

use nbd_testkit::NbdClient;

/// Size of each read of a volume.
const READ_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) size: u64,
    pub(super) sha256: String,
}

impl Content {
    pub(super) fn of(bytes: &[u8]) -> Self {
        let hasher = Command::new("sha256sum").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut hasher = hasher.expect("start sha256sum");
        let input = hasher.stdin.as_mut().expect("the input is a pipe");
        input.write_all(bytes).expect("write to sha256sum");
        let output = hasher.wait_with_output().expect("wait for sha256sum");
        let printed = String::from_utf8_lossy(&output.stdout);
        let (sha256, _) = printed.split_once(' ').expect("sha256sum prints a checksum");
        Self { size: bytes.len() as u64, sha256: sha256.to_owned() }
    }

    /// Reads all of `export` from the NBD server at `address`.
    pub(super) fn read(address: (&str, u16), export: &str) -> Self {
        let client = NbdClient::connect(address, export);
        let mut client = client.unwrap_or_else(|error| panic!("attach {export:?}: {error}"));
        let mut bytes = Vec::new();
        let mut offset = 0;
        while offset < client.size() {
            let len = READ_BYTES.min(client.size() - offset);
            let data = client.read(offset, usize::try_from(len).expect("at most 1 MiB"));
            let data = data.unwrap_or_else(|error| panic!("read {export:?} at {offset}: {error}"));
            bytes.extend_from_slice(&data);
            offset += len;
        }
        client.disconnect().expect("disconnect");
        Self::of(&bytes)
    }

    /// Panics unless `export` has this content.
    pub(super) fn check(&self, address: (&str, u16), export: &str) {
        assert_eq!(&Self::read(address, export), self, "the content of {export:?} differs");
    }
}
