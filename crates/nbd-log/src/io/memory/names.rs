//! The live and durable images of the directory tree.

use std::collections::BTreeMap;
use std::io;

use rand::RngExt;
use rand::rngs::StdRng;

use super::style::CrashStyle;

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirEntry {
    File(u64),
    Dir,
}

/// Both images of the tree, by full name.
#[derive(Debug, Clone, Default)]
pub(super) struct DirTree {
    live: BTreeMap<String, DirEntry>,
    durable: BTreeMap<String, DirEntry>,
    /// Changes since their directory was last synced, in order.
    unsynced: Vec<DirChange>,
}

/// An atomic creation, removal or rename within one directory.
#[derive(Debug, Clone)]
struct DirChange {
    removed: Option<String>,
    added: Option<(String, DirEntry)>,
}

impl DirChange {
    fn parent(&self) -> &str {
        let added = self.added.as_ref().map(|(name, _)| name);
        parent(self.removed.as_ref().or(added).expect("a change names something"))
    }

    fn apply(&self, names: &mut BTreeMap<String, DirEntry>) {
        if let Some(name) = &self.removed {
            names.remove(name);
        }
        if let Some((name, entry)) = &self.added {
            names.insert(name.clone(), *entry);
        }
    }
}

fn parent(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl DirTree {
    pub(super) fn get(&self, name: &str) -> Option<DirEntry> {
        self.live.get(name).copied()
    }

    pub(super) fn file(&self, name: &str) -> Option<u64> {
        match self.get(name)? {
            DirEntry::File(id) => Some(id),
            DirEntry::Dir => None,
        }
    }

    pub(super) fn files(&self) -> impl Iterator<Item = u64> {
        self.live.values().filter_map(|entry| match entry {
            DirEntry::File(id) => Some(*id),
            DirEntry::Dir => None,
        })
    }

    pub(super) fn refers_to(&self, id: u64) -> bool {
        self.files().any(|file| file == id)
    }

    pub(super) fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.check_dir(dir)?;
        let inside = self.live.keys().filter(|name| parent(name) == dir);
        let skip = if dir.is_empty() { 0 } else { dir.len() + 1 };
        Ok(inside.map(|name| name[skip..].to_owned()).collect())
    }

    pub(super) fn insert(&mut self, name: &str, entry: DirEntry) -> io::Result<()> {
        self.check_dir(parent(name))?;
        self.change(DirChange { removed: None, added: Some((name.to_owned(), entry)) });
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        assert_eq!(parent(from), parent(to), "a rename stays in its directory");
        let entry = self.get(from).ok_or(io::ErrorKind::NotFound)?;
        self.change(DirChange {
            removed: Some(from.to_owned()),
            added: Some((to.to_owned(), entry)),
        });
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        self.file(name).ok_or(io::ErrorKind::NotFound)?;
        self.change(DirChange { removed: Some(name.to_owned()), added: None });
        Ok(())
    }

    pub(super) fn sync(&mut self, dir: &str) {
        let (durable, unsynced) = (&mut self.durable, &mut self.unsynced);
        unsynced.retain(|change| {
            let inside = change.parent() == dir;
            if inside {
                change.apply(durable);
            }
            !inside
        });
    }

    pub(super) fn after_crash(&self, style: CrashStyle, rng: &mut StdRng) -> Self {
        let mut found = self.durable.clone();
        for change in &self.unsynced {
            let kept = match style {
                CrashStyle::Clean => false,
                CrashStyle::Kept => true,
                CrashStyle::Blocks | CrashStyle::Sectors => rng.random(),
            };
            if kept {
                change.apply(&mut found);
            }
        }
        let dirs = found.clone();
        found.retain(|name, _| {
            let dir = parent(name);
            dir.is_empty() || dirs.get(dir) == Some(&DirEntry::Dir)
        });
        Self { live: found.clone(), durable: found, unsynced: Vec::new() }
    }

    fn change(&mut self, change: DirChange) {
        change.apply(&mut self.live);
        self.unsynced.push(change);
    }

    fn check_dir(&self, dir: &str) -> io::Result<()> {
        match self.get(dir) {
            _ if dir.is_empty() => Ok(()),
            Some(DirEntry::Dir) => Ok(()),
            Some(DirEntry::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
}
