//! The stored format. The golden repository must stay readable, so nobody may write it again.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nbd_model::limits::to_usize;

use super::small_history;
use crate::store::Location;
use crate::testing::{CHUNK, PAGE, SECTION, World, live};
use crate::{Error, Key, Progress, Repository, Settings};

/// Only Debian's own Python sees the packages that `cargo xtask` installs.
const PYTHON: &str = "/usr/bin/python3";

const GOLDEN_SIZE: u64 = SECTION + CHUNK + 512;

/// The chunks of the golden backups 0 and 1. All other bytes are zero.
fn golden_chunks(backup: usize) -> Vec<(u64, Vec<u8>)> {
    let text = |line: &str| line.repeat(to_usize(CHUNK) / line.len()).into_bytes();
    let digest = |number| ring::digest::digest(&ring::digest::SHA256, &[number]).as_ref().to_vec();
    vec![
        (0, text("unmoved\n")),
        (CHUNK, text(["old\n", "new\n"][backup])),
        (2 * CHUNK, text(["trimmed\n", "\0"][backup])),
        (5 * CHUNK, text("after a hole...\n")),
        (3 * PAGE, text("in another page\n")),
        // The short last chunk does not compress.
        (SECTION + CHUNK, (0..16).flat_map(digest).collect()),
    ]
}

fn golden_settings() -> Settings {
    Settings {
        description: "Größe \"1\"".to_owned(),
        labels: [("tier".to_owned(), "gold".to_owned())].into(),
        snapshot_schedule: Some("daily:14".to_owned()),
        iops_limit: Some(5000),
        bandwidth_limit: Some(1 << 20),
    }
}

fn in_crate(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Writes the content of the golden repository with today's code.
async fn write_like_golden(directory: &Path) -> World {
    let mut world = World::new(GOLDEN_SIZE).await;
    world.options.settings = golden_settings();
    for backup in 0..2 {
        golden_chunks(backup).iter().for_each(|(offset, data)| world.volume.write(*offset, data));
        // The script must find the volume by its later name.
        world.backup_as(&live(["before", "db"][backup], 1), &[]).await.unwrap();
    }
    for path in world.store.paths("") {
        fs::create_dir_all(directory.join(&path).parent().unwrap()).unwrap();
        fs::write(directory.join(&path), world.store.content(&path)).unwrap();
    }
    fs::write(directory.join("key.txt"), world.key.to_file()).unwrap();
    world
}

fn run_script(repository: &Path, image: &Path, id: Option<String>) -> Output {
    let mut command = Command::new(PYTHON);
    command.arg(in_crate("../../deploy/restore-backup.py")).arg(repository);
    command.arg(repository.join("key.txt")).arg("db").arg(image).args(id).output().unwrap()
}

#[tokio::test]
async fn the_golden_repository_restores() {
    let directory = in_crate("tests/golden/version1");
    let key = Key::parse(&fs::read(directory.join("key.txt")).unwrap()).unwrap();
    let store = Location::Directory(directory).open(None).unwrap();
    let repository = Repository::open(store, &key).await.unwrap();
    let volume = repository.volume_id("db");
    let backups = repository.list(volume).await.unwrap().backups;
    assert_eq!(backups.len(), 2);
    for (number, backup) in backups.iter().enumerate() {
        assert_eq!((backup.snapshot.size, &backup.settings), (GOLDEN_SIZE, &golden_settings()));
        let reader = repository.reader(backup);
        for (offset, data) in golden_chunks(number) {
            assert!(reader.read(offset, vec![1; data.len()]).await.unwrap() == data);
        }
    }
    assert_eq!(repository.check(volume, 1.0, &Progress::default()).await.unwrap().damage, []);
}

#[tokio::test]
async fn the_python_script_restores_the_golden_repository_and_a_new_one() {
    let imports = Command::new(PYTHON).args(["-c", "import cryptography, zstandard"]).output();
    if !imports.is_ok_and(|output| output.status.success()) {
        return nbd_testkit::tools::skip(
            file!(),
            "needs python3-cryptography and python3-zstandard",
        );
    }
    let directory = tempfile::tempdir().unwrap();
    let (new, path) = (directory.path().join("new"), directory.path().join("image"));
    let world = write_like_golden(&new).await;
    let first = world.backups().await[0].id.to_string();
    let golden = in_crate("tests/golden/version1");
    for (repository, id, number) in [(&golden, None, 1), (&new, None, 1), (&new, Some(first), 0)] {
        let output = run_script(repository, &path, id);
        assert!(output.status.success(), "{output:?}");
        let image = File::open(&path).unwrap();
        assert_eq!(image.metadata().unwrap().len(), GOLDEN_SIZE);
        for (offset, data) in golden_chunks(number) {
            let mut found = vec![1; data.len()];
            image.read_exact_at(&mut found, offset).unwrap();
            assert!(found == data, "offset {offset}");
        }
        fs::remove_file(&path).unwrap();
    }

    let pack = &world.store.paths("/packs/01/")[0];
    fs::write(new.join(pack), [0; 1000]).unwrap();
    let output = run_script(&new, &path, None);
    assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("{pack} is damaged")));
    assert!(!output.status.success() && !path.exists());
}

#[tokio::test]
async fn opening_names_each_cause_and_a_lost_header_costs_no_backup() {
    let world = small_history().await;
    let init = || Repository::init(world.store.clone(), &world.key);
    assert!(matches!(init().await, Err(Error::AlreadyExists)));
    let wrong = Repository::open(world.store.clone(), &Key::generate()).await;
    assert!(matches!(wrong, Err(Error::WrongKey)));
    world.store.replace("repository.json", "\u{feff}{\"version\": 2}\r\n".into());
    assert!(matches!(world.try_open().await, Err(Error::UnsupportedVersion { version: 2, .. })));
    world.store.replace("repository.json", "{".into());
    assert!(world.try_open().await.unwrap_err().to_string().contains("repo init"));
    world.store.remove("repository.json");
    assert!(matches!(world.try_open().await, Err(Error::NoRepository)));
    init().await.unwrap();
    assert_eq!(world.restore_all().await.len(), 2);
}

#[tokio::test]
async fn a_manifest_of_a_later_version_stops_backups_and_prunes() {
    let world = small_history().await;
    let mut later = world.backups().await.pop().unwrap();
    (later.version, later.sequence) = (2, later.sequence + 1);
    world.open().await.volume(world.id).write_manifest(&later).await.unwrap();
    let before = world.store.paths("");
    assert!(matches!(world.backup().await, Err(Error::UnsupportedVersion { .. })));
    assert!(matches!(world.prune("hourly:1").await, Err(Error::UnsupportedVersion { .. })));
    assert_eq!(world.store.paths(""), before);
}
