//! The files of an earlier release.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use serde_json::Value;

use nbd_testkit::NbdClient;

/// The programs that unpack a release and check its data.
pub const TOOLS: [&str; 3] = ["zstd", "tar", "sha256sum"];

/// Environment variable that overrides [`releases_directory`].
const RELEASES: &str = "CINDERBLOCK_RELEASES";

/// Size of each read of a volume.
const READ_BYTES: u64 = 1 << 20;

/// The directory with one subdirectory for each earlier release. It may not exist.
pub fn releases_directory() -> PathBuf {
    let beside_checkout = nbd_testkit::checkout().join("../shared/released");
    env::var_os(RELEASES).map_or(beside_checkout, PathBuf::from)
}

/// An earlier release: its program, a cluster that it wrote, and the content of that cluster.
#[derive(Debug, Clone)]
pub struct Release {
    name: String,
    directory: PathBuf,
    volumes: BTreeMap<String, Content>,
    /// By export name.
    snapshots: BTreeMap<String, Content>,
}

/// The content of a volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Content {
    size: u64,
    sha256: String,
}

impl Release {
    /// All releases in [`releases_directory`], sorted by name. Empty if the directory is missing.
    ///
    /// # Panics
    /// If a release has no valid `expected.json`.
    pub fn all() -> Vec<Self> {
        let directory = releases_directory();
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
            entries => entries.unwrap_or_else(|e| panic!("read {}: {e}", directory.display())),
        };
        let paths = entries.map(|entry| entry.expect("list the releases").path());
        let mut releases: Vec<Self> = paths.filter(|path| path.is_dir()).map(Self::read).collect();
        releases.sort_by(|one, other| one.name.cmp(&other.name));
        releases
    }

    fn read(directory: PathBuf) -> Self {
        let volumes = read_expected(&directory.join("expected.json"));
        let file = directory.join("expected-snapshots.json");
        let snapshots = if file.exists() { read_expected(&file) } else { BTreeMap::new() };
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { name, directory, volumes, snapshots }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The names of the volumes in the release's data, sorted.
    pub(super) fn volume_names(&self) -> Vec<&str> {
        self.volumes.keys().map(String::as_str).collect()
    }

    pub fn has_snapshots(&self) -> bool {
        !self.snapshots.is_empty()
    }

    /// Writes the release's `nbdctl` to `path`.
    pub fn unpack_program(&self, path: &Path) {
        let packed = self.directory.join("nbdctl.zst");
        // Without `--force`, zstd ignores a symbolic link.
        let flags = ["--decompress", "--force", "--quiet", "-o"];
        run(Command::new("zstd").args(flags).arg(path).arg(packed));
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("make it executable");
    }

    /// Writes `cluster.toml` and one data directory for each node into `directory`.
    pub(super) fn unpack_data(&self, directory: &Path) {
        let packed = self.directory.join("data.tar.zst");
        let flags = ["--zstd", "--no-same-owner", "--extract", "--file"];
        run(Command::new("tar").args(flags).arg(packed).current_dir(directory));
    }

    /// Checks every volume and snapshot of the release through the NBD server at `address`.
    pub(super) fn check_content(&self, address: (&str, u16)) {
        for (name, expected) in self.volumes.iter().chain(&self.snapshots) {
            let client = NbdClient::connect(address, name);
            let mut client = client.unwrap_or_else(|error| panic!("attach {name:?}: {error}"));
            assert_eq!(&read_content(&mut client), expected, "the content of {name:?} differs");
            client.disconnect().expect("disconnect");
        }
    }
}

fn read_expected(file: &Path) -> BTreeMap<String, Content> {
    let text = fs::read(file).unwrap_or_else(|e| panic!("read {}: {e}", file.display()));
    let exports = parse_expected(&text).filter(|exports| !exports.is_empty());
    exports.unwrap_or_else(|| panic!("{} lists no sizes and checksums", file.display()))
}

fn parse_expected(text: &[u8]) -> Option<BTreeMap<String, Content>> {
    let volumes: BTreeMap<String, Value> = serde_json::from_slice(text).ok()?;
    let parse = |(name, value): (String, Value)| {
        let (size, sha256) = (value["size"].as_u64()?, value["sha256"].as_str()?.to_owned());
        Some((name, Content { size, sha256 }))
    };
    volumes.into_iter().map(parse).collect()
}

fn read_content(client: &mut NbdClient) -> Content {
    let hasher = Command::new("sha256sum").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut hasher = hasher.expect("start sha256sum");
    let mut input = hasher.stdin.take().expect("the input is a pipe");
    let (size, mut offset) = (client.size(), 0);
    while offset < size {
        let len = READ_BYTES.min(size - offset);
        let data = client.read(offset, usize::try_from(len).expect("at most 1 MiB"));
        let data = data.unwrap_or_else(|error| panic!("read at {offset}: {error}"));
        input.write_all(&data).expect("write to sha256sum");
        offset += len;
    }
    drop(input);
    let output = hasher.wait_with_output().expect("wait for sha256sum");
    let printed = String::from_utf8_lossy(&output.stdout);
    Content { size, sha256: printed.split(' ').next().unwrap_or_default().to_owned() }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{message}", output.status);
}
