//! The files of an earlier release.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;

use super::content::Content;

/// The programs that unpack a release and check its data.
pub const TOOLS: [&str; 3] = ["zstd", "tar", "sha256sum"];

/// Environment variable that overrides [`releases_directory`].
const RELEASES: &str = "CINDERBLOCK_RELEASES";

const REPOSITORY: &str = "repository.tar.zst";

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
    /// The newest backup of each volume.
    pub(super) backups: BTreeMap<String, Content>,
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

    /// The release of this commit, if [`releases_directory`] has it. A test that needs a release
    /// without some feature must name one, because the order of names says nothing about age.
    pub fn named(commit: &str) -> Option<Self> {
        Self::all().into_iter().find(|release| release.name == commit)
    }

    fn read(directory: PathBuf) -> Self {
        let volumes = read_expected(&directory.join("expected.json"));
        let read_if_present = |name| {
            let file = directory.join(name);
            if file.exists() { read_expected(&file) } else { BTreeMap::new() }
        };
        let snapshots = read_if_present("expected-snapshots.json");
        let backups = read_if_present("expected-backups.json");
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { name, directory, volumes, snapshots, backups }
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

    pub fn has_backups(&self) -> bool {
        self.directory.join(REPOSITORY).exists()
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
        self.unpack("data.tar.zst", directory);
    }

    /// Writes `repository` and `repository.key` into `directory`.
    pub(super) fn unpack_repository(&self, directory: &Path) {
        self.unpack(REPOSITORY, directory);
    }

    fn unpack(&self, archive: &str, directory: &Path) {
        let packed = self.directory.join(archive);
        let flags = ["--zstd", "--no-same-owner", "--extract", "--file"];
        run(Command::new("tar").args(flags).arg(packed).current_dir(directory));
    }

    /// Checks every volume and snapshot of the release through the NBD server at `address`.
    pub(super) fn check_content(&self, address: (&str, u16)) {
        for (name, expected) in self.volumes.iter().chain(&self.snapshots) {
            expected.check(address, name);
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

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{message}", output.status);
}
