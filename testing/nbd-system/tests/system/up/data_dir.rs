//! `nbdctl export` and `nbdctl volume list` on the data directory of a stopped node.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nbd_client::content::checksum;
use nbd_testkit::process::Signal;
use nbd_testkit::{nbdctl, noise};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::up::support::{Up, exits};

const SIZE: usize = 8 << 20;

/// Runs a command in `directory`. Returns its standard output and standard error.
#[track_caller]
fn run(directory: &TempDir, line: &str, code: i32) -> (Vec<u8>, String) {
    exits(nbdctl().args(line.split(' ')).current_dir(directory), code)
}

/// The checksum and modification time of everything below `path`.
pub(crate) fn snapshot(path: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let content = if path.is_dir() { 0 } else { checksum(&fs::read(path).unwrap()) };
    let modified = path.metadata().unwrap().modified().unwrap();
    let below = path.read_dir().into_iter().flatten().flat_map(|it| snapshot(&it.unwrap().path()));
    below.chain([(path.to_owned(), (content, modified))]).collect()
}

/// Changes one byte where `file` holds `data`. Returns whether the file holds it.
fn damage(file: &Path, data: &[u8]) -> bool {
    let found = fs::read(file).unwrap().windows(32).position(|window| *window == data[..32]);
    let file = fs::File::options().write(true).open(file).unwrap();
    found.inspect(|at| file.write_all_at(&[!data[0]], *at as u64).unwrap()).is_some()
}

/// Starts a cluster in `data`, and writes 1 MiB at offset 1 MiB of `vol1`, which a clean stop moves
/// to the data file. Returns the restarted cluster and the content of the volume.
fn cluster_with_checkpoint(directory: &TempDir, replicas: &str) -> (Up, Vec<u8>) {
    let (data, flags) = (directory.path().join("data"), ["--shards=2", "--size=8MiB", replicas]);
    let up = Up::start(&data, &flags);
    let mut content = vec![0; SIZE];
    content[1 << 20..2 << 20].copy_from_slice(&noise(1, 1 << 20));
    up.connect("vol1").write(1 << 20, &content[1 << 20..2 << 20]).unwrap();
    assert!(up.end(Signal::TERM).0.success());
    (Up::start(&data, &flags), content)
}

#[test]
fn a_killed_node_yields_all_acknowledged_writes_and_is_not_changed() {
    let directory = TempDir::new().unwrap();
    let (up, mut content) = cluster_with_checkpoint(&directory, "--replicas=1");
    let checkpointed = content.clone();
    let create = ["volume", "create", "db/main", "-s", "1MiB", "-l", "a=b", "--description=shop"];
    exits(&mut up.nbdctl(&create), 0);
    let (_, refusal) = run(&directory, "export --data-dir data/nbd-1-1 vol1 disk.img", 3);
    assert!(refusal.contains("a running node uses data/nbd-1-1"), "{refusal}");
    let mut client = up.connect("vol1");
    client.trim(1 << 20, 128 << 10).unwrap();
    content[1 << 20..(1 << 20) + (128 << 10)].fill(0);
    for offset in [(3 << 19) + 512, SIZE - 1024] {
        content[offset..offset + 1024].fill(9);
        client.write(offset as u64, &[9; 1024]).unwrap();
    }
    up.kill_9();

    let before = snapshot(&directory.path().join("data"));
    let export = "export --data-dir data/nbd-1-1 vol1";
    let (_, messages) = run(&directory, &format!("{export} disk.img --verify"), 0);
    assert!(messages.contains("on node nbd-1-1: read up to entry "), "{messages}");
    let image = directory.path().join("disk.img");
    assert!(fs::read(&image).unwrap() == content);
    assert!(image.metadata().unwrap().blocks() * 512 < 2 << 20, "the image is sparse");
    assert!(run(&directory, &format!("{export} -"), 0).0 == content);
    // The saved commit index never covers the last write.
    let (committed, messages) = run(&directory, &format!("{export} - --up-to commit"), 0);
    assert!(messages.contains("may hold acknowledged writes"), "{messages}");
    assert_eq!(committed[SIZE - 1024..], [0; 1024]);
    assert!(run(&directory, &format!("{export} - --up-to checkpoint"), 0).0 == checkpointed);

    let list = "volume list --data-dir data/nbd-1-1";
    let listed = run(&directory, &format!("{list} -o json"), 0).0;
    let first = &serde_json::from_slice::<Value>(&listed).unwrap()[0];
    let found = json!([first["name"], first["size"], first["labels"], first["description"]]);
    assert_eq!(found, json!(["db/main", 1 << 20, {"a": "b"}, "shop"]));
    assert_eq!(run(&directory, &format!("{list} -q --reverse"), 0).0, b"vol1\ndb/main\n");
    assert_eq!(run(&directory, &format!("{list} -q --label a=b"), 0).0, b"db/main\n");

    for (line, code, text) in [
        ("export --data-dir data/nbd-1-1 vol1 disk.img", 3, "use --overwrite"),
        ("export --data-dir data/nbd-1-1 vol1 data/nbd-1-1/log/x", 64, "must be outside"),
        ("export --data-dir data/nbd-1-1 vol2 x", 2, "there is no volume \"vol2\""),
        ("export --data-dir data vol1 x", 2, "such as data/nbd-1-1"),
        ("export --data-dir data/missing vol1 x", 2, "cannot read data/missing"),
        ("volume list --data-dir data/nbd-1-1 --server http://127.0.0.1:1", 64, "--server"),
    ] {
        let (_, messages) = run(&directory, line, code);
        assert!(messages.contains(text), "{line}: {messages}");
    }
    assert_eq!(snapshot(&directory.path().join("data")), before);

    let node = directory.path().join("data/nbd-1-1");
    let says = |line: &str, code, text: &str| {
        let (_, messages) = run(&directory, line, code);
        assert!(messages.contains(text), "{line}: {messages}");
    };
    let quiet = format!("{export} - --quiet");
    assert_eq!(run(&directory, &quiet, 0).1, "");
    says(list, 0, "(last entry: term ");
    says(&format!("{quiet} --up-to commit"), 0, "may hold acknowledged writes");
    fs::write(node.join("given-up-1"), []).unwrap();
    says(list, 0, "lost acknowledged writes of shard 1");
    fs::rename(node.join("identity"), node.join("discard-log")).unwrap();
    says(&quiet, 0, "the log was discarded");
    fs::rename(node.join("discard-log"), node.join("identity")).unwrap();
    fs::remove_dir_all(node.join("log")).unwrap();
    says(&quiet, 1, "log/ is missing or empty");
    says(&format!("{quiet} --up-to checkpoint"), 0, "later writes are missing");
    fs::create_dir(node.join("log")).unwrap();
    says(list, 1, "log/ is missing or empty");
}

#[test]
fn a_majority_of_killed_nodes_has_the_last_write() {
    let directory = TempDir::new().unwrap();
    let (up, mut content) = cluster_with_checkpoint(&directory, "--replicas=3");
    let mut client = up.connect("vol1");
    client.write(0, &[9; 4096]).unwrap();
    content[..4096].fill(9);
    up.kill_9();
    let complete = (1..=3).filter(|node| {
        let (image, messages) =
            run(&directory, &format!("export --data-dir data/nbd-1-{node} vol1 - --quiet"), 0);
        assert!(messages.contains("has 3 voters: writes that only the others"), "{messages}");
        assert!(messages.contains("highest term first, then highest index"), "{messages}");
        image == content
    });
    assert!(complete.count() >= 2);
}

#[test]
fn damage_is_named_and_never_exported_as_data() {
    let directory = TempDir::new().unwrap();
    let (up, mut content) = cluster_with_checkpoint(&directory, "--replicas=1");
    let (mut client, logged) = (up.connect("vol1"), noise(2, 4096));
    client.write(0, &logged).unwrap();
    // Damage in the last batch of the log would pass for a torn write.
    (1..3).for_each(|block| client.write(block * 4096, &[0; 4096]).unwrap());
    up.kill_9();
    content[..4096].copy_from_slice(&logged);
    let node = directory.path().join("data/nbd-1-1");
    for offset in [1 << 20, (1 << 20) + 4096, 3 << 19] {
        assert!(damage(&node.join("data"), &content[offset..]));
        content[offset..offset + 4096].fill(0);
    }

    let export = "export --data-dir data/nbd-1-1 vol1";
    let ranges = ["8192 bytes at offset 1048576 are damaged", "4096 bytes at offset 1572864 are"];
    for (rest, code) in [("disk.img", 1), ("-", 1), ("disk.img --zero-damaged --quiet", 0)] {
        assert!(!directory.path().join("disk.img").exists());
        let (image, messages) = run(&directory, &format!("{export} {rest}"), code);
        assert!(ranges.iter().all(|range| messages.contains(range)), "{messages}");
        assert!(image.len() <= 1 << 20, "a stream ends before the damage");
    }
    assert!(fs::read(directory.path().join("disk.img")).unwrap() == content);

    let mut segments = node.join("log").read_dir().unwrap();
    assert!(segments.any(|segment| damage(&segment.unwrap().path(), &logged)));
    let (_, messages) = run(&directory, &format!("{export} -"), 1);
    assert!(messages.contains("hint: --up-to checkpoint"), "{messages}");
    content[..4096].fill(0);
    let without_log = format!("{export} - --up-to checkpoint --zero-damaged");
    assert!(run(&directory, &without_log, 0).0 == content);
}
