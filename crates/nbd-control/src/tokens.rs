//! Bearer tokens, from a file that is reloaded when it changes.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::limits::{TOKENS_INTERVAL, TOKENS_MAX};

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Read-only access.
    Reader,
    /// Full access.
    Admin,
}

/// The owner of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TokenOwner {
    pub(crate) name: String,
    pub(crate) role: Role,
}

/// The tokens loaded from a file. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Tokens {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// The lock is never held across I/O.
    current: RwLock<LoadedTokens>,
}

#[derive(Debug)]
struct LoadedTokens {
    entries: Arc<[Entry]>,
    /// The version of the file that was last read.
    version: Option<FileVersion>,
}

struct Entry {
    identity: TokenOwner,
    token: String,
}

/// File metadata that reveals whether the content has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    modified: SystemTime,
    length: u64,
    inode: u64,
}

/// Why a token file is unusable. The messages never contain a token.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("cannot read the token file {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{path}:{line}: {problem}; a line is reader:NAME:TOKEN or admin:NAME:TOKEN")]
    Line {
        path: PathBuf,
        /// Starts at 1.
        line: usize,
        problem: &'static str,
    },
    #[error("the token file {path} has more than {TOKENS_MAX} tokens")]
    TooMany { path: PathBuf },
}

impl fmt::Debug for Entry {
    /// Omits the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl Tokens {
    /// Reads the file.
    ///
    /// # Errors
    /// See [`TokenFileError`].
    pub(crate) fn load(path: &Path) -> Result<Self, TokenFileError> {
        let before = version(path);
        let entries = read(path)?.into();
        // If the file changed during the read, the content may be partial. `None` forces a reload.
        let version = before.filter(|before| version(path) == Some(*before));
        let current = RwLock::new(LoadedTokens { entries, version });
        let tokens = Self { inner: Arc::new(Inner { path: path.to_owned(), current }) };
        tokens.warn_if_exposed_or_empty(path);
        Ok(tokens)
    }

    /// Finds the owner of `token`. To prevent timing attacks, the time does not depend on whether
    /// or where a token of this length matches.
    pub(crate) fn find(&self, token: &str) -> Option<TokenOwner> {
        let entries = Arc::clone(&self.inner.current.read().entries);
        let mut found = None;
        for entry in &*entries {
            if bool::from(entry.token.as_bytes().ct_eq(token.as_bytes())) {
                found = Some(&entry.identity);
            }
        }
        found.cloned()
    }

    /// Polls the file and reloads it after a change. If the file is unusable, the previous tokens
    /// stay valid.
    pub(crate) async fn follow(self, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(TOKENS_INTERVAL) => {}
            }
            let tokens = self.clone();
            // The disk may hang, so read on the blocking pool. Requests keep using the loaded
            // tokens.
            if tokio::task::spawn_blocking(move || tokens.refresh()).await.is_err() {
                error!("token file check failed");
            }
        }
    }

    fn refresh(&self) {
        let path = &self.inner.path;
        let version = version(path);
        if version == self.inner.current.read().version {
            return;
        }
        let entries = read(path);
        self.install(version, entries);
    }

    /// Installs `entries` if the file still matches `version`, which was taken before the read.
    /// Otherwise the read may have mixed two versions, and the next poll tries again.
    fn install(&self, version: Option<FileVersion>, entries: Result<Vec<Entry>, TokenFileError>) {
        let path = &self.inner.path;
        if self::version(path) != version {
            return;
        }
        let mut current = self.inner.current.write();
        // Record the version after a failure too, so that each bad version is logged only once.
        current.version = version;
        match entries {
            Ok(entries) => {
                info!(path = %path.display(), tokens = entries.len(), "token file reloaded");
                current.entries = entries.into();
            }
            Err(error) => {
                let error = anyhow::Error::from(error);
                error!("token file reload failed, keeping the previous tokens: {error:#}");
            }
        }
    }

    fn warn_if_exposed_or_empty(&self, path: &Path) {
        use std::os::unix::fs::PermissionsExt as _;
        let others = fs::metadata(path).is_ok_and(|data| data.permissions().mode() & 0o077 != 0);
        if others {
            warn!(path = %path.display(), "the token file is accessible to other users");
        }
        if self.inner.current.read().entries.is_empty() {
            warn!(path = %path.display(), "the token file has no token: nobody may use the API");
        }
    }
}

/// Returns `None` if the file is missing or inaccessible.
fn version(path: &Path) -> Option<FileVersion> {
    use std::os::unix::fs::MetadataExt as _;
    let data = fs::metadata(path).ok()?;
    Some(FileVersion { modified: data.modified().ok()?, length: data.len(), inode: data.ino() })
}

fn read(path: &Path) -> Result<Vec<Entry>, TokenFileError> {
    let text = fs::read_to_string(path)
        .map_err(|source| TokenFileError::Read { path: path.to_owned(), source })?;
    let entries = parse(&text).map_err(|(line, problem)| TokenFileError::Line {
        path: path.to_owned(),
        line,
        problem,
    })?;
    if entries.len() > TOKENS_MAX {
        return Err(TokenFileError::TooMany { path: path.to_owned() });
    }
    Ok(entries)
}

/// Parses a token file, skipping a byte order mark, blank lines and `#` comments.
fn parse(text: &str) -> Result<Vec<Entry>, (usize, &'static str)> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let mut entries: Vec<Entry> = Vec::new();
    for (number, line) in lines {
        let entry = entry(line).map_err(|problem| (number, problem))?;
        if entries.iter().any(|other| other.token == entry.token) {
            return Err((number, "the same token appears in an earlier line"));
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn entry(line: &str) -> Result<Entry, &'static str> {
    let mut parts = line.splitn(3, ':');
    let role = match parts.next() {
        Some("reader") => Role::Reader,
        Some("admin") => Role::Admin,
        _ => return Err("the line has no role"),
    };
    let name = parts.next().filter(|name| !name.is_empty()).ok_or("the line has no name")?;
    let token = parts.next().filter(|token| !token.is_empty()).ok_or("the line has no token")?;
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("the token must be visible ASCII");
    }
    let identity = TokenOwner { name: name.to_owned(), role };
    Ok(Entry { identity, token: token.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# ours\nreader:monitor:abc\n\nadmin:ops:s3:cret\n";

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        fs::write(&path, text).unwrap();
        (directory, path)
    }

    #[test]
    fn tokens_have_a_name_and_a_role() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        let ops = TokenOwner { name: "ops".to_owned(), role: Role::Admin };
        assert_eq!(tokens.find("s3:cret"), Some(ops));
        assert_eq!(tokens.find("abc").unwrap().role, Role::Reader);
        for wrong in ["", "ab", "abcd", "s3:cre7", "monitor"] {
            assert_eq!(tokens.find(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_byte_order_mark_and_crlf_are_accepted() {
        for text in ["\u{feff}admin:ops:abc\r\n", "\u{feff}# ours\r\n\r\nadmin:ops:abc\r\n"] {
            let (_directory, path) = file(text);
            assert!(Tokens::load(&path).unwrap().find("abc").is_some(), "{text:?}");
        }
    }

    #[test]
    fn bad_lines_are_named_without_their_token() {
        for (text, line, problem) in [
            ("root:a:hidden", 1, "no role"),
            ("\nadmin::hidden", 2, "no name"),
            ("admin:a", 1, "no token"),
            ("admin:a:hid den", 1, "visible ASCII"),
            ("admin:a:hidden\nreader:b:hidden", 2, "earlier line"),
        ] {
            let (_directory, path) = file(text);
            let error = Tokens::load(&path).unwrap_err().to_string();
            assert!(error.contains(&format!("tokens:{line}: ")), "{error}");
            assert!(error.contains(problem) && !error.contains("hid"), "{error}");
        }
    }

    #[test]
    fn a_changed_file_counts_and_a_broken_one_does_not() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        fs::write(&path, "admin:ops:another\n").unwrap();
        tokens.refresh();
        assert!(tokens.find("another").is_some() && tokens.find("abc").is_none());
        fs::write(&path, "nonsense\n").unwrap();
        tokens.refresh();
        assert!(tokens.find("another").is_some());
        fs::remove_file(&path).unwrap();
        tokens.refresh();
        assert!(tokens.find("another").is_some());
        fs::write(&path, "").unwrap();
        tokens.refresh();
        assert!(tokens.find("another").is_none(), "an empty file shuts everybody out");
    }

    #[test]
    fn a_read_during_a_change_is_discarded() {
        let (_directory, path) = file(FILE);
        let tokens = Tokens::load(&path).unwrap();
        fs::write(&path, "admin:ops:half").unwrap();
        let before = version(&path);
        let half = read(&path);
        fs::write(&path, "admin:ops:half-and-half\n").unwrap();
        tokens.install(before, half);
        assert!(tokens.find("half").is_none() && tokens.find("abc").is_some());
        tokens.refresh();
        assert!(tokens.find("half-and-half").is_some());
    }

    #[test]
    fn a_token_is_never_shown() {
        let (_directory, path) = file(FILE);
        let shown = format!("{:?}", Tokens::load(&path).unwrap());
        assert!(shown.contains("monitor") && !shown.contains("s3:cret"), "{shown}");
    }
}
