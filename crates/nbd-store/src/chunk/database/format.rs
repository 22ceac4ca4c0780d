//! The format version of the metadata database, which locks earlier programs out of the directory.
//!
//! Version 3 belongs to format level 1, and each further level adds one. A node stores the version
//! of a level before any of its shards reaches that level. Earlier programs refuse the version, so
//! they never replay a log that they do not understand.
//!
//! Version 2 has no `counts`, and its volumes have no labels or timestamps. It is upgraded when it
//! is opened.

use std::collections::BTreeMap;

use nbd_model::{FormatLevel, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction};

use super::{CHUNKS, Database, MetadataError, put_counts};

const FORMAT: TableDefinition<&str, u64> = TableDefinition::new("format");

/// The version before format level 1.
const VERSION_WITHOUT_COUNTS: u64 = 2;

const fn version_of(level: FormatLevel) -> u64 {
    VERSION_WITHOUT_COUNTS + level.get() as u64
}

fn level_of(version: u64) -> Option<FormatLevel> {
    FormatLevel::new(version.checked_sub(VERSION_WITHOUT_COUNTS)?.try_into().ok()?)
}

impl Database {
    /// Refuses a version that this program cannot read, and upgrades version 2.
    pub(super) fn check_format(&self, level_max: FormatLevel) -> Result<(), MetadataError> {
        let found = self.version()?;
        if found == VERSION_WITHOUT_COUNTS {
            return self.add_counts();
        }
        let level = level_of(found).ok_or(MetadataError::Version { found })?;
        level.check(level_max).map_err(|source| MetadataError::Newer { found, source })?;
        if is_planted(Fault::FormatEarly) {
            self.prepare(level_max)?;
        }
        Ok(())
    }

    /// Whether programs that lack `level` already refuse the database.
    pub(crate) fn is_prepared(&self, level: FormatLevel) -> Result<bool, MetadataError> {
        Ok(self.version()? >= version_of(level))
    }

    /// Makes programs that lack `level` refuse the database. Durable on return.
    pub(crate) fn prepare(&self, level: FormatLevel) -> Result<(), MetadataError> {
        if self.is_prepared(level)? { Ok(()) } else { self.overwrite_version(level) }
    }

    /// Stores the version of `level`, even if the stored version is higher. Durable on return.
    pub(crate) fn overwrite_version(&self, level: FormatLevel) -> Result<(), MetadataError> {
        let txn = self.write()?;
        put_level(&txn, level)?;
        Ok(txn.commit()?)
    }

    /// The stored version, or 0 if there is none.
    fn version(&self) -> Result<u64, MetadataError> {
        let version = self.0.begin_read()?.open_table(FORMAT)?.get("version")?;
        Ok(version.map_or(0, |version| version.value()))
    }

    /// Upgrades a version 2 database. Scans all chunks.
    fn add_counts(&self) -> Result<(), MetadataError> {
        let txn = self.write()?;
        let mut counts: BTreeMap<VolumeId, u64> = BTreeMap::new();
        for row in txn.open_table(CHUNKS)?.iter()? {
            let (key, _) = row?;
            *counts.entry(VolumeId(key.value().0)).or_default() += 1;
        }
        put_counts(&txn, counts)?;
        put_level(&txn, FormatLevel::FIRST)?;
        Ok(txn.commit()?)
    }
}

/// Stores the version of `level`.
pub(super) fn put_level(txn: &WriteTransaction, level: FormatLevel) -> Result<(), MetadataError> {
    put_version(txn, version_of(level))
}

pub(super) fn put_version(txn: &WriteTransaction, version: u64) -> Result<(), MetadataError> {
    txn.open_table(FORMAT)?.insert("version", version)?;
    Ok(())
}
