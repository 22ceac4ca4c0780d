//! A file workload that is applied identically to several directories.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::support::KIB;
use crate::support::content::noise;

/// Size of the file that gets scattered overwrites.
const LARGE_BYTES: usize = 4 << 20;

/// Files created per round.
const FILES: u64 = 8;

/// Number of rounds whose files are kept. Older files are removed to bound the disk use.
const ROUNDS_KEPT: u64 = 8;

/// Repeats the same file operations with different content in each round.
pub(crate) struct FileWorkload {
    roots: Vec<PathBuf>,
    round: u64,
}

impl FileWorkload {
    /// Prepares the workload in `roots`, which must exist.
    pub(crate) fn new(roots: [&Path; 2]) -> Self {
        for root in roots {
            let large = File::create_new(root.join("large file")).unwrap();
            large.write_all_at(&noise(0, LARGE_BYTES), 0).unwrap();
            fs::create_dir(root.join("work")).unwrap();
        }
        Self { roots: roots.map(Path::to_owned).to_vec(), round: 0 }
    }

    /// Creates, syncs, appends to, overwrites, renames, truncates and removes files.
    ///
    /// # Panics
    /// If any operation fails.
    pub(crate) fn round(&mut self) {
        for root in &self.roots {
            round(root, self.round);
        }
        self.round += 1;
    }
}

fn round(root: &Path, round: u64) {
    let directory = |round: u64| root.join(format!("work/{round:06}"));
    let own = directory(round);
    fs::create_dir(&own).unwrap();
    for number in 0..FILES {
        let seed = round * FILES + number;
        let bytes = noise(seed, usize::try_from(seed * 7919 % (64 * KIB)).unwrap());
        let mut file = File::create_new(own.join(format!("file {number}"))).unwrap();
        file.write_all(&bytes).unwrap();
        if number % 2 == 0 {
            file.sync_all().unwrap();
        }
    }
    let mut journal = File::options().create(true).append(true).open(root.join("journal")).unwrap();
    journal.write_all(&noise(round, 3000)).unwrap();
    journal.sync_data().unwrap();
    let large = File::options().write(true).open(root.join("large file")).unwrap();
    for index in 0..20 {
        let offset = (round * 20 + index) * 39_119 % (LARGE_BYTES as u64 - 4 * KIB);
        large.write_all_at(&noise(round + index, 1500), offset).unwrap();
    }
    large.sync_data().unwrap();
    fs::rename(own.join("file 1"), root.join("work").join("moved")).unwrap();
    File::options().write(true).open(own.join("file 3")).unwrap().set_len(1000).unwrap();
    if let Some(old) = round.checked_sub(ROUNDS_KEPT) {
        fs::remove_dir_all(directory(old)).unwrap();
    }
}
