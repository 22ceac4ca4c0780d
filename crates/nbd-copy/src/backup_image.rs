//! A backup in a repository, as the source of a copy.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use nbd_backup::{Backup, Error, Id, Reader, Repository};
use serde::Serialize;

use super::endpoint::Region;
use super::engine::lock;
use super::failure::Failure;
use super::progress::Progress;
use crate::human;

/// The content of a backup. Each read authenticates its data.
#[derive(Debug)]
pub struct BackupImage {
    pub(super) id: Id,
    /// What messages call the backup.
    pub title: String,
    reader: Reader,
    /// The damaged ranges so far, if they read as zeroes.
    zeroed: Option<Mutex<BTreeSet<Zeroed>>>,
}

/// A damaged range that was read as zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Zeroed {
    offset: u64,
    length: u64,
}

impl BackupImage {
    pub fn new(repository: &Repository, backup: &Backup, zero_damaged: bool) -> Arc<Self> {
        let (name, time) = (human::name(&backup.volume), backup.snapshot.created);
        Arc::new(Self {
            id: backup.id,
            title: format!("the backup of {name} from {time:.0}"),
            reader: repository.reader(backup).sequential(),
            zeroed: zero_damaged.then(Mutex::default),
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.reader.size()
    }

    pub(super) fn zeroes_damage(&self) -> bool {
        self.zeroed.is_some()
    }

    pub(super) async fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        let regions = self.reader.regions(offset, len).await.map_err(explain)?;
        Ok(regions.iter().map(|it| Region { len: it.len, zero: it.zero }).collect())
    }

    pub(super) async fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>> {
        let Some(zeroed) = &self.zeroed else {
            return Ok(self.reader.read(offset, buffer).await.map_err(explain)?);
        };
        let (data, ranges) = self.reader.read_or_zero(offset, buffer).await.map_err(explain)?;
        let ranges = ranges.iter().map(|it| Zeroed { offset: it.start, length: it.end - it.start });
        lock(zeroed).extend(ranges);
        Ok(data)
    }

    /// Warns of each damaged range, and returns them in order.
    pub fn report_zeroed(&self, progress: &Progress) -> Vec<Zeroed> {
        let mut merged: Vec<Zeroed> = Vec::new();
        for range in self.zeroed.iter().flat_map(|zeroed| std::mem::take(&mut *lock(zeroed))) {
            match merged.last_mut() {
                Some(last) if range.offset <= last.offset + last.length => {
                    last.length = last.length.max(range.offset + range.length - last.offset);
                }
                _ => merged.push(range),
            }
        }
        for Zeroed { offset, length } in &merged {
            progress.warn(&format!(
                "warning: {length} bytes at offset {offset} are damaged in {}, and read as zeroes",
                self.title
            ));
        }
        merged
    }
}

fn explain(error: Error) -> Failure {
    match error {
        Error::Damaged(_) => Failure::from(error)
            .hint("--at chooses another backup, and --zero-damaged copies the intact data"),
        error => error.into(),
    }
}
