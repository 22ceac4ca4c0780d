//! Checks that every reference to the manual leads somewhere, and that readers can find each page.
//!
//! [`markdown`] finds the links of a page, and [`citations`] the pages that other files name.

mod citations;
mod markdown;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;

use self::markdown::Page;
use super::{Finding, RUST_DIRECTORIES, source_files};

const README: &str = "README.md";
const MANUAL: &str = "docs";
const INDEX: &str = "docs/README.md";

/// A new user should see the README on about one screen.
const README_LINES_MAX: usize = 80;

/// The sources outside [`RUST_DIRECTORIES`]. The rest of a checkout can hold volumes and images.
const OTHER_SOURCES: [&str; 11] = [
    README,
    MANUAL,
    "deploy",
    "proto",
    ".ci",
    ".config",
    ".github",
    ".env",
    "Cargo.toml",
    "compose.yaml",
    "deny.toml",
];

/// This file names missing pages on purpose.
const OWN_TESTS: &str = "xtask/src/tidy/manual/tests.rs";

/// A link or a citation.
#[derive(Debug)]
struct Reference {
    line: usize,
    /// Empty for a link within a page.
    path: String,
    anchor: Option<String>,
}

impl Reference {
    /// Splits `PATH#ANCHOR`.
    fn new(line: usize, target: &str) -> Self {
        let (path, anchor) = target.split_once('#').unzip();
        Self { line, path: path.unwrap_or(target).to_owned(), anchor: anchor.map(str::to_owned) }
    }

    /// The file that this reference names, if it is relative to the file `from`.
    fn resolve(&self, from: &Path) -> PathBuf {
        if self.path.is_empty() {
            return from.to_owned();
        }
        let mut resolved = from.with_file_name("");
        for part in Path::new(&self.path).components() {
            match part {
                Component::CurDir => {}
                Component::ParentDir if resolved.file_name().is_some() => _ = resolved.pop(),
                part => resolved.push(part),
            }
        }
        resolved
    }
}

/// Checks a checkout, or the documentation directory of a package.
///
/// # Errors
/// A file cannot be read.
pub(crate) fn findings(root: &Path) -> anyhow::Result<Vec<Finding>> {
    let sources = Sources::read(root)?;
    let mut findings = sources.broken_references();
    findings.extend(sources.unlisted_pages());
    findings.extend(sources.long_readme());
    Ok(findings)
}

/// What the files below `root` say about each other. All paths are relative to `root`.
struct Sources<'a> {
    root: &'a Path,
    pages: BTreeMap<PathBuf, Page>,
    citations: Vec<(PathBuf, Reference)>,
}

impl<'a> Sources<'a> {
    fn read(root: &'a Path) -> anyhow::Result<Self> {
        let mut sources = Self { root, pages: BTreeMap::new(), citations: Vec::new() };
        for top in RUST_DIRECTORIES.into_iter().chain(OTHER_SOURCES) {
            for file in source_files(&root.join(top))? {
                let bytes = fs::read(&file).with_context(|| format!("read {}", file.display()))?;
                if let Ok(text) = str::from_utf8(&bytes) {
                    sources.add(file.strip_prefix(root)?, text.trim_start_matches('\u{feff}'));
                }
            }
        }
        Ok(sources)
    }

    fn add(&mut self, file: &Path, text: &str) {
        if file.extension().is_some_and(|extension| extension == "md") {
            self.pages.insert(file.to_owned(), Page::parse(text));
        } else if file != Path::new(OWN_TESTS) {
            let found = citations::find(text).into_iter();
            self.citations.extend(found.map(|citation| (file.to_owned(), citation)));
        }
    }

    fn broken_references(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (file, page) in &self.pages {
            for link in &page.links {
                findings.extend(self.check(file, link, &link.resolve(file)));
            }
        }
        for (file, citation) in &self.citations {
            // A citation starts beside its file, in the manual or at the root.
            let target = [citation.resolve(file), citation.resolve(Path::new(INDEX))]
                .into_iter()
                .find(|page| self.pages.contains_key(page))
                .unwrap_or_else(|| PathBuf::from(&citation.path));
            findings.extend(self.check(file, citation, &target));
        }
        findings
    }

    fn check(&self, file: &Path, reference: &Reference, target: &Path) -> Option<Finding> {
        let problem = match (self.pages.get(target), &reference.anchor) {
            (Some(page), Some(anchor)) if !page.anchors.contains(anchor) => {
                format!("has no section #{anchor}")
            }
            (None, _) if !self.root.join(target).exists() => "does not exist".to_owned(),
            _ => return None,
        };
        let message = format!("{} {problem}: correct the reference", target.display());
        Some(Finding { file: file.to_owned(), line: reference.line, message })
    }

    fn unlisted_pages(&self) -> impl Iterator<Item = Finding> {
        let index = Path::new(INDEX);
        let links = self.pages.get(index).into_iter().flat_map(|page| &page.links);
        let listed: Vec<_> = links.map(|link| link.resolve(index)).chain([index.into()]).collect();
        let manual = self.pages.keys().filter(|page| page.starts_with(MANUAL));
        manual.filter(move |page| !listed.contains(page)).map(|page| Finding {
            file: page.clone(),
            line: 1,
            message: format!("the index lacks this page: add a link to {INDEX}"),
        })
    }

    fn long_readme(&self) -> Option<Finding> {
        let lines = self.pages.get(Path::new(README))?.lines;
        (lines > README_LINES_MAX).then(|| Finding {
            file: README.into(),
            line: README_LINES_MAX + 1,
            message: format!("{lines} lines, over {README_LINES_MAX}: move details to the manual"),
        })
    }
}

/// The number of the line that contains the byte at `offset`, counted from 1.
fn line_at(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}
