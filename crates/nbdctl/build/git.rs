//! Reads the commit of a checkout from `.git`. `cargo install --git` works without the program git,
//! so this module does not run it.

use std::fs;
use std::path::{Path, PathBuf};

/// The length of an abbreviated commit.
const DIGITS: usize = 12;

#[derive(Debug)]
pub(crate) struct Head {
    /// The abbreviated commit.
    pub(crate) commit: String,
    /// Existing paths, of which one changes with the commit. `git status` changes none of them.
    pub(crate) sources: Vec<PathBuf>,
}

/// Returns `None` if `root` is not the top of a checkout, or if the checkout uses a reftable.
pub(crate) fn head(root: &Path) -> Option<Head> {
    // In a worktree, `.git` is a file that names the directory. All worktrees share the branches.
    let own = match read(&root.join(".git")) {
        Some(link) => root.join(link.strip_prefix("gitdir: ")?),
        None => root.join(".git"),
    };
    let shared = read(&own.join("commondir")).map_or_else(|| own.clone(), |path| own.join(path));
    let mut sources = vec![own.join("HEAD")];
    let mut commit = read(&own.join("HEAD"))?;
    if let Some(branch) = commit.strip_prefix("ref: ") {
        let file = shared.join(branch);
        // A packed branch has no file until its next commit. Watch the directory for this file.
        sources.push(file.ancestors().find(|path| path.exists())?.to_owned());
        commit = read(&file).or_else(|| packed(&shared, branch))?;
    }
    let commit = commit.get(..DIGITS)?.to_owned();
    commit.bytes().all(|digit| digit.is_ascii_hexdigit()).then_some(Head { commit, sources })
}

fn packed(directory: &Path, branch: &str) -> Option<String> {
    let list = read(&directory.join("packed-refs"))?;
    let mut branches = list.lines().filter_map(|line| line.split_once(' '));
    branches.find(|(_, name)| *name == branch).map(|(commit, _)| commit.to_owned())
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}
