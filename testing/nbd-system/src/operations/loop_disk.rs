//! A disk with its own small file system, which a test can break.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use super::PATH;

const SIZE: &str = "2G";

/// Prints the loop device. The machines have no right to make its node themselves.
const CREATE: &str = r#"truncate --size "$SIZE" "$NODE.img"
    mkfs.ext4 -q "$NODE.img"
    device=$(losetup --find --show "$NODE.img")
    mknod "$NODE" b $(stat --format '%Hr %Lr' "$device")
    printf %s "$device""#;

/// The kernel frees the device once this value and the last mount are gone.
#[derive(Debug)]
pub(super) struct LoopDisk {
    device: String,
    image: File,
    _open: File,
}

impl LoopDisk {
    /// Creates an empty file system, and the node of its device at `node`.
    pub(super) fn create(node: &Path) -> Self {
        let device =
            run(Command::new("sh").args(["-ec", CREATE]).env("NODE", node).env("SIZE", SIZE));
        let open = File::open(&device).expect("open a loop device");
        run(Command::new("losetup").args(["--detach", &device]));
        let image = File::options().write(true).open(node.with_added_extension("img"));
        Self { device, image: image.expect("open the image of a disk"), _open: open }
    }

    /// From now on, each read and write fails.
    pub(super) fn fail(&self) {
        self.image.set_len(0).expect("empty the image of a disk");
        run(Command::new("losetup").args(["--set-capacity", &self.device]));
    }
}

fn run(command: &mut Command) -> String {
    let output = command.env("PATH", PATH).output().expect("start a program");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
